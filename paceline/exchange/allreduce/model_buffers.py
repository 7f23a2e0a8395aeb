"""Keep model buffers, such as batch norm statistics, identical on all members of an all-reduce group."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from paceline.exchange.groups.base import Group
from paceline.exchange.groups.step_metadata import StepMetadata, byte_tensor, differ, digest, furthest, total_weight
from paceline.model.replica.cpu import Replica, unversioned
from paceline.model.tensor_bytes import as_bytes, flat, same_bytes


class BufferSync:
    """Averages changed floating-point buffers, and takes counters and flags from the member with the most steps.

    Every step covers all persistent buffers, because a forward pass writes to them whichever optimizer steps. Such
    writes raise no version counter, so changes are found by comparing with a copy from the last update.
    """

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._indices = range(len(replica.spec.buffers))
        self._synced: list[Tensor] = []
        self.mark_synced()

    def __len__(self) -> int:
        return len(self._indices)

    def _current(self) -> list[Tensor]:
        return [unversioned(self._replica.buffer(index)) for index in self._indices]

    def mark_synced(self) -> None:
        """Record the current buffers as common to all replicas."""
        self._synced = [buffer.clone() for buffer in self._current()]

    @contextlib.contextmanager
    def as_last_synced(self) -> Iterator[None]:
        """Temporarily undo the changes made to the buffers since the last update."""
        now = [buffer.clone() for buffer in self._current()]
        self._set(self._synced)
        try:
            yield
        finally:
            self._set(now)

    @torch.no_grad()
    def _set(self, values: Sequence[Tensor]) -> None:
        for buffer, value in zip(self._current(), values, strict=True):
            buffer.copy_(value)

    def changed(self) -> list[bool]:
        """Return whether each buffer has changed on this worker."""
        pairs = list(zip(self._current(), self._synced, strict=True))
        if all(now.is_cpu and now.is_contiguous() and synced.is_contiguous() for now, synced in pairs):
            return [not same_bytes(*both) for both in pairs]
        found = [(now != synced).any().to(pairs[0][0].device) for now, synced in pairs]
        return [bool(has_changed) for has_changed in torch.stack(found).tolist()]  # one wait for the device

    def counters_digest(self) -> float:
        """Hash the buffers that are not averaged."""
        counts = [flat(buffer).view(torch.uint8) for buffer in self._current() if not _is_averaged(buffer)]
        return digest([as_bytes(torch.cat(counts))] if counts else [])

    @torch.no_grad()
    def reduce(self, group: Group, rows: Sequence[StepMetadata], marks: Sequence[float]) -> list[tuple[Tensor, Tensor]]:
        """Return (buffer, new value) pairs. `marks` counts the contributors that changed each. Raises GroupBroken."""
        if group.size == 1:
            return []
        before = list(zip(self._current(), self._synced, strict=True))
        if not total_weight(rows):
            return before
        agreed = [(buffer, synced) for buffer, synced in before if _is_averaged(buffer)]
        if moved := [b for b, mark in zip(self._current(), marks, strict=True) if mark and _is_averaged(b)]:
            flats = [_real(buffer).reshape(-1).to(group.device).double() for buffer in moved]
            total = torch.cat(flats)
            weight = rows[group.rank].weight
            group.begin(total.mul_(weight) if weight else total.zero_())
            group.finish()
            values = total.div_(total_weight(rows)).split([flat.numel() for flat in flats])
            agreed += [(_real(b), v.view(_real(b).shape)) for b, v in zip(moved, values, strict=True)]
        if differ(rows, "counts"):
            source = furthest(rows)
            for (buffer, synced), mark in zip(before, marks, strict=True):
                if not _is_averaged(buffer) and not mark:
                    agreed.append((buffer, synced))
                elif not _is_averaged(buffer):
                    memory = byte_tensor(as_bytes(buffer), group.device)
                    group.broadcast(memory, source)
                    agreed.append((buffer, memory.view(buffer.dtype).view(buffer.shape)))
        return agreed


def _is_averaged(buffer: Tensor) -> bool:
    return buffer.is_floating_point() or buffer.is_complex()


def _real(buffer: Tensor) -> Tensor:
    return torch.view_as_real(buffer) if buffer.is_complex() else buffer
