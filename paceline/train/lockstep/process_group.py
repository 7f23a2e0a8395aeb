"""Make the default group of `torch.distributed` cover the data ranks, which is what training libraries expect.

A backend over paceline's own links provides the group, so it needs no further port. If the process already has another
default group, such as the ranks of a pipeline, the public functions of `torch.distributed` are redirected instead.
"""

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
from paceline.model.tensor_bytes import as_bytes, from_bytes
from paceline.train.collectives.collectives import Collective
from paceline.train.collectives.process_group import BACKEND, CollectiveGroup, Options, for_one_device
from paceline.train.lockstep.objects import decode, encode
from paceline.train.lockstep.peers import Peers, of_source
from paceline.utils.log import notice
from paceline.utils.torch_private import PICKLE_FUNCTION, UNPICKLE_FUNCTION, work_from_future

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


class PeerGroup(CollectiveGroup):
    """A process group whose collectives are all-gathers through the coordinator. They suit metrics, not gradients.

    They block, and go on without a worker that has left the run.
    """

    may_slice = False

    def __init__(self, peers: Peers) -> None:
        super().__init__(peers.rank, peers.world)
        self._peers = peers

    def start(self, collective: Collective, result: Sequence[Tensor], options: Options) -> Any:
        with contextlib.suppress(StopIteration):
            parts = next(collective.phases)
            while True:
                # This group has no `hosts`, so each phase has a tensor for every rank.
                received = self._exchange(collective.name, [each for each in parts if each is not None])
                self._check_departures(collective, received)
                parts = collective.phases.send(received)
        return _done(list(result))

    @for_one_device
    def reduce(self, tensor: Tensor, options: Options) -> Any:
        """Give all ranks the result, which costs nothing here."""
        return self.allreduce(tensor, options.op)

    def _exchange(self, name: str, parts: Sequence[Tensor]) -> dict[int, Tensor]:
        if self.size() == 1:
            return {0: parts[0]}
        is_same_for_all = all(each is parts[0] for each in parts)
        found = self._peers.gather_state(f"torch.distributed.{name}", list(parts[:1] if is_same_for_all else parts))
        return {rank: each[self.rank() if len(each) > 1 else 0] for rank, each in sorted(found.items())}

    def _check_departures(self, collective: Collective, received: dict[int, Tensor]) -> None:
        if collective.source is not None:
            of_source(f"a {collective.name}", received, collective.source)
        elif len(received) < self.size() and collective.name in ("all_gather", "gather", "all_to_all"):
            notice(f"a worker has left the run, so torch.distributed.{collective.name} returns zeros in its place")


def _done(result: Any) -> Any:
    future: Any = torch.futures.Future()
    future.set_result(result)
    return work_from_future(future)


def provide_process_group(peers: Peers) -> None:
    """Let `torch.distributed` reach all data ranks until the worker leaves. A fitting group of the script's stays.

    Raises:
        JobError: The default group is another one, and the job forbids patches.
    """
    job = peers.worker.job
    cleanup = peers.loop.cleanup
    exists = dist.is_initialized()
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
    pickle = getattr(distributed_c10d, PICKLE_FUNCTION)
    unpickle = getattr(distributed_c10d, UNPICKLE_FUNCTION)

    # Newer versions of PyTorch also pass `weights_only`. Our format runs no code in any case.
    def to_tensor(value: Any, device: Any, used: Any, *args: Any, **kwargs: Any) -> Any:
        if (used or dist.group.WORLD) is not group:
            return pickle(value, device, used, *args, **kwargs)
        data = encode("an object", value)
        return from_bytes(data, torch.uint8, [len(data)]).to(device, copy=True), torch.tensor(
            [len(data)], device=device
        )

    def to_object(tensor: Tensor, size: Any, used: Any, *args: Any, **kwargs: Any) -> Any:
        if (used or dist.group.WORLD) is not group:
            return unpickle(tensor, size, used, *args, **kwargs)
        return decode(bytes(as_bytes(tensor.cpu()[: int(size)])), lambda: group._peers.worker.device)  # noqa: SLF001

    return _replaced(distributed_c10d, {PICKLE_FUNCTION: to_tensor, UNPICKLE_FUNCTION: to_object})


@contextlib.contextmanager
def _replaced(module: Any, functions: dict[str, Any]) -> Iterator[None]:
    originals = {name: getattr(module, name) for name in functions}
    vars(module).update(functions)
    yield
    vars(module).update(originals)
