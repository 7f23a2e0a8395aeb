"""Pipeline parallelism: throughput, activation memory, the bubble and balancing."""

import ctypes
import os
import re
import socket
import tempfile
import time
from collections.abc import Callable, Iterator
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.data import DataLoader

from benchmarks import harness
from benchmarks.harness import Pair, interleave, row
from benchmarks.ours import Ours, answer, timed
from examples.bytes_lm import Block

LAYERS, WIDTH, TOKENS, BATCH, MICRO_BATCHES = 8, 256, 128, 16, 8
BYTES, WORDS = 256, 8192
"""Two vocabulary sizes. With the larger one, the head is a quarter of the arithmetic."""
SLEEP_S = 0.04
M_MMAP_THRESHOLD = -3

SETUP = f"a GPT of {LAYERS} layers and width {WIDTH}, {BATCH} x {TOKENS} tokens in {MICRO_BATCHES} micro-batches"

Rows = Iterator[dict[str, Any]]


def run(long: bool = False) -> Rows:
    """Two stages against one process and PyTorch's 1F1B, activation memory, the bubble, and a slow stage."""
    yield from _throughput(21 if long else 7)
    yield from _activation_memory()
    yield from _sleeping_stages(7 if long else 3)


def _throughput(repetitions: int) -> Rows:
    for vocabulary in (BYTES, WORDS):
        with (
            tempfile.TemporaryDirectory() as folder,
            Pair(_baselines, folder, vocabulary, count=2) as theirs,
            _launch(_train, {"vocabulary": vocabulary}) as ours,
        ):
            cases = {
                "one process": lambda: theirs.ask(0, "step"),
                "GPipe": lambda: ours.seconds("step", "GPipe"),
                "1F1B": lambda: ours.seconds("step", "1F1B"),
                "PyTorch's 1F1B": lambda: max(theirs.ask_all("pipelined_step")),
            }
            interleave(cases, 1)
            seen = interleave(cases, repetitions)
        for baseline, case, target in (
            ("one process", "GPipe", 1.45),
            ("one process", "1F1B", 1.45),
            ("PyTorch's 1F1B", "1F1B", 0.95),
        ):
            yield row(
                f"pipeline: a step of {baseline} / paceline's {case} on two stages, vocabulary {vocabulary}",
                (seen[baseline], seen[case]),
                target,
                cases=(baseline, "paceline"),
                how=f"{SETUP}; every process has one thread and fused AdamW, and keeps freed memory; the sides take "
                "turns; PyTorch's stages are cut by parameter count",
                higher_is_better=True,
            )


