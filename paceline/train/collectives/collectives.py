"""The collectives, each as a generator that knows no link or thread.

A generator yields one *phase* at a time: the flat host tensor for each rank of the group, its own included. It is
resumed with the tensor that each rank has addressed to this one. Everything before the first `yield` runs in the
caller's thread, and copies the inputs, because the links keep a message until it is acknowledged.

Every rank sends something to every other, if only an empty tensor. So each learns at once if another has made a
different call. Terms are added in the order of the ranks, which gives all ranks the same bits.

Only an all-reduce by host has phases among some of the ranks. Such a phase has None for the others.
"""

import functools
from collections.abc import Callable, Collection, Generator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from paceline.errors import ScriptError
from paceline.model.tensor_bytes import dtype_name, flat
from paceline.sums.hosts import Hosts
from paceline.sums.schedule import slice_count

Received = Mapping[int, Tensor]
"""By rank in the group, in ascending order. A worker that has left an elastic run is missing."""

Phase = Sequence[Tensor | None]
Phases = Generator[Phase, Received]

WHOLE_TERM_BYTES = 64 << 10
"""Up to this size, an all-reduce sends whole terms, because a second latency would cost more than the bytes."""

PACKET_BYTES = 1 << 10
"""Up to this size, a term hardly lengthens the message that each rank gets anyway, so hosts do not add theirs first."""

OPERATIONS: dict[str, Callable[[Tensor, Tensor], Tensor]] = {
    "sum": torch.add,
    "avg": torch.add,
    "product": torch.mul,
    "max": torch.maximum,
    "min": torch.minimum,
    "band": torch.bitwise_and,
    "bor": torch.bitwise_or,
    "bxor": torch.bitwise_xor,
}

SIZE_FIX = "pad them to one shape; if only the last batches differ, set drop_last"


class CollectiveError(ScriptError, dist.DistBackendError):
    """A call of `torch.distributed` has failed. It is a RuntimeError, like those of PyTorch's own backends."""


class RanksMissing(CollectiveError):
    """These global `ranks` have not made their call in time, or have ended."""

    def __init__(self, what: str, fix: str = "", ranks: Collection[int] = ()) -> None:
        super().__init__(what, fix)
        self.ranks = sorted(ranks)


@dataclass(frozen=True)
class Collective:
    """One rank's part in a call.

    Attributes:
        name: The function of `torch.distributed`.
        arguments: Describes what must be equal on all ranks, as in "of 4 float32 values".
        dtype: The dtype of the tensors that travel.
        phases: See the module's description.
        inputs: The caller's tensors that it reads.
        outputs: Those that it writes.
        source: The rank that has all the data, if there is one.
        profiler_name: Its name in PyTorch's profiler, if that is another one.
    """

    name: str
    arguments: str
    dtype: torch.dtype
    phases: Phases
    inputs: Sequence[Tensor] = ()
    outputs: Sequence[Tensor] = ()
    source: int | None = None
    profiler_name: str = ""

    @property
    def tensors(self) -> list[Tensor]:
        return [*self.inputs, *self.outputs]

    def __str__(self) -> str:
        return f"{self.name} {self.arguments}".rstrip()


# Reductions -----------------------------------------------------------------------------------------------------------


def all_reduce(
    tensors: Sequence[Tensor], reduce_op: Any, rank: int, size: int, may_slice: bool, hosts: Hosts | None
) -> Collective:
    """Combine the tensors of all ranks in place.

    If the ranks `may_slice`, they follow the schedule of the gradient sum. Otherwise each sends its whole term to all.
    With `hosts`, the ranks of each host combine their tensors first.
    """
    operation = operation_name(reduce_op)
    if any(each.is_sparse for each in tensors):
        return _sparse_all_reduce(tensors, operation, size)

    def phases() -> Phases:
        own = to_host(tensors)
        is_large = may_slice and own.nbytes > WHOLE_TERM_BYTES
        if hosts is not None and own.nbytes > PACKET_BYTES:
            total = yield from _reduce_by_host(own, operation, rank, size, hosts, is_large)
        else:
            total = yield from _reduce_among(range(size), own, operation, [None] * size, is_large)
        write("all_reduce", tensors, total)

    arguments = f"({operation}) of {describe(tensors)}"
    return Collective("all_reduce", arguments, tensors[0].dtype, phases(), tensors, outputs=tensors)


