"""The interface of an all-reduce group."""

from typing import Protocol

import torch
from torch import Tensor


class GroupBroken(Exception):
    """A member has failed or the group was aborted. The results of unfinished operations are undefined."""


class _Sums(Protocol):
    """An all-reduce. All members call the same methods in the same order, with equal sizes and dtypes."""

    rank: int
    size: int
    device: torch.device
    """The device on which tensors are summed and broadcast."""

    def begin(self, values: Tensor) -> None:
        """Start an in-place sum. Do not read or write `values` until `finish` returns. Raises GroupBroken."""

    def finish(self) -> None:
        """Wait for all started sums, whose results are bitwise identical on all members. Raises GroupBroken."""


class Group(_Sums, Protocol):
    """An abortable all-reduce group of workers. Only `abort` is thread-safe."""

    def empty(self, numel: int, dtype: torch.dtype) -> Tensor:
        """Allocate a tensor in the memory that this group sums fastest. It is valid until `close`."""

    def broadcast(self, values: Tensor, source: int) -> None:
        """Overwrite `values` with those of rank `source`. No sum may be in flight. Raises GroupBroken."""

    def abort(self) -> None:
        """Raise GroupBroken at once in the waits of all members."""

    def close(self) -> None:
        """Free all resources without waiting for other members, even if the group is broken."""


class PeerGroup(_Sums, Protocol):
    """Members that send to each other, as a compressed sum requires. Every `Group` but the servers' relay is one."""

    def begin_exchange(self, sent: Tensor, received: Tensor) -> None:
        """Start an all-to-all, which `finish` completes. Raises GroupBroken.

        Both tensors are bytes, with one row for each other member in rank order. Each row of `sent` goes to its member,
        and each row of `received` comes from its member. Leave both alone until `finish` returns.
        """

    def receiving_s(self) -> float | None:
        """Return for how long data has been arriving at this member so far, or None if the transport cannot tell."""
