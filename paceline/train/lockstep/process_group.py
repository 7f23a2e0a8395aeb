"""Make the default group of `torch.distributed` cover the data ranks, which is what training libraries expect.

A backend over paceline's own links provides the group, so it needs no further port. If the process already has another
default group, such as the ranks of a pipeline, the public functions of `torch.distributed` are redirected instead.
"""

# mypy: disable-error-code="override"
# PyTorch's stubs list overloads that only its C++ class has.

from __future__ import annotations

import contextlib
import functools
import inspect
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import distributed_c10d

from paceline.errors import JobError, ScriptError
from paceline.log import notice
from paceline.model.tensor_bytes import as_bytes, from_bytes
from paceline.train.lockstep.objects import decode, encode
from paceline.train.lockstep.peers import Peers, of_source

BACKEND = "paceline"

REDIRECTED = (
    "all_gather", "all_gather_into_tensor", "all_gather_single", "all_gather_object", "all_reduce", "all_to_all",
    "barrier", "broadcast", "broadcast_object_list", "gather", "gather_object", "reduce", "reduce_scatter",
    "get_backend", "get_rank", "get_world_size",
)  # fmt: skip

REDUCTIONS: dict[str, Callable[[Tensor], Tensor]] = {
    "sum": lambda values: values.sum(0),
    "mean": lambda values: values.sum(0) / len(values),
    "avg": lambda values: values.sum(0) / len(values),
    "product": lambda values: values.prod(0),
    "max": lambda values: values.amax(0),
    "min": lambda values: values.amin(0),
}


def reduce(tensors: Sequence[Tensor], operation: Any) -> Tensor:
    """Combine tensors by an operation's name or `ReduceOp`. Raises ScriptError for an unknown one."""
    operation = getattr(operation, "op", operation)
    if (name := str(getattr(operation, "name", operation)).lower()) not in REDUCTIONS:
        raise ScriptError(f"the reduction {operation!r} is not supported", f"use one of {', '.join(REDUCTIONS)}")
    return REDUCTIONS[name](torch.stack(list(tensors)))


class PeerGroup(dist.ProcessGroup):
    """A process group whose collectives are all-gathers through the coordinator. They suit metrics, not gradients."""

    def __init__(self, peers: Peers) -> None:
        super().__init__(peers.rank, peers.world)  # type: ignore[call-arg]
        self._peers = peers

    def getBackendName(self) -> str:
        return BACKEND

    def _gather(self, name: str, tensors: Sequence[Tensor]) -> dict[int, list[Tensor]]:
        if self._peers.world == 1:
            return {0: [tensor.detach().clone() for tensor in tensors]}
        return self._peers.gather_state(f"torch.distributed.{name}", list(tensors))

    def _fill(self, name: str, outputs: Sequence[Tensor], found: dict[int, list[Tensor]], index: int = 0) -> Any:
        """Copy a tensor of each rank to `outputs`. A worker that has left gives zeros."""
        if len(found) < self._peers.world:
            notice(f"a worker has left the run, so torch.distributed.{name} returns zeros in its place")
        for rank, output in enumerate(outputs):
            _copy(name, output, found[rank][index] if rank in found else torch.zeros_like(output))
        return _done(list(outputs))

    def _reduce(self, name: str, output: Tensor, values: list[Tensor], options: Any) -> Any:
        for value in values:
            _check_size(name, output, value)
        _copy(name, output, reduce([value.to(output.device) for value in values], getattr(options, "reduceOp", "sum")))
        return _done([output])

    def allgather(self, outputs: Any, inputs: Any, options: Any = None) -> Any:
        return self._fill("all_gather", outputs[0], self._gather("all_gather", inputs))

    def all_gather_single(self, output: Tensor, tensor: Tensor, options: Any = None) -> Any:
        return self.allgather([output.view(self._peers.world, -1).unbind()], [tensor])

    def gather(self, outputs: Any, inputs: Any, options: Any = None) -> Any:
        return self._fill("gather", outputs[0] if outputs else (), self._gather("gather", inputs))

    def alltoall(self, outputs: Any, inputs: Any, options: Any = None) -> Any:
        return self._fill("all_to_all", outputs, self._gather("all_to_all", inputs), self._peers.rank)

    def allreduce(self, tensors: Any, options: Any = None) -> Any:
        values = [each[0] for each in self._gather("all_reduce", tensors).values()]
        return self._reduce("all_reduce", tensors[0], values, options)

    reduce = allreduce  # type: ignore[assignment]

    def reduce_scatter(self, outputs: Any, inputs: Any, options: Any = None) -> Any:
        values = [each[self._peers.rank] for each in self._gather("reduce_scatter", inputs[0]).values()]
        return self._reduce("reduce_scatter", outputs[0], values, options)

    def broadcast(self, tensors: Any, options: Any = None) -> Any:
        found = self._gather("broadcast", tensors if self._peers.rank == options.rootRank else ())
        _copy("broadcast", tensors[0], of_source("a broadcast", found, options.rootRank)[0])
        return _done(tensors)

    def barrier(self, opts: Any = None) -> Any:
        self._gather("barrier", ())
        return _done([])


