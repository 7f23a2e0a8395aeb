"""The test device's collectives: Gloo on the device's memory. Like NCCL, they refuse CPU tensors."""

import functools
import threading
import warnings
from typing import Any, Literal

import torch
import torch.distributed as dist
from torch import Tensor

from tests.devices.fake_memory import is_on_device, map_nested, seen_by_cpu
from tests.devices.fake_streams import Stream, books, current_stream, seconds_left

COLLECTIVES = (
    "allreduce_ allreduce_coalesced_ broadcast_ reduce_ gather_ scatter_ allgather_ _allgather_base_ "
    "allgather_into_tensor_coalesced_ reduce_scatter_ _reduce_scatter_base_ reduce_scatter_tensor_coalesced_ "
    "alltoall_base_"
)

fault: Literal["", "refuse", "hang"] = ""
"""How this process's `Communicator` fails to connect, if it does."""


def _on_host(tensor: Tensor) -> Tensor:
    if not is_on_device(tensor) or not tensor.is_contiguous():
        raise ValueError(f"collectives need contiguous tensors on the device, and got one on {tensor.device}")
    return seen_by_cpu(tensor)


class Communicator:
    """Replaces `ProcessGroupNCCL`. It connects in its first operation, and works on a stream of its own."""

    Options = dict

    def __init__(self, store: dist.Store, rank: int, size: int, _options: Any) -> None:
        self._arguments = store, rank, size
        self._gloo: Any = None
        self._stream = Stream()

    def allreduce(self, tensors: list[Tensor], options: Any = None) -> Work:
        return self._start("allreduce", tensors[0], options or dist.AllreduceOptions())

    def broadcast(self, tensors: list[Tensor], options: Any) -> Work:
        return self._start("broadcast", tensors[0], options)

    def alltoall_base(self, received: Tensor, sent: Tensor, *arguments: Any) -> Work:
        self._enqueue([sent], received)
        work = self._gloo.alltoall_base(_on_host(received), _on_host(sent), *arguments)
        return Work(work, dict(self._stream.seen))

    def _start(self, name: str, tensor: Tensor, options: Any) -> Work:
        self._enqueue([], tensor)
        return Work(getattr(self._gloo, name)([_on_host(tensor)], options), dict(self._stream.seen))

    def _enqueue(self, read: list[Tensor], written: Tensor) -> None:
        if self._gloo is None:
            self._connect()
        self._stream.wait_stream(current_stream())
        with self._stream:
            books.do(read, [written])

    def _connect(self) -> None:
        if fault == "hang":
            threading.Event().wait(300)
        if fault:
            raise dist.DistBackendError("the test device's collectives cannot connect")
        options = dist.ProcessGroupGloo._Options()  # type: ignore[attr-defined]
        options._devices = [dist.ProcessGroupGloo.create_device(hostname="127.0.0.1")]
        self._gloo = dist.ProcessGroupGloo(*self._arguments, options)

    def shutdown(self) -> None:
        """Gloo closes its connections when it is collected."""

    abort = shutdown


class Work:
    """An operation of a `Communicator`. `wait` blocks the host, as in NCCL's blocking mode."""

    def __init__(self, work: Any, seen: dict[int, int]) -> None:
        self._work, self._seen = work, seen

    def is_completed(self) -> bool:
        return bool(self._work.is_completed()) and not seconds_left(self._seen)

    def wait(self) -> None:
        self._work.wait()
        books.wait(self._seen)


def _run(op: Any, is_collective: bool, *args: Any, **kwargs: Any) -> Any:
    """Run an operation of a default process group on the current stream."""
    originals: dict[int, tuple[Tensor, Tensor]] = {}

    def lower(thing: Any) -> Any:
        if not isinstance(thing, Tensor):
            return thing
        alias = _on_host(thing)
        originals[id(alias)] = thing, alias
        return alias

    lowered = map_nested(lower, args)
    books.do([tensor for tensor, _ in originals.values()], [])
    result = op(*lowered, **kwargs)
    work = result[-1] if isinstance(result, tuple) else result
    if is_collective and work is not None:
        dist.Work.unbox(work).wait()
    return map_nested(lambda thing: originals.get(id(thing), (thing,))[0], result)


def register() -> torch.library.Library:
    """Give the device a backend in `torch.distributed`, which lasts as long as the returned library."""
    dist.ProcessGroupNCCL = Communicator  # type: ignore[misc, assignment]
    dist.Backend.default_device_backend_map["fake"] = "gloo"
    dist.Backend.backend_capability["gloo"].append("fake")
    library = torch.library.Library("c10d", "IMPL")
    for name in (*COLLECTIVES.split(), "send", "recv_"):
        kernel = functools.partial(_run, getattr(torch.ops.c10d, name).default, name in COLLECTIVES.split())
        with warnings.catch_warnings(action="ignore"):
            library.impl(name, kernel, "PrivateUse1", allow_override=True)
    return library