def _reduce_among(
    ranks: Sequence[int], own: Tensor, operation: str, first_phase: Phase, is_large: bool
) -> Generator[Phase, Received, Tensor]:
    """Return the combined terms of these ranks. `first_phase` has what the group's other ranks get meanwhile."""
    is_sliced = is_large and slice_count(len(ranks)) > 1
    parts = own.tensor_split(len(ranks)) if is_sliced else [own] * len(ranks)
    received = yield _addressed(ranks, parts, first_phase)
    total = combine("all_reduce", {rank: received[rank] for rank in ranks if rank in received}, operation)
    if not is_sliced:
        return total
    sums = yield _addressed(ranks, [total] * len(ranks), [None] * len(first_phase))
    return torch.cat(list(sums.values()))


def _reduce_by_host(
    own: Tensor, operation: str, rank: int, size: int, hosts: Hosts, is_large: bool
) -> Generator[Phase, Received, Tensor]:
    """Return the combined terms of all ranks, after the three stages of `Hosts`. Each rail is a slice of the tensor."""
    stage_operation = "sum" if operation == "avg" else operation
    local = hosts.local_ranks(rank)
    nothing = _nothing(own.dtype)
    no_ranks = [None] * size

    rails = [*own.tensor_split(hosts.rails), *[nothing] * (len(local) - hosts.rails)]
    terms = yield _addressed(local, rails, no_ranks)
    rail = combine("all_reduce", terms, stage_operation)

    # The other hosts' ranks of other rails get an empty tensor, which shows them what this rank has called.
    remote = [None if each in local else nothing for each in range(size)]
    rail = yield from _reduce_among(hosts.rail_ranks(rank) or [rank], rail, stage_operation, remote, is_large)
    if operation == "avg":
        rail = _divided(rail, size)

    sums = yield _addressed(local, [rail] * len(local), no_ranks)
    return torch.cat(list(sums.values()))


def _addressed(ranks: Sequence[int], parts: Sequence[Tensor], others: Phase) -> Phase:
    """Return the phase that has these parts for these ranks, and is otherwise like `others`."""
    by_rank = dict(zip(ranks, parts, strict=True))
    return [by_rank.get(rank, other) for rank, other in enumerate(others)]


def _sparse_all_reduce(tensors: Sequence[Tensor], operation: str, size: int) -> Collective:
    """Send the indices, and then the values. DDP needs this for the gradient of a sparse embedding."""
    if len(tensors) > 1 or operation != "sum":
        raise unsupported(f"all_reduce ({operation}) of {len(tensors)} sparse tensors", "sum one at a time")
    (tensor,) = tensors
    sparse_dim = tensor.sparse_dim()

    def phases() -> Phases:
        own = tensor.detach().coalesce()
        own_values = to_host([own.values()])
        indices = yield [to_host([own.indices()]).view(torch.uint8)] * size
        values = yield [own_values.view(torch.uint8)] * size
        all_indices = torch.cat([_viewed(each, torch.int64).view(sparse_dim, -1) for each in indices.values()], dim=1)
        all_values = torch.cat([_viewed(each, tensor.dtype) for each in values.values()])
        rows = all_values.view(all_indices.shape[1], *tensor.shape[sparse_dim:])
        total = torch.sparse_coo_tensor(all_indices, rows, tensor.shape, device="cpu", check_invariants=True)
        with torch.no_grad():
            tensor.copy_(total.coalesce().to(tensor.device))

    arguments = f"of a sparse {dtype_name(tensor.dtype)} tensor of shape {tuple(tensor.shape)}"
    return Collective("all_reduce", arguments, torch.uint8, phases(), tensors, outputs=tensors)


def reduce(tensor: Tensor, reduce_op: Any, root: int, rank: int, size: int) -> Collective:
    """Combine the tensors of all ranks in that of `root`."""
    operation = operation_name(reduce_op)

    def phases() -> Phases:
        terms = yield _only_to(root, to_host([tensor]), size)
        if rank == root:
            write("reduce", [tensor], combine("reduce", terms, operation))

    arguments = f"({operation}) of {describe([tensor])} to rank {root}"
    return Collective("reduce", arguments, tensor.dtype, phases(), [tensor], outputs=[tensor])