def _check_size(name: str, output: Tensor, value: Tensor) -> None:
    if output.numel() != value.numel():
        what = f"torch.distributed.{name} got tensors of shapes {tuple(output.shape)} and {tuple(value.shape)}"
        raise ScriptError(what, "pad them to one shape; if only the last batches differ, set drop_last")


def _copy(name: str, output: Tensor, value: Tensor) -> None:
    _check_size(name, output, value)
    output.detach().copy_(value.reshape(output.shape))


def _done(result: Any) -> Any:
    future: Any = torch.futures.Future()
    future.set_result(result)
    return torch._C._distributed_c10d._create_work_from_future(future)  # type: ignore[attr-defined]


def provide_process_group(peers: Peers) -> None:
    """Let `torch.distributed` reach all data ranks until the worker leaves. A fitting group of the script's stays.

    Raises:
        JobError: The default group is another one, and the job forbids patches.
    """
    job, cleanup, exists = peers.worker.job, peers.loop.cleanup, dist.is_initialized()
    is_split_otherwise = job.parallel.ranks > 1 and (job.workers > 1 or job.parallel.ranks > job.parallel.fsdp)
    fits = exists and not is_split_otherwise and (dist.get_rank(), dist.get_world_size()) == (peers.rank, peers.world)
    if all(peers.gather("the process group", fits).values()) or (peers.world == 1 and not exists):
        return
    group = PeerGroup(peers)
    if not exists:
        cleanup.enter_context(_as_default(group))
    elif job.patch_torch:
        cleanup.enter_context(_redirected_to(group))
    elif peers.world > 1:
        what = "with patch_torch = false, a library's collectives would use a process group that is not the workers'"
        raise JobError(what, "leave patch_torch out")
    else:
        notice("patch_torch = false, so torchmetrics and torch.distributed count each rank of this worker separately")
    cleanup.enter_context(_without_pickle(group))


@contextlib.contextmanager
def _as_default(group: PeerGroup) -> Iterator[None]:
    def create(store: Any, rank: int, size: int, timeout: Any) -> PeerGroup:
        if dist.is_initialized():
            raise ScriptError("paceline's process group has no subgroups", "use the default group")
        return group

    devices = ["cpu", *([accelerator.type] if (accelerator := torch.accelerator.current_accelerator()) else [])]
    dist.Backend.register_backend(BACKEND, create, devices=devices)
    hook = sys.excepthook
    dist.init_process_group(BACKEND, store=dist.HashStore(), rank=group.rank(), world_size=group.size())
    sys.excepthook = hook  # PyTorch's hook would put the rank before each line of a traceback.
    yield
    if dist.group.WORLD is group:
        dist.destroy_process_group()


@contextlib.contextmanager
def _redirected_to(group: PeerGroup) -> Iterator[None]:
    """Replace the default group in calls through `torch.distributed`. paceline and FSDP always name their groups."""
    constants = {"get_backend": BACKEND, "get_rank": group.rank(), "get_world_size": group.size()}

    def redirect(name: str, function: Any) -> Any:
        signature = inspect.signature(function)

        @functools.wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            given = signature.bind(*args, **kwargs).arguments
            if given.get("group") not in (None, dist.group.WORLD, group):
                return function(*args, **kwargs)
            if name in constants:
                return constants[name]
            for key in {"src", "dst"} & given.keys():  # PyTorch would look these up among the ranks of its own group.
                if (rank := given.pop(key)) is not None:
                    given[f"group_{key}"] = rank
            given |= {"group": group} | {key: 0 for key in _roots(signature) if given.get(key) is None}
            return function(**given)

        return call

    with _replaced(dist, {name: redirect(name, getattr(dist, name)) for name in REDIRECTED if hasattr(dist, name)}):
        yield


def _roots(signature: inspect.Signature) -> set[str]:
    return {"group_src", "group_dst"} & signature.parameters.keys()


def _without_pickle(group: PeerGroup) -> contextlib.AbstractContextManager[None]:
    """Let the group's object collectives use `objects.py`."""
    pickle, unpickle = distributed_c10d._object_to_tensor, distributed_c10d._tensor_to_object

    def to_tensor(value: Any, device: Any, used: Any) -> Any:
        if (used or dist.group.WORLD) is not group:
            return pickle(value, device, used)
        data = encode("an object", value)
        return from_bytes(data, torch.uint8, [len(data)]).to(device, copy=True), torch.tensor(
            [len(data)], device=device
        )

    def to_object(tensor: Tensor, size: Any, used: Any) -> Any:
        if (used or dist.group.WORLD) is not group:
            return unpickle(tensor, size, used)
        return decode(bytes(as_bytes(tensor.cpu()[: int(size)])), lambda: group._peers.worker.device)

    return _replaced(distributed_c10d, {"_object_to_tensor": to_tensor, "_tensor_to_object": to_object})


@contextlib.contextmanager
def _replaced(module: Any, functions: dict[str, Any]) -> Iterator[None]:
    originals = {name: getattr(module, name) for name in functions}
    vars(module).update(functions)
    yield
    vars(module).update(originals)
