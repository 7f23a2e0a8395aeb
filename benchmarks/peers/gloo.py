"""Synchronous data parallelism in one process group: `DistributedDataParallel` over gloo on the loopback interface."""

import importlib
import os
import time
from collections.abc import Callable
from datetime import timedelta
from multiprocessing.connection import Connection

import torch
from torch import nn

from benchmarks import harness
from benchmarks.harness import Pair
from benchmarks.peers.base import Peer

MODES = ("ddp", "alone")
WARM_UP = 3  # DDP lays out its buckets anew after the first step


class GlooDDP(Peer):
    """`world` ranks, each a helper with `threads` torch threads.

    `build` names a `module:function` that every rank calls as `function(rank, world)`; it returns `(model, optimizer,
    batch)`, and `batch(model)` draws the rank's next batch and returns the loss of the model that it is given.
    """

    def __init__(
        self,
        world: int,
        build: str,
        threads: int = 1,
        limit_s: float = 120.0,
    ) -> None:
        call = (world, harness.free_port(), build, limit_s)
        self._pair = Pair(_rank, *call, count=world, threads=threads, limit_s=limit_s).start()

    def steps(self, n: int, mode: str = "ddp") -> float:
        """Seconds of `n` steps (forward, backward, optimizer, zero_grad) between barriers, as rank 0 sees them. With
        `mode="alone"` every rank trains its own plain model at the same time, and sends nothing."""
        return float(self._pair.ask_all("steps", n, _checked(mode))[0])


def _checked(mode: str) -> str:
    if mode not in MODES:
        raise ValueError(f"mode is one of {MODES}, not {mode!r}")
    return mode


Built = tuple[nn.Module, torch.optim.Optimizer, Callable[[nn.Module], torch.Tensor]]


def _rank(pipe: Connection, index: int, world: int, port: int, build: str, limit_s: float) -> None:
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    import torch.distributed as dist
    from torch.nn.parallel import DistributedDataParallel

    dist.init_process_group(
        "gloo",
        init_method=f"tcp://127.0.0.1:{port}",
        rank=index,
        world_size=world,
        timeout=timedelta(seconds=limit_s),
    )
    made: dict[str, Built] = {}

    def steps(n: int, mode: str) -> float:
        if fresh := mode not in made:
            module, _, function = build.partition(":")
            model, optimizer, batch = getattr(importlib.import_module(module), function)(index, world)
            if mode == "ddp":
                model = DistributedDataParallel(model, gradient_as_bucket_view=True)
            made[mode] = model, optimizer, batch
        model, optimizer, batch = made[mode]

        def train(steps: int) -> None:
            for _ in range(steps):
                batch(model).backward()
                optimizer.step()
                optimizer.zero_grad()

        if fresh:
            train(WARM_UP)
        dist.barrier()
        began_s = time.perf_counter()
        train(n)
        dist.barrier()
        return time.perf_counter() - began_s

    try:
        harness.answer(pipe, steps=steps)
    finally:
        dist.destroy_process_group()
