"""Transport of dense gradients and weights: push, update and pull without compute."""

import statistics
from collections.abc import Iterator
from typing import Any

import torch

from benchmarks.harness import interleave, row
from benchmarks.ours import Ours, answer, timed
from benchmarks.peers import BareCopy, BareSocket, RayActors, Rpc

NBYTES = 100_000_000
NUMEL = NBYTES // 4


class Flat(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.flat = torch.nn.Parameter(torch.zeros(NUMEL))


def train(worker: Any) -> None:
    """Take steps with a constant gradient, so that only the exchange takes time."""
    model = Flat()
    model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.01))
    parameter, gradient = model.flat, torch.full_like(model.flat, 1e-3)

    def step() -> None:
        parameter.grad = gradient
        optimizer.step()

    def p50(count: int) -> float:
        return statistics.median(timed(step) for _ in range(count))

    answer(worker, p50=p50)


def dense_tcp(long: bool = False) -> Iterator[dict[str, Any]]:
    """Push, update and pull of 100 MB over TCP, one worker and one server, against a bare socket, RPC and Ray."""
    with (
        Ours(train, workers=1, link="tcp") as ours,
        BareSocket() as bare,
        Rpc(tcp=True) as rpc,
        RayActors() as ray,
    ):
        cases = {
            "paceline": lambda: ours.seconds("p50", 3),
            "bare": lambda: statistics.median(bare.exchange(NBYTES, NBYTES) for _ in range(3)),
            "rpc": rpc.awake(lambda: statistics.median(rpc.push_pull(NUMEL) for _ in range(3))),
            "ray": lambda: statistics.median(ray.push_pull(NUMEL) for _ in range(3)),
        }
        interleave(cases, 2)
        seen = interleave(cases, 21 if long else 9)
    what = "push + update + pull of 100 MB over TCP"
    for peer, label, target in (("bare", "a bare socket", 0.85), ("rpc", "PyTorch RPC", 2.0), ("ray", "Ray", 1.5)):
        yield row(
            f"dense_tcp: {what}, {label} / paceline",
            (seen[peer], seen["paceline"]),
            target,
            cases=(peer, "paceline"),
            how="each run is the median time of 3 exchanges, and the sides take turns",
            higher_is_better=True,
        )


def dense_shm(long: bool = False) -> Iterator[dict[str, Any]]:
    """Push, update and pull of 100 MB in shared memory, against RPC and the copies and update in one thread."""
    copies = BareCopy()
    with Ours(train, workers=1, link="shm") as ours, Rpc() as rpc:
        cases = {
            "paceline": lambda: ours.seconds("p50", 5),
            "copies and update": lambda: statistics.median(copies.copies_and_update(NUMEL) for _ in range(5)),
            "rpc": rpc.awake(lambda: statistics.median(rpc.push_pull(NUMEL) for _ in range(3))),
        }
        interleave(cases, 3)
        seen = interleave(cases, 21 if long else 9)
    what = "push + update + pull of 100 MB in shared memory"
    for peer, label, target in (
        ("rpc", "PyTorch RPC", 5.0),
        ("copies and update", "the copies and the update alone in one thread", 0.6),
    ):
        yield row(
            f"dense_shm: {what}, {label} / paceline",
            (seen[peer], seen["paceline"]),
            target,
            cases=(peer, "paceline"),
            how="each run is the median time of 5 exchanges, or of 3 with RPC, and the sides take turns",
            higher_is_better=True,
        )
