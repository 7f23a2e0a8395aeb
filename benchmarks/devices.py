"""Training step time on GPUs."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import nn

from benchmarks.harness import Unavailable, interleave, row
from benchmarks.ours import Ours, answer, timed
from benchmarks.peers import GlooDDP
from examples.bytes_lm import GPT, VOCABULARY

SEQUENCE, BATCH = 256, 16
SIZES = {"10": {"width": 384, "layers": 6, "heads": 6}, "100": {"width": 768, "layers": 14, "heads": 12}}
"""By millions of parameters."""

Built = tuple[nn.Module, torch.optim.Optimizer, Callable[[nn.Module], torch.Tensor]]


def build(size: str, device: torch.device) -> Built:
    """A GPT there, and the loss of a model on a random batch."""
    torch.manual_seed(0)
    model = GPT(context=SEQUENCE, **SIZES[size]).to(device)
    tokens = torch.randint(0, VOCABULARY, (BATCH, SEQUENCE + 1), device=device)

    def loss(model: nn.Module) -> torch.Tensor:
        return nn.functional.cross_entropy(model(tokens[:, :-1]).flatten(0, 1), tokens[:, 1:].flatten())

    return model, torch.optim.AdamW(model.parameters(), lr=1e-3), loss


def build_10(rank: int, world: int) -> Built:
    """For a rank of DDP."""
    return build("10", _device(rank))


def build_100(rank: int, world: int) -> Built:
    return build("100", _device(rank))


def _device(rank: int) -> torch.device:
    device = torch.device("cuda", rank % torch.cuda.device_count())
    torch.cuda.set_device(device)
    return device


def train(worker: Any) -> None:
    model, optimizer, loss = build(worker.args["size"], worker.device)
    model, optimizer = worker.prepare(model, optimizer)

    def steps(count: int) -> None:
        for _ in range(count):
            loss(model).backward()
            optimizer.step()
            optimizer.zero_grad()
        torch.cuda.synchronize()

    answer(worker, steps=lambda count: timed(lambda: steps(count)))


def devices(long: bool = False) -> Iterator[dict[str, Any]]:
    """Steps of GPTs of 10 and 100 million parameters, AdamW, a worker on each GPU (or two on the only one), over
    servers and all-reduce, against plain DDP: over NCCL, or Gloo where there is one GPU. Needs a GPU."""
    if not torch.cuda.is_available():
        raise Unavailable("there is no GPU here: nothing was measured")
    gpus, steps = torch.cuda.device_count(), 30 if long else 10
    world, backend = max(2, gpus), "nccl" if gpus > 1 else "gloo"
    for size in SIZES:
        args = {"size": size}
        with (
            Ours(train, args, workers=world, servers=1) as servers,
            Ours(train, args, workers=world, via="allreduce") as allreduce,
            GlooDDP(world, f"benchmarks.devices:build_{size}", backend=backend) as ddp,
        ):
            ours = {"servers": servers, "allreduce": allreduce}
            cases = {via: lambda run=run: run.seconds("steps", steps) for via, run in ours.items()}
            cases["DDP"] = lambda: ddp.steps(steps)
            interleave(cases, 1)
            seen = interleave(cases, 9 if long else 5)
        for via, target in (("servers", None), ("allreduce", 0.9)):
            yield row(
                f"devices: GPT of {size} M parameters, {world} workers, GPUs: {gpus}, DDP on {backend} / {via}",
                (seen["DDP"], seen[via]),
                target,
                cases=("DDP", via),
                how=f"seconds of {steps} steps of {BATCH} x {SEQUENCE} bytes a worker on "
                f"{torch.cuda.get_device_name()}, interleaved",
                higher_is_better=True,
            )