def reduce_scatter(outputs: Sequence[Tensor], inputs: Sequence[Sequence[Tensor]], reduce_op: Any) -> Collective:
    """Combine what all ranks have for this one in `outputs`. `inputs[rank]` has a tensor for each of its outputs."""
    operation = operation_name(reduce_op)
    all_inputs = [each for own in inputs for each in own]

    def phases() -> Phases:
        terms = yield [to_host(own) for own in inputs]
        write("reduce_scatter", outputs, combine("reduce_scatter", terms, operation))

    arguments = f"({operation}) of {describe(all_inputs)}"
    return Collective("reduce_scatter", arguments, outputs[0].dtype, phases(), all_inputs, outputs)


def operation_name(reduce_op: Any) -> str:
    """Return the key in `OPERATIONS` for a `ReduceOp`. Raises CollectiveError if it has none."""
    kind = getattr(reduce_op, "op", reduce_op)
    name = str(getattr(kind, "name", kind)).lower()
    if name not in OPERATIONS:
        raise unsupported(f"the reduction {name.upper()}", f"use one of {', '.join(OPERATIONS).upper()}")
    return name


def combine(name: str, terms: Received, operation: str) -> Tensor:
    """Reduce the ranks' flat terms in their order."""
    first, *others = terms.values()
    for other in others:
        if len(other) != len(first):
            what = f"torch.distributed.{name} got tensors of {len(first)} and {len(other)} values"
            raise CollectiveError(what, SIZE_FIX)
    total = functools.reduce(OPERATIONS[operation], others, first)
    return _divided(total, len(terms)) if operation == "avg" else total


def _divided(total: Tensor, count: int) -> Tensor:
    return total.div(count, rounding_mode=None if total.is_floating_point() else "trunc")


# Copies ---------------------------------------------------------------------------------------------------------------


def broadcast(tensor: Tensor, root: int, rank: int, size: int) -> Collective:
    """Copy the tensor of `root` to all ranks."""
    if tensor.is_floating_point() and tensor.itemsize == 1:  # PyTorch does the same, but only on some GPUs.
        tensor = tensor.view(torch.uint8)

    def phases() -> Phases:
        received = yield [to_host([tensor]) if rank == root else _nothing(tensor.dtype)] * size
        if rank != root:
            write("broadcast", [tensor], received[root])

    arguments = f"of {describe([tensor])} from rank {root}"
    outputs = [] if rank == root else [tensor]
    return Collective("broadcast", arguments, tensor.dtype, phases(), [tensor], outputs, source=root)


def all_gather(outputs: Sequence[Sequence[Tensor]], inputs: Sequence[Tensor]) -> Collective:
    """Copy each rank's `inputs` to `outputs[rank]` on all ranks. The ranks may have different sizes."""
    all_outputs = [each for own in outputs for each in own]

    def phases() -> Phases:
        received = yield [to_host(inputs)] * len(outputs)
        _write_each("all_gather", outputs, received)

    arguments = f"of {describe(all_outputs)}"
    return Collective("all_gather", arguments, inputs[0].dtype, phases(), inputs, all_outputs)


def gather(outputs: Sequence[Tensor], tensor: Tensor, root: int, size: int) -> Collective:
    """Copy each rank's tensor to `outputs[rank]` of `root`. The other ranks have no outputs."""

    def phases() -> Phases:
        received = yield _only_to(root, to_host([tensor]), size)
        _write_each("gather", [[each] for each in outputs], received)

    arguments = f"of {describe([tensor])} to rank {root}"
    return Collective("gather", arguments, tensor.dtype, phases(), [tensor], outputs)


def scatter(output: Tensor, inputs: Sequence[Tensor], root: int, size: int) -> Collective:
    """Copy `inputs[rank]` of `root` to each rank's output. The other ranks have no inputs."""

    def phases() -> Phases:
        received = yield [to_host([each]) for each in inputs] or [_nothing(output.dtype)] * size
        write("scatter", [output], received[root])

    arguments = f"of {describe([output])} from rank {root}"
    return Collective("scatter", arguments, output.dtype, phases(), inputs, [output], source=root)


def all_to_all(outputs: Sequence[Tensor], inputs: Sequence[Tensor]) -> Collective:
    """Copy `inputs[target]` of each source to `outputs[source]` of that target."""

    def phases() -> Phases:
        received = yield [to_host([each]) for each in inputs]
        _write_each("all_to_all", [[each] for each in outputs], received)

    dtype = _common_dtype([*inputs, *outputs])
    return Collective("all_to_all", f"of {dtype_name(dtype)} values", dtype, phases(), inputs, outputs)


