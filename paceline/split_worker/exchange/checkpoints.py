"""Save and restore a split model in the files of an unsplit one: its checkpoints, and `model.safetensors`.

Only the leader reads and writes them.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterator, Mapping
from pathlib import Path

from torch import Tensor

from paceline.errors import SaveError
from paceline.exchange.client.connection import Client
from paceline.exchange.common.checkpoint_restore import shaped_state
from paceline.exchange.common.frozen_archive import FrozenArchive
from paceline.job import Job
from paceline.model import scratch
from paceline.model.layout import Chunk, Slice, lay_out
from paceline.model.serialization import tensor_writer
from paceline.model.serialization.model_checkpoint import ModelWriter, SavedModel
from paceline.model.serialization.optimizer_state import State
from paceline.model.serialization.tensor_file import write_tensors
from paceline.model.serialization.weights_file import bare_names, encode_header, save_weights
from paceline.model.spec import FROZEN, ModelSpec
from paceline.model.tensor_bytes import as_bytes
from paceline.model.tensor_hashes import digest_of
from paceline.protocol.backends.initial_weights import archivable
from paceline.split_worker.exchange.commands import Commands
from paceline.split_worker.exchange.whole_model import WholeModel


class FrozenWeights:
    """The `Archivable` view of a split model's frozen parameters and buffers. All ranks construct it."""

    def __init__(self, whole: WholeModel, commands: Commands, is_archived: bool) -> None:
        self.spec, self.layout = whole.spec, lay_out(whole.spec, 1)
        self._whole = whole
        self._names = archivable(whole.spec) if is_archived else []
        self._known: dict[str, tuple[list[str], str]] = {}
        """The digests of each tensor's shards, and that of the whole tensor."""
        self._hash_shards = commands.register("hash shards", lambda names: whole.shards.replica.digests(set(names)))

    def digests(self, names: Collection[str] | None = None) -> dict[str, str]:
        """Hash whole tensors. A tensor is gathered again only after one of its shards has changed."""
        names = self._names if names is None else names
        by_rank = self._hash_shards(list(names))
        for name in names:
            shards = [digests[name] for digests in by_rank]
            if not (shard := self._whole.shard(name)).is_split:
                self._known[name] = shards, shards[shard.holders[0]]
            elif name not in self._known or self._known[name][0] != shards:
                self._known[name] = shards, digest_of(self._whole.read(name))
        return {name: self._known[name][1] for name in names}

    def named_tensors(self) -> dict[str, Tensor]:
        tensors = self._whole.empty(self._names)
        self._whole.read_into(tensors)
        return tensors


class ShardedFiles:
    """The checkpoints of a worker whose ranks step their own shards. All ranks construct it."""

    def __init__(self, job: Job, client: Client, whole: WholeModel, commands: Commands) -> None:
        self._client, self._whole = client, whole
        self._frozen = FrozenWeights(whole, commands, is_archived=any(job.saves))
        self.archive = FrozenArchive(client, self._frozen)

    def restore(self, saved: SavedModel) -> None:
        saved.download = self.archive.download
        self._whole.refresh()
        restore(self._whole, saved, self._still_archived())
        restore_snapshots(self._whole, saved)

    def _still_archived(self) -> set[str]:
        archived = self._client.folder.archived
        return {name for name, digest in self._frozen.digests(archived).items() if digest == archived[name]}

    def snapshot(self, member: int = 0, members: int = 1) -> ModelWriter:
        """Copy one member's share of the tensors. Dealing them out by size keeps the shares even."""
        self._whole.refresh()
        specs, archived = self._whole.specs, self._still_archived()
        names = sorted(specs, key=lambda name: -specs[name].numel)[member::members]
        return snapshot(self._whole, [name for name in names if name not in archived])


def snapshot(whole: WholeModel, names: Collection[str]) -> ModelWriter:
    """Copy these tensors and their optimizer state to temporary files, from which another thread can write them."""
    writer, values = ModelWriter(whole.spec), whole.empty(names)
    whole.read_into(values)
    add_tensors(writer, whole.spec, values, whole.read_state)
    add_snapshots(writer, whole)
    return writer


def add_tensors(
    writer: ModelWriter, spec: ModelSpec, values: Mapping[str, Tensor], state_of: Callable[[int], State]
) -> None:
    """Add whole tensors, and the optimizer state that `state_of` returns for a parameter's index."""
    for index, tensor in enumerate(spec.tensors):
        if (value := values.get(tensor.name)) is not None:
            chunk = Chunk(
                0, 0, "param", tensor.dtype, value.nbytes, (Slice(index, 0, tensor.numel, 0),), tensor.optimizer_index
            )
            writer.add_values(chunk, as_bytes(value))
            if tensor.group != FROZEN:
                writer.add_state(chunk, {0: state_of(index)})
    for index, buffer in enumerate(spec.buffers):
        if (value := values.get(buffer.name)) is not None:
            chunk = Chunk(0, 0, "buffer", buffer.dtype, value.nbytes, (Slice(index, 0, buffer.numel, 0),))
            writer.add_values(chunk, as_bytes(value))


