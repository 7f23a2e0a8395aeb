"""Synchronous data parallelism in one process group: `DistributedDataParallel` over gloo on the loopback interface."""

from __future__ import annotations

import importlib
import os
import time
from collections.abc import Callable
from datetime import timedelta
from multiprocessing.connection import Connection
from typing import Any

import torch
from torch import nn

from benchmarks import harness
from benchmarks.harness import Pair
from benchmarks.peers.base import LR, Peer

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
        build: str | None = None,
        threads: int = 1,
        limit_s: float = 120.0,
    ) -> None:
        self._built = build is not None
        call = (world, harness.free_port(), build, limit_s)
        self._pair = Pair(_rank, *call, count=world, threads=threads, limit_s=limit_s).start()

    def steps(self, n: int, mode: str = "ddp") -> float:
        """Seconds of `n` steps (forward, backward, optimizer, zero_grad) between barriers, as rank 0 sees them. With
        `mode="alone"` every rank trains its own plain model at the same time, and sends nothing."""
        if not self._built:
            raise ValueError("steps() needs a build='module:function'")
        return float(self._pair.ask_all("steps", n, _checked(mode))[0])

    def grad_only(self, numel: int, n: int = 1, mode: str = "ddp") -> float:
        """Seconds of `n` steps of one flat parameter with a trivial loss: an allreduce and SGD with momentum."""
        return float(self._pair.ask_all("grad_only", numel, n, _checked(mode))[0])


def _checked(mode: str) -> str:
    if mode not in MODES:
        raise ValueError(f"mode is one of {MODES}, not {mode!r}")
    return mode


class Flat(nn.Module):
    """One flat parameter, whose gradient is a constant."""

    def __init__(self, numel: int) -> None:
        super().__init__()
        self.flat = nn.Parameter(torch.zeros(numel))
        self.constant = torch.full((numel,), 1e-3)  # no buffer: DDP would broadcast it in every step

    def forward(self) -> torch.Tensor:
        return (self.flat * self.constant).sum()


Built = tuple[nn.Module, torch.optim.Optimizer, Callable[[nn.Module], torch.Tensor]]


def _rank(pipe: Connection, index: int, world: int, port: int, build: str | None, limit_s: float) -> None:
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
    made: dict[Any, Built] = {}

    def timed(key: Any, mode: str, make: Callable[[], Built], n: int) -> float:
        if fresh := key not in made:
            model, optimizer, batch = make()
            if mode == "ddp":
                model = DistributedDataParallel(model, gradient_as_bucket_view=True)
            made[key] = model, optimizer, batch
        model, optimizer, batch = made[key]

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

    def built() -> Built:
        module, _, function = (build or "").partition(":")
        return getattr(importlib.import_module(module), function)(index, world)

    def flat(numel: int) -> Built:
        model = Flat(numel)
        return model, torch.optim.SGD(model.parameters(), lr=LR, momentum=0.9, fused=True), lambda model: model()

    def steps(n: int, mode: str) -> float:
        return timed(mode, mode, built, n)

    def grad_only(numel: int, n: int, mode: str) -> float:
        return timed((numel, mode), mode, lambda: flat(numel), n)

    try:
        harness.answer(pipe, steps=steps, grad_only=grad_only)
    finally:
        dist.destroy_process_group()
