"""Time to a target loss for two machines on a slow link, compared with DDP."""

from __future__ import annotations

import itertools
import os
import tempfile
from collections.abc import Iterator, Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import mean
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, Subset

import paceline
from benchmarks.harness import Pair, answer, flags, row
from benchmarks.models import SEQUENCE, build, gpt
from benchmarks.ours import timed
from examples.bytes_lm import data, loss_of
from paceline.artifacts.report.loss_curves import curve
from paceline.comm.emulation import namespaces

RATE, SLOWER = "100mbit", "25mbit"
BATCH, WARMUP = 4, 50
EVALUATIONS = 25
MORE = 1.25
"""paceline may take this multiple of the steps, because local steps learn less than synchronous ones."""
STORE_PORT = 7001

FAR: dict[str, Any] = {"servers": "colocated", "every": "auto", "codec": "int4", "codec_down": "int4"}
"""The settings at 100 Mbit/s."""

FARTHER: dict[str, Any] = FAR | {"every": 32, "parts": 4, "delay": 7}
"""The settings at 25 Mbit/s, where an exchange must overlap with computing."""

HOOKS = ("plain", "fp16", "PowerSGD")


def learn(worker: Any) -> None:
    """Train a GPT of 10 M parameters on source code, and log the held-out loss during the second half."""
    steps, evaluations = worker.args["steps"], worker.args["evaluations"]
    examples, held_out = data(0.4 + steps * worker.world * BATCH * SEQUENCE * 1.2e-6, SEQUENCE)
    model = gpt()
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3, betas=(0.9, 0.95))
    some = Subset(examples, range(steps * worker.world * BATCH))
    loader: Any = DataLoader(some, batch_size=BATCH, shuffle=True)
    model, optimizer, loader = worker.prepare(model, optimizer, loader)
    for _ in worker.epochs(1):
        for step, (bytes_BT, next_BT) in enumerate(loader):
            optimizer.param_groups[0]["lr"] = 1e-3 * min(1.0, (step + 1) / WARMUP) * (1 - 0.9 * step / steps)
            loss = loss_of(model, bytes_BT, next_BT)
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            worker.log(loss=loss)
            if evaluations and worker.rank == 0 and 2 * step > steps and step % (steps // evaluations) == 0:
                evaluate(worker, model, held_out)
    if evaluations and worker.rank == 0:
        evaluate(worker, model, held_out)


def evaluate(worker: Any, model: Any, held_out: Any) -> None:
    """Log the loss of the first held-out sequences."""
    with worker.evaluate():
        worker.log(held_out=loss_of(model, *held_out[:64]))


def train_and_measure(
    steps: int, seed: int, evaluations: int = EVALUATIONS, **settings: Any
) -> tuple[list[tuple[float, float]], float]:
    """Return the held-out loss by seconds of training, and the share of the time that the workers computed."""
    with tempfile.TemporaryDirectory() as runs:
        args = {"steps": steps, "evaluations": evaluations}
        run = paceline.launch(learn, workers=2, threads=1, seed=seed, args=args, runs=runs, progress=False, **settings)
        computed = mean(row["shares"]["computing"] for row in run.metrics["workers"])
        return curve(Path(run.folder)).metrics.get("held_out", []), computed


def ddp(pipe: Connection, _index: int, rank: int) -> None:
    """A rank of DDP on Gloo, on a host of its own."""
    os.environ["GLOO_SOCKET_IFNAME"] = "eth0"
    store = f"tcp://{namespaces.address(0)}:{STORE_PORT}"
    dist.init_process_group("gloo", init_method=store, rank=rank, world_size=2)
    steps = {}
    for hook in HOOKS:
        plain, optimizer, loss = build(rank, 2)
        one = {"bucket_cap_mb": 1000} if hook == "PowerSGD" else {}  # Gloo may reorder several buckets
        model = DistributedDataParallel(plain, **one)
        _hook(model, hook)
        steps[hook] = model, optimizer, loss

    def step(hook: str) -> None:
        model, optimizer, loss = steps[hook]
        loss(model).backward()
        optimizer.step()
        optimizer.zero_grad()

    answer(pipe, steps=lambda hook, count: timed(lambda: [step(hook) for _ in range(count)]) / count)


def _hook(model: DistributedDataParallel, hook: str) -> None:
    from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
    from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook as power

    if hook == "fp16":
        model.register_comm_hook(None, default_hooks.fp16_compress_hook)
    elif hook == "PowerSGD":
        state = power.PowerSGDState(None, matrix_approximation_rank=2, start_powerSGD_iter=3)
        model.register_comm_hook(state, power.powerSGD_hook)


def ddp_steps(count: int) -> dict[str, list[float]]:
    """Return DDP's step times on the slow link, for each communication hook."""
    pairs: list[Pair] = []
    with namespaces.star(2, 1e8) as names:
        try:
            for rank, name in enumerate(names):
                with namespaces.inside(name):
                    pairs.append(Pair(ddp, rank))
            for pair in pairs:
                pair.start()
            seen: dict[str, list[float]] = {hook: [] for hook in HOOKS}
            for turn, hook in itertools.product(range(count + 1), HOOKS):
                for pair in pairs:
                    pair.post(0, "steps", hook, 3)
                taken = max(pair.receive() for pair in pairs)
                if turn:
                    seen[hook].append(taken)
            return seen
        finally:
            for pair in pairs:
                pair.close()


def far_apart(long: bool = False) -> Iterator[dict[str, Any]]:
    """Time to the loss of N synchronous steps on two workers at 100 Mbit/s, against DDP's extrapolated time."""
    if lacking := namespaces.why_unavailable():
        raise ImportError(lacking)
    steps, seeds = (2000, 3) if long else (200, 1)
    ddp_s = {hook: mean(seen) for hook, seen in ddp_steps(3).items()}
    near, far, goals = [], [], []
    for seed in range(seeds):
        goals.append(train_and_measure(steps, seed, via="allreduce")[0][-1][1])
        far.append(_seconds_to(train_and_measure(round(MORE * steps), seed, network=RATE, **FAR)[0], goals[-1]))
        near.append(_seconds_to(train_and_measure(round(MORE * steps), seed, **FAR)[0], goals[-1]))
    how = (
        f"seconds until the held-out loss is that of paceline's all-reduce after {steps} steps ({mean(goals):.3f}); "
        f"a GPT of 10 M parameters, {BATCH} x {SEQUENCE} bytes per worker and step; paceline has {flags(FAR)}; "
        f"DDP: {steps} × its step time"
    )
    for hook in HOOKS:
        yield _row(
            f"DDP on Gloo, {hook} (extrapolated) / paceline",
            [steps * ddp_s[hook]] * seeds,
            far,
            6.0 if hook == "plain" else 1.0,
            how,
        )
    yield _row("paceline / paceline on an unlimited link", far, near, 1.15, how, higher_is_better=False)
    yield row(
        f"far_apart: share of the time that workers compute at {SLOWER}",
        ([train_and_measure(steps, 0, 0, network=SLOWER, **FARTHER)[1]], [1.0]),
        0.9,
        unit="of the time",
        cases=("computing", "all"),
        how=f"the same model; {flags(FARTHER)}",
        higher_is_better=True,
    )


def _seconds_to(found: Sequence[tuple[float, float]], goal: float) -> float:
    """Return the seconds until the loss reaches `goal`, or infinity."""
    return next((seconds for seconds, loss in found if loss <= goal), float("inf"))


def _row(
    what: str, top: Sequence[float], bottom: Sequence[float], target: float, how: str, higher_is_better: bool = True
) -> dict[str, Any]:
    cases = what.split(" / ")
    return row(
        f"far_apart: time to a loss at {RATE}, {what}",
        (top, bottom),
        target,
        cases=(cases[0], cases[1]),
        how=how,
        higher_is_better=higher_is_better,
    )
