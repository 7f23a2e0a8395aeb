"""The batch source of fsdp ranks that each have their own data."""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Iterator
from typing import Any

from paceline.errors import DataError
from paceline.parallel.mesh import RankMesh
from paceline.train.data.batch_sources import END, BatchSource


class PerRankSource(BatchSource):
    """Runs until the longest rank's loader ends. The other ranks repeat their last batch as a filler."""

    def __init__(self, loader: Any, mesh: RankMesh) -> None:
        super().__init__(loader)
        self._mesh = mesh
        self._fillers: deque[bool] = deque()
        length = None
        with contextlib.suppress(TypeError):  # no len()
            length = len(loader)
        self._lengths = mesh.all_gather("worker.prepare(per_rank=True)", length)

    def __len__(self) -> int:
        return int(max(self._lengths))  # raises TypeError, as it must, if a loader has no length

    def draw(self, epoch: int) -> Iterator[Any]:
        self._fillers.clear()
        return self._filled(super().draw(epoch))

    def _filled(self, batches: Iterator[Any]) -> Iterator[Any]:
        last = END
        while True:
            batch = next(batches, END)
            if all(self._mesh.all_gather("loading a batch", batch is END)):
                return
            if (last := last if batch is END else batch) is END:
                raise DataError(f"the loader of rank {self._mesh.rank} is empty", "give every fsdp rank some data")
            self._fillers.append(batch is END)
            yield last

    def resume(self, epoch: int, read: int, position: Any) -> Iterator[Any]:
        batches = super().resume(epoch, read, position)
        self._fillers.clear()
        return batches

    def pop_grant(self) -> tuple[int | None, int | None]:
        return None, 0 if self._fillers.popleft() else None
