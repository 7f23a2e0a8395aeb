"""The collective methods of PyTorch's `ProcessGroup`, in terms of `collectives.py`."""

# mypy: disable-error-code="override, assignment"
# PyTorch's stubs list overloads that only its C++ class has.

import functools
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, NoReturn

import torch.distributed as dist
from torch import Tensor

from paceline.sums.hosts import Hosts
from paceline.train.collectives import collectives
from paceline.train.collectives.collectives import Collective, CollectiveError, unsupported
from paceline.train.collectives.work import never_compiled

BACKEND = "paceline"


@dataclass
class Options:
    """A call's arguments other than its tensors and sizes. A `timeout` that is not positive means the group's."""

    root: int = 0
    op: Any = dist.ReduceOp.SUM
    timeout: timedelta = timedelta()

    def take(self, argument: Any) -> None:
        """Accept one of the three, or one of PyTorch's objects that hold them, such as `ReduceOptions`."""
        if isinstance(argument, timedelta):
            self.timeout = argument
        elif isinstance(argument, dist.ReduceOp | dist.ReduceOp.RedOpType):
            self.op = argument
        elif hasattr(argument, "timeout"):
            self.root = getattr(argument, "rootRank", self.root)
            self.op = getattr(argument, "reduceOp", self.op)
            self.timeout = argument.timeout
        elif argument is not None:
            self.root = int(argument)


def overloaded(method: Callable[..., Any]) -> Callable[..., Any]:
    """Let a method accept all of PyTorch's signatures for it. It gets its tensors and sizes, and then `Options`."""

    @functools.wraps(method)
    def call(self: CollectiveGroup, *args: Any, **kwargs: Any) -> Any:
        # The signatures use many names, but all have the outputs before the inputs, and the split sizes last.
        names = sorted(kwargs, key=lambda name: ("split" in name, not name.startswith("output")))
        operands = []
        options = Options()
        for argument in (*args, *(kwargs[name] for name in names)):
            if isinstance(argument, Tensor | Sequence):
                operands.append(argument)
            else:
                options.take(argument)
        self.member(options.root)
        return method(self, *operands, options=options)

    return call


def for_one_device(method: Callable[..., Any]) -> Callable[..., Any]:
    """Like `overloaded`, for a method whose long signature has a list entry for each device of a process.

    PyTorch now has one device in each process. The method receives that entry, as in its short signature.
    """

    @functools.wraps(method)
    def call(self: CollectiveGroup, *operands: Any, options: Options) -> Any:
        if any(isinstance(each, Tensor) for each in operands):
            return method(self, *operands, options)
        if any(len(each) > 1 for each in operands):
            raise unsupported(f"{method.__name__} with tensors of several devices", "make one call for each tensor")
        return method(self, *(each[0] if each else [] for each in operands), options)

    return overloaded(call)


