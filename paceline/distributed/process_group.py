"""PyTorch's `ProcessGroup` interface, in terms of `collectives.py`."""

# mypy: disable-error-code="override, assignment"
# PyTorch's stubs list overloads that only its C++ class has.

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta
from typing import Any, NoReturn

import torch
import torch.distributed as dist
from torch import Tensor

from paceline.distributed import collectives
from paceline.distributed.collectives import Collective, CollectiveError, unsupported
from paceline.distributed.runner import Members, Runner
from paceline.distributed.work import Work, never_compiled

BACKEND = "paceline"


@never_compiled
class CollectiveGroup(dist.ProcessGroup):
    """A process group with all collectives. A subclass implements `start`, which carries their messages.

    PyTorch passes lists of tensors, which once had one for each device of a process. They now have one element.
    Methods that PyTorch has renamed exist under both names.

    Attributes:
        may_slice: Whether an all-reduce may rely on every rank to add one slice.
    """

    may_slice = True

    def __init__(self, rank: int, size: int) -> None:
        super().__init__(rank, size)  # type: ignore[call-arg]

    def start(self, collective: Collective, result: Sequence[Tensor], options: Any) -> Any:
        """Begin a collective, and return a `Work` whose future gives `result`."""
        raise NotImplementedError

    def getBackendName(self) -> str:
        return BACKEND

    # Reductions -------------------------------------------------------------------------------------------------------

    def allreduce(self, tensors: Any, opts: Any = None, op: Any = None) -> Any:
        tensors = _as_list(tensors)
        collective = collectives.all_reduce(tensors, _reduce_op(opts or op), self.size(), self.may_slice)
        return self.start(collective, tensors, opts)

    allreduce_coalesced = allreduce

    def reduce(self, tensors: Any, opts: Any) -> Any:
        collective = collectives.reduce(tensors[0], opts.reduceOp, self._root(opts), self.rank(), self.size())
        return self.start(collective, tensors, opts)

    def reduce_scatter(self, outputs: Any, inputs: Any, opts: Any = None) -> Any:
        by_rank = [[each] for each in self._one_for_each_rank("reduce_scatter", inputs[0])]
        return self.start(collectives.reduce_scatter(outputs, by_rank, _reduce_op(opts)), outputs, opts)

    def reduce_scatter_single(self, output: Tensor, tensor: Tensor, opts: Any = None) -> Any:
        return self.reduce_scatter_single_coalesced([output], [tensor], opts)

    def reduce_scatter_single_coalesced(self, outputs: Any, inputs: Any, opts: Any = None) -> Any:
        pairs = zip(inputs, outputs, strict=True)
        slices = [self._slices("reduce_scatter", whole.contiguous(), part) for whole, part in pairs]
        by_rank = list(zip(*slices, strict=True))
        return self.start(collectives.reduce_scatter(outputs, by_rank, _reduce_op(opts)), outputs, opts)

    _reduce_scatter_base = reduce_scatter_single
    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced

    # Copies -----------------------------------------------------------------------------------------------------------

    def broadcast(self, tensors: Any, opts: Any = None, root: int = 0) -> Any:
        tensors = _as_list(tensors)
        collective = collectives.broadcast(tensors[0], self._root(opts or root), self.rank(), self.size())
        return self.start(collective, tensors, opts)

    def allgather(self, outputs: Any, inputs: Any, opts: Any = None) -> Any:
        own_outputs = outputs if isinstance(inputs, Tensor) else outputs[0]
        by_rank = [[each] for each in self._one_for_each_rank("all_gather", own_outputs)]
        return self.start(collectives.all_gather(by_rank, _as_list(inputs)), own_outputs, opts)

    def allgather_coalesced(self, outputs: Any, inputs: Any, opts: Any = None) -> Any:
        collective = collectives.all_gather(self._one_for_each_rank("all_gather_coalesced", outputs), inputs)
        return self.start(collective, collective.outputs, opts)

    def all_gather_single(self, output: Tensor, tensor: Tensor, opts: Any = None) -> Any:
        return self.all_gather_single_coalesced([output], [tensor], opts)

    def all_gather_single_coalesced(self, outputs: Any, inputs: Any, opts: Any = None) -> Any:
        slices = [self._slices("all_gather", whole, part) for whole, part in zip(outputs, inputs, strict=True)]
        return self.start(collectives.all_gather(list(zip(*slices, strict=True)), inputs), outputs, opts)

    _allgather_base = all_gather_single
    allgather_into_tensor_coalesced = all_gather_single_coalesced

    def gather(self, outputs: Any, inputs: Any, opts: Any) -> Any:
        root = self._root(opts)
        own_outputs = self._one_for_each_rank("gather", outputs[0]) if self.rank() == root else []
        return self.start(collectives.gather(own_outputs, inputs[0], root, self.size()), own_outputs, opts)

    def scatter(self, outputs: Any, inputs: Any, opts: Any) -> Any:
        root = self._root(opts)
        own_inputs = self._one_for_each_rank("scatter", inputs[0]) if self.rank() == root else []
        return self.start(collectives.scatter(outputs[0], own_inputs, root, self.size()), outputs, opts)

    def alltoall(self, outputs: Any, inputs: Any, opts: Any = None) -> Any:
        for tensors in outputs, inputs:
            self._one_for_each_rank("all_to_all", tensors)
        return self.start(collectives.all_to_all(outputs, inputs), outputs, opts)

    def all_to_all_single(
        self, output: Tensor, tensor: Tensor, output_rows: list[int], input_rows: list[int], opts: Any = None
    ) -> Any:
        collective = collectives.all_to_all(self._rows(output, output_rows), self._rows(tensor, input_rows))
        return self.start(collective, [output], opts)

    alltoall_base = all_to_all_single

    def barrier(self, opts: Any = None) -> Any:
        return self.start(collectives.barrier(self.size()), [], opts)

    def monitored_barrier(self, timeout: timedelta | None = None, wait_all_ranks: bool = False) -> None:
        """Every timeout of this backend names the missing ranks."""
        options = dist.BarrierOptions()
        if timeout is not None:
            options.timeout = timeout
        self.barrier(options).wait()

    # What it lacks ----------------------------------------------------------------------------------------------------

    def _get_backend(self, device: torch.device) -> NoReturn:
        raise unsupported("_get_backend(), which exposes NCCL or Gloo", "use the functions of torch.distributed")

    def split_group(self, *_: Any, **__: Any) -> NoReturn:
        raise unsupported("split_group()", "use new_group()")

    def merge_remote_group(self, *_: Any, **__: Any) -> NoReturn:
        raise unsupported("merge_remote_group()", "use new_group()")

    # Arguments --------------------------------------------------------------------------------------------------------

    def _root(self, opts: Any) -> int:
        root = int(getattr(opts, "rootRank", opts))
        if not 0 <= root < self.size():
            raise CollectiveError(f"rank {root} is not in the group", f"give 0 to {self.size() - 1}")
        return root

    def _one_for_each_rank(self, name: str, tensors: Sequence[Any]) -> Sequence[Any]:
        if len(tensors) != self.size():
            what = f"torch.distributed.{name} got a list of {len(tensors)} in a group of {self.size()} ranks"
            raise CollectiveError(what, "give one tensor for each rank")
        return tensors

    def _slices(self, name: str, whole: Tensor, part: Tensor) -> Sequence[Tensor]:
        """Return each rank's view of a tensor that stacks or concatenates one `part` for each."""
        size = self.size()
        if whole.numel() != size * part.numel():
            what = f"torch.distributed.{name} got shapes {tuple(whole.shape)} and {tuple(part.shape)} on {size} ranks"
            raise CollectiveError(what, f"make the first {size} times as large as the second")
        if whole.is_contiguous():
            return whole.detach().view(size, part.numel()).unbind()
        return self._rows(whole, [])

    def _rows(self, tensor: Tensor, rows: list[int]) -> Sequence[Tensor]:
        """Divide a tensor's rows among the ranks, evenly unless `rows` has each one's number."""
        rows = rows or [len(tensor) // self.size()] * self.size()
        if len(rows) != self.size() or sum(rows) != len(tensor):
            what = f"torch.distributed cannot divide {len(tensor)} rows among {self.size()} ranks as {rows}"
            raise CollectiveError(what, "give one split size for each rank, which add up to the rows")
        return tensor.detach().split(rows)


@never_compiled
class LinkGroup(CollectiveGroup):
    """A process group whose calls are asynchronous, and travel over a `Runner`'s links.

    Args:
        name: PyTorch's name for the group, which all its ranks share.
        ranks: The global ranks of its members, in the group's order.
    """

    def __init__(self, runner: Runner, name: str, ranks: Sequence[int], timeout: timedelta) -> None:
        super().__init__(ranks.index(runner.rank), len(ranks))
        self._runner = runner
        self._members = Members(name, tuple(ranks))
        self._timeout = timeout
        self._coalesced: list[Work] | None = None

    @property
    def group_name(self) -> str:
        """PyTorch would ask a C++ backend, of which this group has none."""
        return self._members.name

    @property
    def _device_types(self) -> list[torch.device]:
        """As for `group_name`. PyTorch sends objects and asynchronous checkpoints only if the CPU is among them."""
        return [torch.device(kind) for kind in dist.Backend.backend_capability.get(BACKEND, ["cpu"])]

    def start(self, collective: Collective, result: Sequence[Tensor], options: Any) -> Work:
        own_timeout = getattr(options, "timeout", timedelta())  # It is negative unless the caller has set it.
        timeout = own_timeout if own_timeout > timedelta() else self._timeout
        return self._noted(self._runner.start(self._members, collective, list(result), timeout.total_seconds()))

    def send(self, tensors: Any, dstRank: int, tag: int = 0) -> Work:
        return self._noted(self._runner.send(self._members, tensors[0], self._root(dstRank), tag))

    def recv(self, tensors: Any, srcRank: int, tag: int = 0) -> Work:
        return self._receive(tensors[0], self._root(srcRank), tag)

    def recv_anysource(self, tensors: Any, tag: int = 0) -> Work:
        return self._receive(tensors[0], None, tag)

    def _receive(self, tensor: Tensor, source: int | None, tag: int) -> Work:
        return self._noted(self._runner.receive(self._members, tensor, source, tag, self._timeout.total_seconds()))

    def set_timeout(self, timeout: timedelta) -> None:
        self._timeout = timeout

    def shutdown(self) -> None:
        """The program may end without Python's exit handlers, so its last messages must leave now."""
        self._runner.flush()

    def abort(self) -> None:
        self._runner.fail_group(self._members, CollectiveError("the process group was aborted"))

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


def _as_list(tensors: Tensor | Sequence[Tensor]) -> Sequence[Tensor]:
    return [tensors] if isinstance(tensors, Tensor) else tensors


def _reduce_op(opts: Any) -> Any:
    """Accept an options object, a `ReduceOp` or None."""
    return dist.ReduceOp.SUM if opts is None else getattr(opts, "reduceOp", opts)