def _activation_memory() -> Rows:
    with Pair(_unsplit_memory) as theirs:
        whole_mb = theirs.ask(0, "memory")
    for schedule, recompute, target in (("GPipe", False, 0.55), ("1F1B", False, 0.2), ("GPipe", True, 0.1)):
        with _launch(_train, {"vocabulary": BYTES}, {"cuts": [LAYERS // 2]}, recompute=recompute) as ours:
            peak_mb = max(ours.ask("memory", schedule))
        yield row(
            f"pipeline: activation memory, {schedule}{', recomputed' if recompute else ''} / one process",
            ([peak_mb], [whole_mb]),
            target,
            "MB",
            cases=("larger of two ranks", "one process"),
            how=f"{SETUP}; the peak resident memory of a forward and backward pass above weights and gradients",
            higher_is_better=False,
        )


def _sleeping_stages(repetitions: int) -> Rows:
    how = f"blocks that sleep, twice as long in backward as in forward; {MICRO_BATCHES} micro-batches"
    with _launch(_sleep, {"blocks": 4, "seconds": [SLEEP_S] * 4}, {"pipeline": 4}) as ours:
        cases = {name: lambda name=name: ours.seconds("step", name) for name in ("GPipe", "1F1B")}
        interleave(cases, 1)
        seen = interleave(cases, repetitions)
    ideal = [3 * SLEEP_S * (MICRO_BATCHES + 4 - 1)] * repetitions
    for schedule, seconds in seen.items():
        name = f"pipeline: share of the ideal efficiency m / (m + s - 1), {schedule} on four stages"
        yield row(name, (ideal, seconds), 0.9, cases=("ideal", "paceline"), how=how, higher_is_better=True)

    args = {"blocks": 6, "seconds": [SLEEP_S / 4, SLEEP_S / 2]}
    with _launch(_sleep, args, {"cuts": [3]}) as even, _launch(_sleep, args) as balanced:
        cases = {"even": lambda: even.seconds("step", "GPipe"), "balanced": lambda: balanced.seconds("step", "GPipe")}
        interleave(cases, 1)
        seen = interleave(cases, repetitions)
    name = "pipeline: a step with even / balanced stages, one of two ranks twice as slow"
    yield row(name, (seen["even"], seen["balanced"]), 1.25, cases=("even", "balanced"), how=how, higher_is_better=True)


def _launch(train: Callable[[Any], None], args: dict[str, Any], split: Any = None, **settings: Any) -> Ours:
    parallel = {"pipeline": 2, "micro_batches": MICRO_BATCHES} | (split or {})
    return Ours(train, args, workers=1, parallel=parallel, **settings)


def _build(vocabulary: int) -> tuple[nn.Sequential, DataLoader]:
    torch.manual_seed(0)
    blocks = nn.Sequential(*(Block(WIDTH, heads=4) for _ in range(LAYERS)))
    head = nn.Linear(WIDTH, vocabulary, bias=False)
    model = nn.Sequential(nn.Embedding(vocabulary, WIDTH), blocks, nn.LayerNorm(WIDTH), head)
    return model, DataLoader(torch.randint(vocabulary, (64 * BATCH, TOKENS + 1)), BATCH)


def _cross_entropy(logits: Tensor, targets: Tensor) -> Tensor:
    return F.cross_entropy(logits.flatten(0, 1), targets.flatten())


def _loss(model: nn.Module, ids: Tensor) -> Tensor:
    return _cross_entropy(model(ids[:, :-1]), ids[:, 1:])


def _timed_step(backward: Callable[[], Any], optimizer: torch.optim.Optimizer) -> float:
    return timed(lambda: (backward(), optimizer.step(), optimizer.zero_grad()))


def _peak_mb(backward: Callable[[], Any]) -> float:
    """Return the growth of resident memory during a second pass, when the gradients already exist."""

    def high_water_mb() -> float:
        return int(re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[0]) * 1024 / 1e6

    libc = ctypes.CDLL(None)
    libc.mallopt(M_MMAP_THRESHOLD, 2**16)
    backward()
    libc.malloc_trim(0)
    Path("/proc/self/clear_refs").write_text("5")  # resets the high-water mark
    before_mb = high_water_mb()
    backward()
    return high_water_mb() - before_mb


def _serve(worker: Any, model: nn.Module, loader: DataLoader, loss: Callable[[nn.Module, Tensor], Tensor]) -> None:
    model, optimizer, loader = worker.prepare(model, torch.optim.AdamW(model.parameters(), fused=True), loader)
    batches = iter(loader)
    passes = {
        "GPipe": lambda batch: loss(model, batch).backward(),
        "1F1B": lambda batch: worker.backward(lambda micro: loss(model, micro), batch),
    }

    def memory(schedule: str) -> float:
        batch = next(batches)
        peak_mb = _peak_mb(lambda: passes[schedule](batch))
        optimizer.step()
        return peak_mb

    answer(worker, step=lambda schedule: _timed_step(lambda: passes[schedule](next(batches)), optimizer), memory=memory)


def _train(worker: Any) -> None:
    _serve(worker, *_build(worker.args["vocabulary"]), _loss)


class _Sleeper(nn.Linear):
    def __init__(self, seconds: float) -> None:
        super().__init__(4, 4)
        self.seconds = seconds

    def forward(self, x: Tensor) -> Tensor:
        time.sleep(self.seconds)
        x = super().forward(x)
        if x.requires_grad:
            x.register_hook(lambda _: time.sleep(2 * self.seconds))
        return x


def _sleep(worker: Any) -> None:
    seconds = worker.args["seconds"][worker.process_rank]
    model = nn.Sequential(*(_Sleeper(seconds) for _ in range(worker.args["blocks"])))
    _serve(worker, model, DataLoader(torch.randn(64 * BATCH, 4), BATCH), lambda model, x: model(x).square().mean())


def _unsplit_memory(pipe: Connection, rank: int) -> None:
    model, loader = _build(BYTES)
    batch = next(iter(loader))
    harness.answer(pipe, memory=lambda: _peak_mb(lambda: _loss(model, batch).backward()))


def _baselines(pipe: Connection, rank: int, folder: str, vocabulary: int) -> None:
    from torch.distributed.pipelining import PipelineStage, Schedule1F1B

    os.environ["GLOO_SOCKET_IFNAME"] = socket.if_indextoname(1)  # loopback
    dist.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=2)
    (whole, loader), (embedding, blocks, norm, head) = _build(vocabulary), _build(vocabulary)[0]
    cut = round((LAYERS + head.weight.numel() / sum(each.numel() for each in blocks[0].parameters())) / 2)
    stage = nn.Sequential(blocks[cut:], norm, head) if rank else nn.Sequential(embedding, blocks[:cut])
    schedule = Schedule1F1B(PipelineStage(stage, rank, 2, torch.device("cpu")), MICRO_BATCHES, _cross_entropy)
    whole_optimizer, stage_optimizer = (torch.optim.AdamW(each.parameters(), fused=True) for each in (whole, stage))
    ids = next(iter(loader))

    def pipelined() -> None:
        if rank:
            schedule.step(target=ids[:, 1:], return_outputs=False)
        else:
            schedule.step(ids[:, :-1])

    harness.answer(
        pipe,
        step=lambda: _timed_step(lambda: _loss(whole, ids).backward(), whole_optimizer),
        pipelined_step=lambda: _timed_step(pipelined, stage_optimizer),
    )
    dist.destroy_process_group()
