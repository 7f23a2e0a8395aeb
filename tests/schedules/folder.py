"""A run folder in memory. In place of tensors, its files record which examples were trained on."""

from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from paceline.protocol import messages as m
from paceline.protocol.manifest import Manifest
from paceline.protocol.membership.elastic import Handover
from tests.schedules.processes import Process

Example = tuple[int, int]
"""An epoch, and a position in it."""

Weights = tuple[tuple[Example, ...], ...]
"""The examples of each update so far."""

FULL = "No space left on device"


@dataclass(frozen=True)
class ModelSlice:
    """Part `index` of `count` of a model, as a shard, a replica or a machine saves it."""

    weights: Weights
    index: int
    count: int


@dataclass(frozen=True)
class WorkerState:
    """A script's state in `epoch`, after `steps` of its own. `author` is the script and its incarnation."""

    epoch: int
    steps: int
    author: tuple[object, int]


Files = Mapping[str, ModelSlice | WorkerState]


def listing(files: Files) -> tuple[m.CheckpointFile, ...]:
    """Return the manifest's entries for these files."""
    return tuple(
        m.CheckpointFile(name, 1, hash(content) if isinstance(content, ModelSlice) else 0)
        for name, content in files.items()
    )


class Folder:
    """A write or an upload takes up to `write_s`, and fails if the disk `is_full` at its end."""

    def __init__(self, write_s: float) -> None:
        self.write_s = write_s
        self.is_full = False
        self.files: defaultdict[int, dict[str, ModelSlice | WorkerState]] = defaultdict(dict)
        self.committed: dict[int, Manifest] = {}
        self.pending: dict[int, Manifest] = {}
        self.final_weights: Weights | None = None
        self.handover = Handover()
        self._aside: dict[int, tuple[Manifest, dict[str, ModelSlice | WorkerState]]] = {}

    @property
    def newest(self) -> Manifest | None:
        """The checkpoint that a resume would use."""
        saved = self.committed | self.pending
        return saved[max(saved)] if saved else None

    def write(self, writer: Process, number: int, files: Files, done: Callable[[m.CheckpointSaved], object]) -> None:
        """Write a checkpoint's files in a background thread of `writer`."""

        def end() -> None:
            if self.is_full:
                done(m.CheckpointSaved(number, problem=FULL))
            else:
                self.files[number].update(files)
                done(m.CheckpointSaved(number, listing(files)))

        writer.after(writer.clock.up_to(self.write_s), end)

    def contents(self, manifest: Manifest, kind: type) -> list:
        """Return the files of one kind that a manifest lists, and that are here."""
        found = (self.files[manifest.number].get(part.file) for part in manifest.parts)
        return [content for content in found if isinstance(content, kind)]

    def missing_stages(self, manifest: Manifest) -> dict[int, m.CheckpointFile]:
        return {rank: part for rank, part in manifest.stages.items() if part.file not in self.files[manifest.number]}

    def commit(self, manifest: Manifest) -> str:
        """Write a manifest and delete the earlier checkpoints, or return the problem. It may only become pending."""
        if self.is_full:
            return FULL
        if self.missing_stages(manifest):
            self.pending[manifest.number] = manifest
            return ""
        slices = {(each.index, each.count) for each in self.contents(manifest, ModelSlice)}
        if not any(slices >= {(index, count) for index in range(count)} for _, count in slices):
            return "its files lack a part of the model"
        self.pending.pop(manifest.number, None)
        self.committed[manifest.number] = manifest
        for earlier in [number for number in self.files if number < manifest.number]:
            self.remove(earlier)
        return ""

    def remove(self, number: int) -> None:
        for stored in self.files, self.committed, self.pending:
            stored.pop(number, None)

    def set_aside(self, number: int) -> None:
        if number in self.pending:
            self._aside[number] = self.pending[number], self.files[number]
        self.remove(number)

    def bring_back(self) -> None:
        """Restore the checkpoints that the handover names, unless there are later ones."""
        for number in self.handover.set_aside:
            if number in self._aside and (self.newest is None or self.newest.number < number):
                self.pending[number], self.files[number] = self._aside.pop(number)

    def reopen(self) -> Manifest | None:
        """Delete all that is newer than the newest checkpoint, and return that."""
        newest, self.final_weights = self.newest, None
        for later in [number for number in self.files if newest is None or number > newest.number]:
            self.remove(later)
        return newest