@never_compiled
class CollectiveGroup(dist.ProcessGroup):
    """A process group with all collectives. A subclass implements `start`, which carries their messages.

    Methods that PyTorch has renamed exist under both names.

    Attributes:
        may_slice: Whether an all-reduce may rely on every rank to add one slice.
        hosts: The ranks by host, if an all-reduce should add within each host first.
    """

    may_slice = True
    hosts: Hosts | None = None

    def __init__(self, rank: int, size: int) -> None:
        super().__init__(rank, size)

    def start(self, collective: Collective, result: Sequence[Tensor], options: Options) -> Any:
        """Begin a collective, and return a `Work` whose future gives `result`. It ends after all earlier ones."""
        raise NotImplementedError

    def getBackendName(self) -> str:
        return BACKEND

    # Reductions -------------------------------------------------------------------------------------------------------

    @for_one_device
    def allreduce(self, tensor: Tensor, options: Options) -> Any:
        collective = collectives.all_reduce([tensor], options.op, self.rank(), self.size(), self.may_slice, self.hosts)
        return self.start(collective, [tensor], options)

    @overloaded
    def allreduce_coalesced(self, tensors: Sequence[Tensor], options: Options) -> Any:
        def all_reduce(own: Sequence[Tensor], _: Sequence[Tensor]) -> Collective:
            return collectives.all_reduce(own, options.op, self.rank(), self.size(), self.may_slice, self.hosts)

        return self._start_for_each_dtype(all_reduce, tensors, tensors, options)

    @for_one_device
    def reduce(self, tensor: Tensor, options: Options) -> Any:
        collective = collectives.reduce(tensor, options.op, options.root, self.rank(), self.size())
        return self.start(collective, [tensor], options)

    @for_one_device
    def reduce_scatter(self, output: Tensor, inputs: Sequence[Tensor], options: Options) -> Any:
        by_rank = [[each] for each in self._one_for_each_rank("reduce_scatter", inputs)]
        return self.start(collectives.reduce_scatter([output], by_rank, options.op), [output], options)

    @overloaded
    def reduce_scatter_single(self, output: Tensor, tensor: Tensor, options: Options) -> Any:
        return self.start(self._reduce_scatter([output], [tensor], options.op), [output], options)

    @overloaded
    def reduce_scatter_single_coalesced(self, outputs: Any, inputs: Any, options: Options) -> Any:
        reduce_scatter = functools.partial(self._reduce_scatter, op=options.op)
        return self._start_for_each_dtype(reduce_scatter, outputs, inputs, options)

    def _reduce_scatter(self, outputs: Sequence[Tensor], inputs: Sequence[Tensor], op: Any) -> Collective:
        pairs = zip(inputs, outputs, strict=True)
        slices = [self._slices("reduce_scatter", whole, part) for whole, part in pairs]
        return collectives.reduce_scatter(outputs, list(zip(*slices, strict=True)), op)

    _reduce_scatter_base = reduce_scatter_single
    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced

    # Copies -----------------------------------------------------------------------------------------------------------

    @for_one_device
    def broadcast(self, tensor: Tensor, options: Options) -> Any:
        return self.start(collectives.broadcast(tensor, options.root, self.rank(), self.size()), [tensor], options)

    @for_one_device
    def allgather(self, outputs: Sequence[Tensor], tensor: Tensor, options: Options) -> Any:
        by_rank = [[each] for each in self._one_for_each_rank("all_gather", outputs)]
        return self.start(collectives.all_gather(by_rank, [tensor]), outputs, options)

    @overloaded
    def allgather_coalesced(self, outputs: Any, inputs: Sequence[Tensor], options: Options) -> Any:
        collective = collectives.all_gather(self._one_for_each_rank("all_gather_coalesced", outputs), inputs)
        return self.start(collective, collective.outputs, options)

    @overloaded
    def all_gather_single(self, output: Tensor, tensor: Tensor, options: Options) -> Any:
        return self.start(self._all_gather([output], [tensor]), [output], options)

    @overloaded
    def all_gather_single_coalesced(self, outputs: Any, inputs: Any, options: Options) -> Any:
        return self._start_for_each_dtype(self._all_gather, outputs, inputs, options)

    def _all_gather(self, outputs: Sequence[Tensor], inputs: Sequence[Tensor]) -> Collective:
        slices = [self._slices("all_gather", whole, part) for whole, part in zip(outputs, inputs, strict=True)]
        return collectives.all_gather(list(zip(*slices, strict=True)), inputs)

    _allgather_base = all_gather_single
    allgather_into_tensor_coalesced = all_gather_single_coalesced

    @for_one_device
    def gather(self, outputs: Sequence[Tensor], tensor: Tensor, options: Options) -> Any:
        own_outputs = self._one_for_each_rank("gather", outputs) if self.rank() == options.root else []
        return self.start(collectives.gather(own_outputs, tensor, options.root, self.size()), own_outputs, options)

    @overloaded
    def gather_single(self, output: Tensor, tensor: Tensor, options: Options) -> Any:
        outputs = self._slices("gather", output, tensor) if self.rank() == options.root else []
        return self.start(collectives.gather(outputs, tensor, options.root, self.size()), [output], options)

    gather_into_tensor = gather_single

    @for_one_device
    def scatter(self, output: Tensor, inputs: Sequence[Tensor], options: Options) -> Any:
        own_inputs = self._one_for_each_rank("scatter", inputs) if self.rank() == options.root else []
        return self.start(collectives.scatter(output, own_inputs, options.root, self.size()), [output], options)

    @overloaded
    def alltoall(self, outputs: Sequence[Tensor], inputs: Sequence[Tensor], options: Options) -> Any:
        for tensors in outputs, inputs:
            self._one_for_each_rank("all_to_all", tensors)
        return self.start(collectives.all_to_all(outputs, inputs), outputs, options)

    @overloaded
    def all_to_all_single(
        self, output: Tensor, tensor: Tensor, output_rows: list[int], input_rows: list[int], options: Options
    ) -> Any:
        collective = collectives.all_to_all(self._rows(output, output_rows), self._rows(tensor, input_rows))
        return self.start(collective, [output], options)

    alltoall_base = all_to_all_single

    @overloaded
    def barrier(self, options: Options) -> Any:
        return self.start(collectives.barrier(self.size()), [], options)

    def monitored_barrier(self, timeout: timedelta | None = None, wait_all_ranks: bool = False) -> None:
        self.barrier(timeout).wait()

    # What it lacks ----------------------------------------------------------------------------------------------------

    def split_group(self, *_: Any, **__: Any) -> NoReturn:
        raise unsupported("split_group()", "use new_group()")

    def merge_remote_group(self, *_: Any, **__: Any) -> NoReturn:
        raise unsupported("merge_remote_group()", "use new_group()")

    # Arguments --------------------------------------------------------------------------------------------------------

    def member(self, rank: int) -> int:
        """Return a rank of the group. Raises CollectiveError for any other number."""
        if not 0 <= rank < self.size():
            raise CollectiveError(f"rank {rank} is not in the group", f"give 0 to {self.size() - 1}")
        return rank

    def _start_for_each_dtype(
        self, make: Callable[..., Collective], outputs: Sequence[Tensor], inputs: Sequence[Tensor], options: Options
    ) -> Any:
        """Start a coalesced call as one collective for each dtype. The work of the last covers the earlier ones."""
        by_dtype: dict[Any, list[tuple[Tensor, Tensor]]] = {}
        for output, tensor in zip(outputs, inputs, strict=True):
            by_dtype.setdefault(tensor.dtype, []).append((output, tensor))
        parts = [make(*zip(*pairs, strict=True)) for pairs in by_dtype.values()]
        works = [self.start(each, outputs, options) for each in parts]
        return works[-1] if works else self.barrier()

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
        return tensor.detach().split(list(rows))