def barrier(size: int, name: str = "barrier") -> Collective:
    """Wait until all ranks have called this."""

    def phases() -> Phases:
        yield [_nothing(torch.uint8)] * size

    return Collective(name, "", torch.uint8, phases())


# Point to point. Their one phase has a tensor only for the other end --------------------------------------------------


def send(tensor: Tensor) -> Collective:
    def phases() -> Phases:
        yield [to_host([tensor])]

    return Collective("send", f"of {describe([tensor])}", tensor.dtype, phases(), [tensor])


def receive(tensor: Tensor, is_from_any: bool) -> Collective:
    """Write a message to a tensor. A shorter one fills its beginning."""

    def phases() -> Phases:
        received = yield []
        (values,) = received.values()
        if len(values) < tensor.numel():
            values = torch.cat([values, to_host([tensor])[len(values) :]])
        write("recv", [tensor], values)

    name = "recvAnySource" if is_from_any else ""
    return Collective("recv", f"of {describe([tensor])}", tensor.dtype, phases(), outputs=[tensor], profiler_name=name)


# Between the caller's tensors and those that travel -------------------------------------------------------------------


def describe(tensors: Sequence[Tensor]) -> str:
    """Name the size and dtype of a call's tensors. Their shapes may differ between ranks, as under Gloo.

    >>> describe([torch.zeros(2, 3), torch.zeros(1000)])
    '1,006 float32 values'
    """
    return describe_size(sum([each.numel() for each in tensors]), _common_dtype(tensors))


def describe_size(count: int, dtype: torch.dtype) -> str:
    return f"{count:,} {dtype_name(dtype)} value{'s' * (count != 1)}"


def to_host(tensors: Sequence[Tensor]) -> Tensor:
    """Return a new flat host tensor with the values of these tensors. It waits for their device."""
    if any(each.layout is not torch.strided for each in tensors):
        raise unsupported("sparse tensors outside all_reduce", "convert them with to_dense()")
    parts = [flat(each) for each in tensors]
    if len(parts) > 1:
        return torch.cat(parts).cpu()
    # Without the format, a copy of fewer than two elements would keep a stride that no other dtype can view.
    return parts[0].to("cpu", copy=True, memory_format=torch.contiguous_format)


def write(name: str, outputs: Sequence[Tensor], values: Tensor) -> None:
    """Copy flat values to the caller's tensors. Like PyTorch's backends, it leaves their version counters alone."""
    sizes = [each.numel() for each in outputs]
    if sum(sizes) != len(values):
        raise CollectiveError(
            f"torch.distributed.{name} got tensors of {sum(sizes)} and {len(values)} values", SIZE_FIX
        )
    for output, part in zip(outputs, values.split(sizes), strict=True):
        with torch.inference_mode() if output.is_inference() else torch.no_grad():
            output.data.copy_(part.view(output.shape))


def unsupported(feature: str, fix: str) -> CollectiveError:
    """Return the error for something that this backend lacks."""
    return CollectiveError(f"paceline's process group does not support {feature}", fix)


def _write_each(name: str, outputs: Sequence[Sequence[Tensor]], received: Received) -> None:
    for rank, own in enumerate(outputs):
        if rank in received:
            write(name, own, received[rank])
        else:
            write(name, own, torch.zeros(sum([each.numel() for each in own]), device="cpu"))


def _common_dtype(tensors: Sequence[Tensor]) -> torch.dtype:
    dtypes = list(dict.fromkeys(each.dtype for each in tensors))
    if len(dtypes) > 1:
        what = f"one call of torch.distributed got both {dtype_name(dtypes[0])} and {dtype_name(dtypes[1])} tensors"
        raise CollectiveError(what, "convert them to one dtype")
    return dtypes[0]


def _only_to(root: int, values: Tensor, size: int) -> list[Tensor]:
    return [values if rank == root else _nothing(values.dtype) for rank in range(size)]


def _nothing(dtype: torch.dtype) -> Tensor:
    return torch.empty(0, dtype=dtype, device="cpu")


def _viewed(raw: Tensor, dtype: torch.dtype) -> Tensor:
    return raw.view(dtype) if len(raw) else _nothing(dtype)
