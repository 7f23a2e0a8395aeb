"""Step time of a real model on one host, against DDP and one plain process."""

from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import nn

from benchmarks.harness import interleave, row
from benchmarks.ours import Ours, answer, timed
from benchmarks.peers import GlooDDP
from examples.bytes_lm import GPT, VOCABULARY

SEQUENCE, BATCH = 64, 4
DDP, ALONE, PLAIN = "DDP on Gloo", "no communication", "one process with two threads"
DEFAULT, COLOCATED = "its defaults", "`--servers colocated --overlap full`"
OVER_TORCH, OVER_LINKS = "`--via allreduce:torch`", "`--via allreduce:links`"


def gpt() -> nn.Module:
    """The GPT of the examples at 10 million parameters."""
    torch.manual_seed(0)
    return GPT(context=SEQUENCE, width=384, layers=6, heads=6)


def drawn(rank: int, rows: int) -> Callable[[nn.Module], torch.Tensor]:
    """The loss of a model on a random batch of bytes."""
    generator = torch.Generator().manual_seed(rank)

    def loss(model: nn.Module) -> torch.Tensor:
        tokens = torch.randint(0, VOCABULARY, (rows, SEQUENCE + 1), generator=generator)
        logits = model(tokens[:, :-1])
        return nn.functional.cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten())

    return loss


def build(rank: int, world: int) -> tuple[nn.Module, torch.optim.Optimizer, Callable[[nn.Module], torch.Tensor]]:
    """Return the model, optimizer and loss function that both paceline and the baselines use."""
    model = gpt()
    return model, torch.optim.AdamW(model.parameters(), lr=1e-3, fused=True), drawn(rank, 2 * BATCH // world)


def train_gpt(worker: Any) -> None:
    model, optimizer, loss = build(worker.rank, worker.world)
    model, optimizer = worker.prepare(model, optimizer)

    def step() -> None:
        loss(model).backward()
        optimizer.step()
        optimizer.zero_grad()

    answer(worker, steps=lambda count: timed(lambda: [step() for _ in range(count)]))


def real_model(long: bool = False) -> Iterator[dict[str, Any]]:
    """Steps of a GPT of 10 M parameters on two workers, against DDP, one process, and two that do not communicate."""
    steps = 6 if long else 3
    with (
        Ours(train_gpt, workers=2, servers="colocated", overlap="full") as full,
        Ours(train_gpt, workers=2, servers=1) as plain,
        Ours(train_gpt, workers=2, via="allreduce:torch") as over_torch,
        Ours(train_gpt, workers=2, via="allreduce:links") as over_links,
        GlooDDP(2, "benchmarks.models:build") as gloo,
        GlooDDP(1, "benchmarks.models:build", threads=2) as single,
    ):
        cases = {
            DEFAULT: lambda: plain.seconds("steps", steps),
            COLOCATED: lambda: full.seconds("steps", steps),
            OVER_TORCH: lambda: over_torch.seconds("steps", steps),
            OVER_LINKS: lambda: over_links.seconds("steps", steps),
            DDP: lambda: gloo.steps(steps),
            ALONE: lambda: gloo.steps(steps, "alone"),
            PLAIN: lambda: single.steps(steps, "alone"),
        }
        interleave(cases, 1)
        seen = interleave(cases, 15 if long else 5)
    how = (
        f"the time of {steps} steps of a GPT of 10 M parameters, with {BATCH} x {SEQUENCE} tokens on each of two "
        "workers, or all on one process; the sides take turns; all have fused AdamW and the same allocator settings"
    )
    for baseline, setting, target in (
        (DDP, DEFAULT, None),
        (DDP, COLOCATED, 1.15),
        (DDP, OVER_TORCH, 0.98),
        (DDP, OVER_LINKS, None),
        (PLAIN, DEFAULT, None),
        (PLAIN, COLOCATED, None),
        (PLAIN, OVER_LINKS, None),
        (ALONE, DEFAULT, None),
        (ALONE, COLOCATED, 0.95),
    ):
        times, sides = (seen[baseline], seen[setting]), (baseline, "paceline")
        yield row(f"{baseline} / paceline with {setting}", times, target, cases=sides, how=how, higher_is_better=True)
