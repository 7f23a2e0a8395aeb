"""The rule for buffers among workers that sum: what changed in a step becomes the average of the contributors', and
what is no average (counts, flags) is taken from the one that is furthest."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from paceline.exchange.allreduce.group import Group
from paceline.exchange.allreduce.said import Said, differ, digest, furthest, memory_of, weights
from paceline.state.replica import Replica, unseen
from paceline.state.tensors import as_bytes, flat, same_bytes


class Buffers:
    """The persistent buffers, all in each step: forward passes of a model write to them, whoever is trained by those. A
    copy of each is kept as all replicas had it after the last update: what a forward pass does to a buffer leaves no
    trace."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._indices = range(len(replica.spec.buffers))
        self._kept: list[Tensor] = []
        self.keep()

    def __len__(self) -> int:
        return len(self._indices)

    def _now(self) -> list[Tensor]:
        return [unseen(self._replica.buffer(index)) for index in self._indices]

    def keep(self) -> None:
        """All replicas have the same ones now."""
        self._kept = [buffer.clone() for buffer in self._now()]

    @contextlib.contextmanager
    def as_kept(self) -> Iterator[None]:
        """Meanwhile the model has those, whatever forward passes have done to them since."""
        now = [buffer.clone() for buffer in self._now()]
        self._set(self._kept)
        try:
            yield
        finally:
            self._set(now)

    @torch.no_grad()
    def _set(self, values: Sequence[Tensor]) -> None:
        for buffer, value in zip(self._now(), values, strict=True):
            buffer.copy_(value)

    def changed(self) -> list[bool]:
        """Which ones have changed here."""
        pairs = list(zip(self._now(), self._kept, strict=True))
        if all(now.is_cpu and now.is_contiguous() and kept.is_contiguous() for now, kept in pairs):
            return [not same_bytes(*both) for both in pairs]
        found = [(now != kept).any().to(pairs[0][0].device) for now, kept in pairs]
        return [bool(has_changed) for has_changed in torch.stack(found).tolist()]  # one wait for the device

    def counts(self) -> float:
        """A digest of those that are no averages."""
        counts = [flat(buffer).view(torch.uint8) for buffer in self._now() if not _is_average(buffer)]
        return digest([as_bytes(torch.cat(counts))] if counts else [])

    @torch.no_grad()
    def agree(self, group: Group, rows: Sequence[Said], marks: Sequence[float]) -> list[tuple[Tensor, Tensor]]:
        """Buffers, and the values that they get: then they are the same on all members. `marks` tells of each on how
        many contributors it has changed. Raises Broken."""
        if group.size == 1:
            return []
        before = list(zip(self._now(), self._kept, strict=True))
        if not weights(rows):
            return before
        agreed = [(buffer, kept) for buffer, kept in before if _is_average(buffer)]
        if moved := [b for b, mark in zip(self._now(), marks, strict=True) if mark and _is_average(b)]:
            flats = [_real(buffer).reshape(-1).to(group.device).double() for buffer in moved]
            total = torch.cat(flats)
            weight = rows[group.rank].weight
            group.begin(total.mul_(weight) if weight else total.zero_())
            group.finish()
            values = total.div_(weights(rows)).split([flat.numel() for flat in flats])
            agreed += [(_real(b), v.view(_real(b).shape)) for b, v in zip(moved, values, strict=True)]
        if differ(rows, "counts"):
            source = furthest(rows)
            for (buffer, kept), mark in zip(before, marks, strict=True):
                if not _is_average(buffer) and not mark:
                    agreed.append((buffer, kept))
                elif not _is_average(buffer):
                    memory = memory_of(as_bytes(buffer), group.device)
                    group.broadcast(memory, source)
                    agreed.append((buffer, memory.view(buffer.dtype).view(buffer.shape)))
        return agreed


def _is_average(buffer: Tensor) -> bool:
    return buffer.is_floating_point() or buffer.is_complex()


def _real(buffer: Tensor) -> Tensor:
    return torch.view_as_real(buffer) if buffer.is_complex() else buffer
