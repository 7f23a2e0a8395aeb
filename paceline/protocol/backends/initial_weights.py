"""Decide from the workers' hashes which initial weights have to be sent, and by whom.

The run starts from the weights of the lowest rank. Any worker with the same hashes can supply them in its place. One
such worker writes the frozen parameters and the buffers to the *archive*, a file in the run folder that servers and
checkpoints refer to instead of holding a copy.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from paceline.model.layout import ITEMSIZES, Chunk, Layout
from paceline.model.spec import FROZEN, BufferSpec, ModelSpec, TensorSpec
from paceline.protocol import messages as m
from paceline.protocol.actions import Action, SendTo, notice

MIN_ARCHIVE_BYTES = 256_000
"""Less is not worth a file and a round trip: the servers hold it, and every checkpoint repeats it."""


def archivable(spec: ModelSpec) -> list[str]:
    """Return the names of the tensors that belong in the archive, or none if they are too small."""
    tensors: list[TensorSpec | BufferSpec] = [*(t for t in spec.tensors if t.group == FROZEN), *spec.buffers]
    nbytes = sum(tensor.numel * ITEMSIZES.get(tensor.dtype, 1) for tensor in tensors)
    return [tensor.name for tensor in tensors] if nbytes >= MIN_ARCHIVE_BYTES else []


@dataclass(slots=True)
class InitialWeights:
    """The coordinator's record of the initial weights. Digests are keyed by tensor name."""

    archived: dict[str, str] = field(default_factory=dict)
    """The digests of the tensors in the archive."""
    layout: Layout | None = None
    writer: int | None = None
    """The worker that is writing the archive now."""
    _requested: dict[str, str] = field(default_factory=dict)
    _uploaded: dict[str, str] = field(default_factory=dict)

    def request_archive(self, registered: Mapping[int, m.Register]) -> list[Action]:
        """Ask a worker to write the archive, unless that was done. Start-up must wait while `writer` is set."""
        first = registered[min(registered)]
        wanted = {name: first.digests[name] for name in archivable(first.spec) if name in first.digests}
        if self.writer is not None or not wanted or wanted == self._requested:
            return []
        holders = [rank for rank, register in registered.items() if wanted.items() <= register.digests.items()]
        self.writer = min(holders, key=lambda rank: (not registered[rank].has_folder, rank))
        self._requested = wanted
        self.archived = {}
        return [SendTo(("worker", self.writer), m.WriteArchive())]

    def archive_written(self, problem: str) -> list[Action]:
        """Record the writer's answer. After a `problem` the run continues without an archive."""
        self.writer = None
        if problem:
            return [notice(f"servers and checkpoints will copy the frozen weights: {problem}")]
        self.archived = self._requested
        return []

    def left(self, rank: int) -> None:
        """Withdraw the request to a worker that has left."""
        if rank == self.writer:
            self.writer = None
            self._requested = {}

    def to_upload(self) -> list[Chunk]:
        """Return the chunks that the servers cannot read from the archive."""
        assert self.layout is not None
        return [chunk for chunk in self.layout.chunks if chunk.kind == "param" or not self.archived]

    def request_uploads(
        self, registered: Mapping[int, m.Register], reliable: Collection[int]
    ) -> tuple[int, list[Action]]:
        """Ask for each chunk from the nearest worker that holds it. Return the main provider and the requests.

        Only `reliable` workers, whose failure at this point ends the run, share the upload. Otherwise start-up could
        begin again while a survivor's chunks are still in flight.
        """
        provider = min(registered)
        self._uploaded = registered[provider].digests
        if self._uploaded:
            equal = [rank for rank, register in registered.items() if register.digests == self._uploaded]
            provider = min(equal, key=lambda rank: (not registered[rank].near, rank))
        helpers = reliable if provider in reliable else ()
        uploads: dict[int, list[int]] = {}
        for chunk in self.to_upload():
            holders = [provider, *(rank for rank in helpers if _holds(registered[rank], chunk, self._uploaded))]
            *_, source = min((chunk.shard not in registered[rank].near, rank != chunk.shard, rank) for rank in holders)
            uploads.setdefault(source, []).append(chunk.index)
        return provider, [SendTo(("worker", rank), m.UploadWeights(tuple(chunks))) for rank, chunks in uploads.items()]

    def held_by(self, register: m.Register) -> tuple[int, ...]:
        """Return the chunks whose initial values a worker already holds."""
        digests = self._uploaded | self.archived
        chunks = self.layout.chunks if self.layout is not None else ()
        return tuple(chunk.index for chunk in chunks if _holds(register, chunk, digests))


def _holds(register: m.Register, chunk: Chunk, digests: Mapping[str, str]) -> bool:
    return chunk.matches(register.spec, register.digests, digests)