def add_snapshots(writer: ModelWriter, whole: WholeModel) -> None:
    """Add what the custom optimizers hold apart from the state of their parameters. All ranks have the same."""
    for optimizer_index, custom in whole.shards.custom.items():
        writer.add_snapshot(optimizer_index, custom.snapshot())


def restore_snapshots(whole: WholeModel, saved: SavedModel) -> None:
    """Load what `add_snapshots` or an unsplit worker has saved. A server saves no snapshot, which counts as empty."""
    for optimizer_index in whole.shards.custom:
        whole.write_snapshot(optimizer_index, saved.snapshot(optimizer_index) or b"")


def restore(whole: WholeModel, saved: SavedModel, unchanged: Collection[str]) -> None:
    """Load one tensor at a time. The model already has the archive's values of `unchanged`. Raises SaveError."""
    trained = {t.name: (index, t.optimizer_index) for index, t in enumerate(whole.spec.tensors) if t.group != FROZEN}
    for name, tensor in whole.specs.items():
        if not tensor.numel or (name in unchanged and not saved.overrides(name, 0, tensor.numel)):
            continue
        values = saved.values(name, 0, tensor.numel).view(tensor.shape)
        whole.write({name: values})
        if name in trained:
            index, optimizer_index = trained[name]
            state = saved.state(name, 0, tensor.numel)
            whole.write_state(index, shaped_state(state, values, whole.spec.optimizers[optimizer_index].elementwise))


class WeightsFile:
    """Writes the model one tensor at a time. All ranks construct it, and the leader calls `write` inside `lead`."""

    def __init__(self, whole: WholeModel, commands: Commands) -> None:
        self._whole, self._split = whole, whole.shards.split
        self._save_state_dict = commands.register("save state dict", self._on_save_state_dict)

    def write(self, path: Path, version: int, archived: Mapping[str, str], upload: bool) -> None:
        """See `save_weights`, which takes over on a file-backed state dict whenever streaming is not enough."""
        split, names = self._split, self._names()
        bare, state = bare_names(split.model), split.model.state_dict(keep_vars=True)
        if not (archived or upload) and all(id(value) in names for value in state.values()):
            with contextlib.suppress(SaveError):  # `save_weights` also tries another folder
                self._stream(path, version, {bare[key]: names[id(value)] for key, value in state.items()})
                return
        self._save_state_dict(str(path), version, archived, upload)

    def write_own(self, path: Path, version: int) -> tuple[int, int]:
        """Write the tensors that this rank holds, without the other ranks. Return their number and the model's.

        Slices of tensors make no state dict, so an FSDP or tensor-parallel rank writes nothing.
        """
        model, names = self._split.model, self._names()
        bare, state = bare_names(model), model.state_dict(keep_vars=True)
        shards = {bare[key]: self._whole.shard(names[id(value)]) for key, value in state.items() if id(value) in names}
        if any(shard.is_split for shard in shards.values()):
            return 0, len(shards)
        held = {key: shard.value.detach().view(shard.shape) for key, shard in shards.items() if shard.is_held}
        write_tensors(held, path, encode_header({"version": version, "aliases": {}, "plain": {}, "complex128": []}))
        return len(held), len(shards)

    def _names(self) -> dict[int, str]:
        """Return the names in the model's spec, by the ids of the script's parameters and buffers."""
        split = self._split
        names = {id(shard.handle): shard.name for shard in split.shards}
        return names | {id(buffer.tensor): buffer.name for buffer in split.buffers}

    def _stream(self, path: Path, version: int, sources: Mapping[str, str]) -> None:
        specs, first = self._whole.specs, dict[str, str]()
        aliases = {key: first[name] for key, name in sources.items() if first.setdefault(name, key) != key}
        distant = {}
        if self._split.mesh.spans_hosts:  # A request for each tensor would leave the link idle for a round trip.
            distant = self._whole.empty(name for name in first if self._whole.shard(name).holders != [0])
            self._whole.read_into(distant)
        items = [
            tensor_writer.Item(key, specs[name].dtype, specs[name].shape, self._bytes(name, distant.get(name)))
            for key, name in sources.items()
        ]
        pairs = [item.key for item in items if item.dtype == "complex128"]
        header = encode_header({"version": version, "aliases": aliases, "plain": {}, "complex128": pairs})
        tensor_writer.write(path, items, header, synced=True, checksum=False)

    def _bytes(self, name: str, values: Tensor | None) -> Iterator[memoryview]:
        yield as_bytes(self._whole.read(name) if values is None else values)
        if values is not None:
            scratch.evict(values)

    def _on_save_state_dict(self, path: str, version: int, archived: Mapping[str, str], upload: bool) -> None:
        if self._split.mesh.is_leader:
            save_weights(self._split.model, Path(path), version, archived, upload)
        else:
            self._split.model.state_dict()
