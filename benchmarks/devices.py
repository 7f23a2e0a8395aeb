"""Training on GPUs, compared with DDP and with one plain process."""

import contextlib
import functools
import os
from collections.abc import Callable, Iterator
from datetime import timedelta
from multiprocessing.connection import Connection
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import nn

from benchmarks import harness
from benchmarks.harness import Pair, Unavailable, row
from benchmarks.ours import Ours, answer, timed
from examples.bytes_lm import GPT, VOCABULARY
from paceline.model.device_identity import device_name
from paceline.train.device import select_device

BATCH, COMPARED_STEPS, WARM_UP_STEPS = 8, 3, 8
SIZES = {
    "10 M": {"context": 256, "width": 384, "layers": 6, "heads": 6},
    "100 M": {"context": 256, "width": 768, "layers": 14, "heads": 12},
}
TEST_SIZES = {"8 k": {"context": 8, "width": 16, "layers": 1, "heads": 2}}
"""For the test device, whose speed means nothing."""

PLAIN, DDP, DEFAULT, SERVERS = "one process", "DDP", "paceline", "paceline with servers"

Ask = Callable[..., list[Any]]
"""Sends a request to every process of a run, and returns their answers."""


def accelerator() -> torch.device:
    """Return the first accelerator. Raises Unavailable if there is none."""
    if (device := select_device(0)).type == "cpu":
        raise Unavailable(
            f"PyTorch {torch.__version__} finds no CUDA or MPS device on this host. Check the driver, "
            "CUDA_VISIBLE_DEVICES and PACELINE_DEVICE, and that this build of PyTorch supports your GPU"
        )
    return device


def _handlers(
    shape: dict[str, int], device: torch.device, rows: slice, world: int, prepare: Callable[..., Any]
) -> dict[str, Callable[..., Any]]:
    """Train a GPT on these rows of a fixed batch. `weights` returns a sample of what training has changed."""
    torch.manual_seed(0)
    bare = GPT(**shape).to(device)
    tokens = torch.randint(0, VOCABULARY, (BATCH * world, shape["context"] + 1))[rows].to(device)
    model, optimizer = prepare(bare, torch.optim.AdamW(bare.parameters(), lr=1e-4, eps=1e-6))

    def sample() -> np.ndarray:
        return torch.cat([each.detach().flatten()[::101] for each in bare.parameters()]).cpu().numpy()

    def steps(count: int) -> None:
        for _ in range(count):
            nn.functional.cross_entropy(model(tokens[:, :-1]).flatten(0, 1), tokens[:, 1:].flatten()).backward()
            nn.utils.clip_grad_norm_(bare.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
        torch.accelerator.synchronize(device)

    initial = sample()
    return {"steps": lambda count: timed(lambda: steps(count)) / count, "weights": lambda: sample() - initial}


def train(worker: Any) -> None:
    rows = slice(worker.rank, None, worker.world)
    answer(worker, **_handlers(worker.args["shape"], worker.device, rows, worker.world, worker.prepare))


def _plain(pipe: Connection, _: int, shape: dict[str, int], world: int) -> None:
    harness.answer(pipe, **_handlers(shape, select_device(0), slice(None), world, lambda *both: both))


def _ddp(pipe: Connection, rank: int, shape: dict[str, int], world: int, port: int) -> None:
    def prepare(model: nn.Module, optimizer: torch.optim.Optimizer) -> Any:
        return nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True), optimizer

    device = select_device(rank)
    os.environ.update(GLOO_SOCKET_IFNAME="lo", NCCL_SOCKET_IFNAME="lo")
    backend = dist.get_default_backend_for_device(device)
    dist.init_process_group(backend, f"tcp://127.0.0.1:{port}", timedelta(seconds=120), world, rank)
    harness.answer(pipe, **_handlers(shape, device, slice(rank, None, world), world, prepare))
    dist.destroy_process_group()


@contextlib.contextmanager
def _started(way: str, shape: dict[str, int], world: int) -> Iterator[Ask]:
    if way in (DEFAULT, SERVERS):
        with Ours(
            train, {"shape": shape}, workers=world, via="servers" if way == SERVERS else "auto", threads=0
        ) as run:
            yield run.ask
    else:
        ranks = functools.partial(Pair, _ddp, shape, world, harness.free_port(), count=world)
        with ranks() if way == DDP else Pair(_plain, shape, world) as helpers:
            yield helpers.ask_all


def _measure(way: str, shape: dict[str, int], world: int, steps: int) -> tuple[np.ndarray, list[float]]:
    """Return the change of the weights in the first steps, and then five measurements of the seconds of a step."""
    with _started(way, shape, world) as ask:
        ask("steps", COMPARED_STEPS)
        change = ask("weights")[0]
        ask("steps", WARM_UP_STEPS)
        return change, [max(ask("steps", steps)) for _ in range(5)]


def devices(long: bool = False) -> Iterator[dict[str, Any]]:
    """GPTs of 10 and 100 million parameters with AdamW and a worker on each GPU: the weights and the step time of
    paceline's default, of its servers and of DDP, against one plain process with the whole batch. Needs a GPU."""
    device, world = accelerator(), torch.accelerator.device_count()
    is_real = device.type != "fake"
    steps = (30 if long else 10) if is_real else 1
    ways = [DEFAULT, SERVERS] if device.type == "mps" else [DDP, DEFAULT, SERVERS]  # MPS has no collectives.
    for size, shape in (SIZES if is_real else TEST_SIZES).items():
        how = f"{BATCH} x {shape['context']} tokens on each of {world} x {device_name(device)}, one run after another"
        expected, plain_s = _measure(PLAIN, shape, world, steps)
        seconds = {PLAIN: plain_s}
        for way in ways:
            change, seconds[way] = _measure(way, shape, world, steps)
            sizes = [float(np.linalg.norm(change - expected))], [float(np.linalg.norm(expected))]
            name = f"devices: {size} parameters, {way}: error of {COMPARED_STEPS} updates against {PLAIN}"
            yield row(name, sizes, 0.01, "", cases=("error", "update"), how=how, higher_is_better=False)
            for other in (each for each in (PLAIN, DDP) if each in seconds and each != way):
                name = f"devices: {size} parameters, {way}: speed against {other}"
                target = 0.9 if is_real and (way, other) == (DEFAULT, DDP) else None
                yield row(
                    name, (seconds[other], seconds[way]), target, cases=(other, way), how=how, higher_is_better=True
                )
