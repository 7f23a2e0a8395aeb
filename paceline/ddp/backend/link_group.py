"""The process group that a rank of `--ddp` gets: its names, store, timeout, point-to-point calls and end."""

# mypy: disable-error-code="override"

from collections.abc import Callable, Sequence
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from paceline.client.background_messages import BackgroundMessages
from paceline.ddp.backend.calls import Group
from paceline.ddp.backend.runner import Runner
from paceline.sums.hosts import Hosts
from paceline.train.collectives import collectives
from paceline.train.collectives.collectives import Collective, CollectiveError, RanksMissing
from paceline.train.collectives.process_group import BACKEND, CollectiveGroup, Options
from paceline.train.collectives.work import Work, never_compiled

GREETING_TAG = -1
"""Programs cannot use a negative tag with Gloo."""


@never_compiled
class LinkGroup(CollectiveGroup):
    """A process group whose calls are asynchronous, and travel over a `Runner`'s links.

    PyTorch's own groups pass most questions on to a C++ backend, which Python cannot provide. This group answers them
    itself, and is its own backend object.

    Attributes:
        before_barrier: Functions that every member calls before each barrier.
    """

    supports_coalescing = False
    supports_splitting = False
    supports_shrinking = False
    supports_time_estimate = False

    def __init__(self, runner: Runner, group: Group, store: dist.Store, timeout: timedelta) -> None:
        super().__init__(group.ranks.index(runner.rank), len(group.ranks))
        self.before_barrier: list[Callable[[], None]] = []
        self.hosts = Hosts.find([runner.links.host_ids[rank] for rank in group.ranks])
        self._runner = runner
        self._group = group
        self._store = store
        self._timeout = timeout
        self._name = ""
        self._description = ""
        self._coalesced: list[Work] | None = None

    def subgroup(self, ranks: Sequence[int]) -> LinkGroup:
        """Return a group of some members, including this one. Only they call this, and it sends nothing."""
        members = [self._group.ranks[rank] for rank in ranks]
        group = self._runner.new_group(f"a part of {self._group.key}", members, self._group.backend)
        return LinkGroup(self._runner, group, self._store, self._timeout)

    def greet(self, waits: bool) -> None:
        """Tell the other members that this one has created the group.

        Args:
            waits: Whether to wait for theirs, as Gloo does and NCCL does not. The members may have named either.
        """
        nothing = [torch.empty(0, dtype=torch.uint8, device="cpu")]
        others = [rank for rank in range(self.size()) if rank != self.rank()]
        for rank in others:
            self.send(nothing, rank, GREETING_TAG)
        for rank in others if waits else []:
            self.recv(nothing, rank, GREETING_TAG).wait()

    # Calls ------------------------------------------------------------------------------------------------------------

    def start(self, collective: Collective, result: Sequence[Tensor], options: Options) -> Work:
        for callback in self.before_barrier if collective.name == "barrier" else ():
            callback()
        timeout = options.timeout if options.timeout > timedelta() else self._timeout
        return self._noted(self._runner.start(self._group, collective, list(result), timeout.total_seconds()))

    def send(self, tensors: Sequence[Tensor], dstRank: int, tag: int = 0) -> Work:
        (tensor,) = tensors
        return self._noted(self._runner.send(self._group, tensor, self.member(dstRank), tag))

    def send_in_background(self, tensor: Tensor, target: int, tag: int) -> None:
        """Like `send`, for a large tensor that should not delay later calls. Its tag must serve no other `send`."""
        self._runner.send(self._group, tensor, target, tag, in_background=True)

    @property
    def background(self) -> BackgroundMessages:
        """Carries those tensors."""
        return self._runner.links.background

    def recv(self, tensors: Sequence[Tensor], srcRank: int, tag: int = 0) -> Work:
        return self._receive(tensors, self.member(srcRank), tag)

    def recv_anysource(self, tensors: Sequence[Tensor], tag: int = 0) -> Work:
        return self._receive(tensors, None, tag)

    def _receive(self, tensors: Sequence[Tensor], source: int | None, tag: int) -> Work:
        (tensor,) = tensors
        return self._noted(self._runner.receive(self._group, tensor, source, tag, self._timeout.total_seconds()))

    def monitored_barrier(self, timeout: timedelta | None = None, wait_all_ranks: bool = False) -> None:
        """Wait for all ranks. Programs search this call's errors for Gloo's phrases, so they begin with those."""
        if timeout == timedelta():
            raise CollectiveError("Rank 0 timed out in monitoredBarrier at once", "give it a timeout above zero")
        barrier = collectives.barrier(self.size(), "monitored_barrier")
        try:
            self.start(barrier, [], Options(timeout=timeout or timedelta())).wait()
        except RanksMissing as error:
            missing = [str(self._group.ranks.index(rank)) for rank in error.ranks]
            if self.rank():
                phrase = f"Rank {self.rank()} successfully reached monitoredBarrier, but received errors"
                phrase += " while waiting for send/recv from rank 0 or another"
            elif wait_all_ranks:
                phrase = f"Ranks {', '.join(missing)} failed to pass monitoredBarrier"
            else:
                phrase = f"Rank {missing[0]} failed to pass monitoredBarrier"
            raise CollectiveError(f"{phrase}: {error.what}", error.fix) from None

    # Coalescing saves NCCL's kernel launches. Here the calls start as usual, and the block's end waits for them.

    def _start_coalescing(self, device: torch.device) -> None:
        self._coalesced = []

    def _end_coalescing(self, device: torch.device) -> Work | None:
        works = self._coalesced or []
        self._coalesced = None
        for work in works:
            work.wait()
        return works[-1] if works else None

    def _noted(self, work: Work) -> Work:
        if self._coalesced is not None:
            self._coalesced.append(work)
        return work

    # The end ----------------------------------------------------------------------------------------------------------

    def shutdown(self) -> None:
        """Finish the asynchronous collectives, which may still have to send their sums to the other ranks."""
        self._runner.finish(self._group)

    _wait_for_pending_works = shutdown

    def abort(self) -> None:
        self._runner.fail_group(self._group, CollectiveError("the process group was aborted"))

    # Names and settings -----------------------------------------------------------------------------------------------

    def name(self) -> str:
        """C++ code still reads `getBackendName`. For "gloo", it would look for Gloo's object."""
        return self._group.backend

    _get_backend_name = name

    def getGroupName(self) -> str:
        return self._name

    def setGroupName(self, name: str) -> None:
        self._name = name

    def getGroupDesc(self) -> str:
        return self._description

    def setGroupDesc(self, description: str) -> None:
        self._description = description

    def get_group_store(self) -> dist.Store:
        return self._store

    def set_timeout(self, timeout: timedelta) -> None:
        self._timeout = timeout

    _set_default_timeout = set_timeout

    @property
    def options(self) -> Any:
        return SimpleNamespace(backend=self._group.backend, _timeout=self._timeout)

    @property
    def _device_types(self) -> list[torch.device]:
        """PyTorch sends objects and asynchronous checkpoints only if the CPU is among them."""
        return [torch.device(kind) for kind in dist.Backend.backend_capability.get(BACKEND, ["cpu"])]

    def _get_backend(self, device: torch.device) -> LinkGroup:
        return self

    get_backend: Any = _get_backend

    def supports_tensor_alloc(self, device: torch.device) -> bool:
        return False

    def _has_hooks(self) -> bool:
        return False

    def _get_sequence_number_for_group(self) -> int:
        return self._group.collectives

    def _set_sequence_number_for_group(self) -> None:
        """The ranks count from zero, and need not agree on a first number."""
