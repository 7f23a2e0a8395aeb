"""Keep model buffers, such as batch norm statistics, identical on all members of an all-reduce group."""

import contextlib
import functools
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from paceline.model.replica.cpu import Replica, unversioned
from paceline.model.tensor_bytes import flat, same_bytes
from paceline.sums.group import Group
from paceline.workers.groups.step_metadata import StepMetadata, differ, furthest, total_weight


class BufferSum(NamedTuple):
    """The weighted sum of the floating-point buffers at `indices`, which is valid after `Group.finish`."""

    indices: list[int]
    total: Tensor


class BufferSync:
    """Averages changed floating-point buffers, and takes counters and flags from the member with the most steps.

    Every step covers all persistent buffers, because a forward pass writes to them whichever optimizer steps. Such
    writes raise no version counter, so changes are found by comparing with a copy from the last update.

    The buffers that are `expected` to change are summed and hashed together with the gradients. If the expectation
    holds, the step needs no further exchange and no further wait for the device.
    """

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._device = replica.device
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
        return [bool(has_changed) for has_changed in self._changes().tolist()]

    def _changes(self) -> Tensor:
        pairs = list(zip(self._current(), self._synced, strict=True))
        device = self._device
        if all(now.is_cpu and now.is_contiguous() and synced.is_contiguous() for now, synced in pairs):
            return torch.tensor([not same_bytes(*both) for both in pairs], dtype=torch.bool, device=device)
        return torch.stack([(now != synced).any().to(device) for now, synced in pairs])

    def measure(self, expected: Sequence[int], contributes: bool) -> Tensor:
        """Return integers on the model's device: a hash of the expected counters, and whether each buffer changed."""
        found = torch.zeros(1 + len(self), dtype=torch.int64, device=self._device)
        if len(self) and contributes:
            found[1:] = self._changes()
        buffers = map(self._replica.buffer, expected)
        if counters := [flat(each).view(torch.uint8).to(self._device) for each in buffers if not _is_averaged(each)]:
            values = torch.cat(counters)
            found[0] = (values * _multipliers(len(values), self._device)).sum() & (2**48 - 1)
        return found

    @torch.no_grad()
    def begin(self, group: Group, expected: Sequence[int], weight: float) -> BufferSum | None:
        """Start to sum the floating-point buffers among `expected`, if there are any. Raises GroupBroken."""
        indices = self._averaged(expected)
        if group.size == 1 or not indices:
            return None
        parts = [_real(self._replica.buffer(index)).reshape(-1).to(self._device) for index in indices]
        total = torch.cat(parts).to(group.device).double()
        group.begin(total.mul_(weight) if weight else total.zero_())
        return BufferSum(indices, total)

    def _averaged(self, indices: Sequence[int]) -> list[int]:
        return [index for index in indices if _is_averaged(self._synced[index])]

    @torch.no_grad()
    def reduce(
        self,
        group: Group,
        rows: Sequence[StepMetadata],
        moved: Sequence[int],
        expected: Sequence[int],
        summed: BufferSum | None,
    ) -> list[tuple[Tensor, Tensor]]:
        """Return (buffer, new value) pairs. Raises GroupBroken.

        `moved` lists the buffers that a contributor has changed, and `summed` is the result of `begin`.
        """
        if group.size == 1:
            return []
        buffers = self._current()
        changed = set(moved)
        agreed = [(buffers[index], self._synced[index]) for index in self._indices if index not in changed]
        if averaged := self._averaged(moved):
            if summed is None or summed.indices != averaged:
                summed = self.begin(group, averaged, rows[group.rank].weight)
                group.finish()
            assert summed is not None
            targets = [_real(buffers[index]) for index in averaged]
            dtype = functools.reduce(torch.promote_types, (target.dtype for target in targets))
            values = summed.total.div_(total_weight(rows)).to(dtype).to(self._device)
            parts = values.split([target.numel() for target in targets])
            agreed += [(target, part.view(target.shape)) for target, part in zip(targets, parts, strict=True)]
        counters = changed.difference(averaged)
        for index in sorted(counters) if differ(rows, "counts") or not counters.issubset(expected) else ():
            memory = flat(buffers[index]).view(torch.uint8).to(group.device, copy=True)
            group.broadcast(memory, furthest(rows))
            agreed.append((buffers[index], memory.view(buffers[index].dtype).view(buffers[index].shape)))
        return agreed


@functools.lru_cache(maxsize=4)
def _multipliers(count: int, device: torch.device) -> Tensor:
    """Return random integers that are the same on every worker. A sum weighted by them is a hash."""
    return torch.randint(2**31, (count,), generator=torch.Generator().manual_seed(0), device="cpu").to(device)


def _is_averaged(buffer: Tensor) -> bool:
    return buffer.is_floating_point() or buffer.is_complex()


def _real(buffer: Tensor) -> Tensor:
    return torch.view_as_real(buffer) if buffer.is_complex() else buffer
