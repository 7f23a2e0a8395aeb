"""Step time of a real model, and the overlap of communication with compute."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import nn

from benchmarks.harness import interleave, row
from benchmarks.ours import Ours, answer, timed
from benchmarks.peers import GlooDDP
from examples.bytes_lm import GPT, VOCABULARY

SEQUENCE, BATCH = 64, 4
DDP, ALONE = "DDP on Gloo", "no communication"
DEFAULT, COLOCATED = "its defaults", "`--servers colocated --overlap full`"
OVER_TORCH, OVER_LINKS = "`--via allreduce:torch`", "`--via allreduce:links`"


def gpt() -> nn.Module:
    """The GPT of the examples at 10 million parameters."""
    torch.manual_seed(0)
    return GPT(context=SEQUENCE, width=384, layers=6, heads=6)


def drawn(rank: int) -> Callable[[nn.Module], torch.Tensor]:
    """The loss of a model on a random batch of bytes."""
    generator = torch.Generator().manual_seed(rank)

    def loss(model: nn.Module) -> torch.Tensor:
        tokens = torch.randint(0, VOCABULARY, (BATCH, SEQUENCE + 1), generator=generator)
        logits = model(tokens[:, :-1])
        return nn.functional.cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten())

    return loss


def build(rank: int, world: int) -> tuple[nn.Module, torch.optim.Optimizer, Callable[[nn.Module], torch.Tensor]]:
    """Return the model, optimizer and loss function that both paceline and the baselines use."""
    model = gpt()
    return model, torch.optim.AdamW(model.parameters(), lr=1e-3, fused=True), drawn(rank)


def prepare_step(worker: Any) -> Callable[[], None]:
    model, optimizer, loss = build(worker.rank, worker.world)
    model, optimizer = worker.prepare(model, optimizer)

    def step() -> None:
        loss(model).backward()
        optimizer.step()
        optimizer.zero_grad()

    return step


def train_gpt(worker: Any) -> None:
    step = prepare_step(worker)
    answer(worker, steps=lambda count: timed(lambda: [step() for _ in range(count)]))


def real_model(long: bool = False) -> Iterator[dict[str, Any]]:
    """Steps of a GPT of 10 M parameters on two workers, against DDP and two processes that do not communicate."""
    steps = 6 if long else 3
    with (
        Ours(train_gpt, workers=2, servers="colocated", overlap="full") as full,
        Ours(train_gpt, workers=2, servers=1) as plain,
        Ours(train_gpt, workers=2, via="allreduce:torch") as over_torch,
        Ours(train_gpt, workers=2, via="allreduce:links") as over_links,
        GlooDDP(2, "benchmarks.models:build") as gloo,
    ):
        cases = {
            DEFAULT: lambda: plain.seconds("steps", steps),
            COLOCATED: lambda: full.seconds("steps", steps),
            OVER_TORCH: lambda: over_torch.seconds("steps", steps),
            OVER_LINKS: lambda: over_links.seconds("steps", steps),
            DDP: lambda: gloo.steps(steps),
            ALONE: lambda: gloo.steps(steps, "alone"),
        }
        interleave(cases, 1)
        seen = interleave(cases, 15 if long else 5)
    how = (
        f"the time of {steps} steps of a GPT of 10 M parameters, with {BATCH} x {SEQUENCE} tokens on each of two "
        "workers; the sides take turns; all have fused AdamW and the same allocator settings"
    )
    for baseline, setting, target in (
        (DDP, DEFAULT, None),
        (DDP, COLOCATED, 1.15),
        (DDP, OVER_TORCH, 0.98),
        (DDP, OVER_LINKS, None),
        (ALONE, DEFAULT, None),
        (ALONE, COLOCATED, 0.95),
    ):
        times, sides = (seen[baseline], seen[setting]), (baseline, "paceline")
        yield row(f"{baseline} / paceline with {setting}", times, target, cases=sides, how=how, higher_is_better=True)


class Tower(nn.Module):
    """Layers that each sleep instead of computing, forward and backward."""

    def __init__(self, layers: int, numel: int, forward_s: float, backward_s: float) -> None:
        super().__init__()
        self.layers = nn.ModuleList(
            Sleeper(numel // layers, forward_s / layers, backward_s / layers) for _ in range(layers)
        )

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        for layer in self.layers:
            x = layer(x)
        return x


class Sleeper(nn.Module):
    def __init__(self, numel: int, forward_s: float, backward_s: float) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(numel))
        self.forward_s, self.backward_s = forward_s, backward_s

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return Sleep.apply(x, self.weight, self.forward_s, self.backward_s)


class Sleep(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: torch.Tensor, weight: torch.Tensor, forward_s: float, backward_s: float) -> torch.Tensor:
        ctx.save_for_backward(weight)
        ctx.backward_s = backward_s
        time.sleep(forward_s)
        return x + weight[:1]

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> Any:
        (weight,) = ctx.saved_tensors
        time.sleep(ctx.backward_s)
        return gradient, torch.full_like(weight, 1e-3), None, None


def train_tower(worker: Any) -> None:
    a = worker.args
    model = Tower(a["layers"], a["numel"], a["forward_s"], a["backward_s"])
    model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.01))
    x = torch.zeros(1)

    def step() -> None:
        model(x).sum().backward()
        optimizer.step()
        optimizer.zero_grad()

    answer(worker, steps=lambda count: timed(lambda: [step() for _ in range(count)]) / count)


def overlap(long: bool = False) -> Iterator[dict[str, Any]]:
    """Step time with equally long compute (sleeps) and communication (a shaped link), relative to either alone."""
    numel, layers, compute_s = 4_000_000, 16, 0.6
    # Both directions are shaped, so that pushing and pulling take half of the time each.
    rate = 2 * numel * 4 * 8 / compute_s
    base = {"layers": layers, "numel": numel}
    compute = {**base, "forward_s": compute_s / 3, "backward_s": compute_s * 2 / 3}
    still = {**base, "forward_s": 0.0, "backward_s": 0.0}
    link = {"workers": 1, "link": "tcp", "link_bits_per_s": rate, "piece_bytes": 500_000}
    with (
        Ours(train_tower, compute, overlap="full", **link) as full,
        Ours(train_tower, compute, overlap="push", **link) as push,
        Ours(train_tower, compute, overlap="none", **link) as none,
        Ours(train_tower, still, overlap="none", **link) as exchange,
    ):
        cases = {
            "full": lambda: full.seconds("steps", 2),
            "push": lambda: push.seconds("steps", 2),
            "none": lambda: none.seconds("steps", 2),
            "exchange alone": lambda: exchange.seconds("steps", 2),
        }
        interleave(cases, 1)
        seen = interleave(cases, 7 if long else 3)
    longer = [max(compute_s, s) for s in seen["exchange alone"]]
    for kind, target in (("full", 1.15), ("push", None), ("none", None)):
        yield row(
            f"overlap: step with overlap = {kind} / the longer of computing and exchange",
            (seen[kind], longer),
            target,
            cases=(kind, "the longer"),
            how=f"times are per step; computing sleeps {compute_s} s; exchange alone "
            f"{statistics.median(seen['exchange alone']):.3f} s on a link shaped to {rate / 1e6:.0f} Mbit/s each way",
            higher_is_better=False,
        )
