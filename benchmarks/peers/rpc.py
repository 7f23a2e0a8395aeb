"""`torch.distributed.rpc`: a worker process and a server process over the loopback interface."""

import contextlib
import os
import time
import warnings
from multiprocessing.connection import Connection

import torch

from benchmarks import harness
from benchmarks.harness import Pair
from benchmarks.peers.base import LR, Peer

WORKER, SERVER = 0, 1

_held: dict[tuple[int, ...], torch.Tensor] = {}


class Rpc(Peer):
    """Both processes are helpers. The transport is what rpc itself picks between processes of one machine; with
    `tcp=True`, TCP only."""

    def __init__(self, tcp: bool = False, limit_s: float = 120.0) -> None:
        self._pair = Pair(_process, harness.free_port(), tcp, limit_s, count=2, limit_s=limit_s).start()

    def push_pull(self, numel: int) -> float:
        """Seconds of one call: a gradient of `numel` goes to the server, which steps and returns its parameters."""
        return float(self._pair.ask(WORKER, "push_pull", numel))

    def close(self) -> None:
        self._pair.stop(False)
        self._pair.limit_s = 10.0
        with contextlib.suppress(OSError, RuntimeError):  # one that is gone cannot say goodbye
            self._pair.ask_all("leave")
        self._pair.close()


def _process(pipe: Connection, index: int, port: int, tcp: bool, limit_s: float) -> None:
    os.environ["TP_SOCKET_IFNAME"] = "lo"
    from torch.distributed import rpc

    warnings.filterwarnings("ignore", message="You are using a Backend")  # rpc's own use of gloo
    options = rpc.TensorPipeRpcBackendOptions(
        init_method=f"tcp://127.0.0.1:{port}",
        rpc_timeout=limit_s,
        _transports=["uv"] if tcp else None,
        _channels=["basic"] if tcp else None,
    )
    rpc.init_rpc(("worker", "server")[index], rank=index, world_size=2, rpc_backend_options=options)
    gradients: dict[tuple[int, ...], torch.Tensor] = {}

    def ready(shape: tuple[int, ...]) -> torch.Tensor:
        """Allocate the server's tensor and the gradient before timing starts."""
        rpc.rpc_sync("server", hold, args=(shape,))
        if shape not in gradients:
            gradients[shape] = torch.full(shape, 1e-3)
        return gradients[shape]

    def push_pull(numel: int) -> float:
        sent = ready((numel,))
        began_s = time.perf_counter()
        back = rpc.rpc_sync("server", step, args=(sent,))
        took = time.perf_counter() - began_s
        assert back.numel() == numel
        return took

    harness.answer(pipe, push_pull=push_pull, leave=lambda: rpc.shutdown(graceful=True))


def hold(shape: tuple[int, ...]) -> None:
    """On the server: make a tensor of this shape, unless there is one."""
    if shape not in _held:
        _held[shape] = torch.ones(shape)


def step(gradient: torch.Tensor) -> torch.Tensor:
    """On the server: one SGD step in place, without a temporary; the parameters go back."""
    return _held[tuple(gradient.shape)].sub_(gradient, alpha=LR)
