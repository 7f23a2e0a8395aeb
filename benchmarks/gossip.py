"""Gossip's traffic and its tolerance of transient stragglers. Sleeps replace compute."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import torch
from torch import nn

import paceline
from benchmarks.harness import Unavailable, interleave, row
from paceline.comm.collectives.gossip_graphs import degree, parse
from paceline.comm.emulation import namespaces
from paceline.costs.codecs import dense
from paceline.costs.gossip import sent
from paceline.costs.units import Count
from tests.support.raw_events import read

WORKERS = 4
WIDTH, STEPS = 1400, 25
"""The width of a model of 7.8 MB, and its number of steps. The first five are not counted."""
COMPUTE_S, SLOW_S, ONE_IN = 0.01, 0.05, 10
"""The time of an ordinary and of a slow step. Each worker draws its slow steps independently."""


def stall(worker: Any) -> None:
    """Take steps that stall at random, and log their mean time."""
    model = nn.Linear(64, 64)
    steps = range(worker.args["steps"])
    model, opt, steps = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.01), steps, shard=False)
    began_s = time.perf_counter()
    for _ in steps:
        time.sleep(SLOW_S if int(torch.randint(ONE_IN, ())) == 0 else COMPUTE_S)
        model(torch.ones(1, 64)).sum().backward()
        opt.step()
    worker.log(step_s=(time.perf_counter() - began_s) / worker.args["steps"])


def send(worker: Any) -> None:
    """Take steps that compute almost nothing."""
    model = nn.Linear(WIDTH, WIDTH, bias=False)
    model, opt, steps = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.0), range(STEPS), shard=False)
    for _ in steps:
        model(torch.ones(1, WIDTH)).sum().backward()
        opt.step()


def events(train: Callable[[Any], None], kind: str, **settings: Any) -> list[list[dict[str, Any]]]:
    """Run a job, and return each worker's events of one kind."""
    with tempfile.TemporaryDirectory() as runs:
        run = paceline.launch(train, workers=WORKERS, threads=1, runs=runs, progress=False, **settings)
        logs = [read(run.folder / "events" / f"worker-{rank}.jsonl") for rank in range(WORKERS)]
    return [[event for event in log if event["kind"] == kind] for log in logs]


def step_s(via: str, when: str, steps: int) -> float:
    """Return the step time, averaged over the workers."""
    found = events(stall, "log", via=via, when=when, args={"steps": steps})
    return sum(log[-1]["values"]["step_s"] for log in found) / WORKERS


def sent_bytes(graph: str, codec: str = "none") -> float:
    """Return the mean bytes per step on a worker's interface."""
    found = [steps[4:] for steps in events(send, "step", via=f"gossip:{graph}", codec=codec, network="1gbit")]
    return sum((steps[-1]["bytes_out"] - steps[0]["bytes_out"]) / (len(steps) - 1) for steps in found) / WORKERS


def run(long: bool = False) -> Iterator[dict[str, Any]]:
    """Gossip traffic compared with its formula, and step time with random stragglers compared with all-reduce."""
    cases = {"allreduce": "bsp", "gossip:ring": "bsp", "gossip:exponential": "bsp", "gossip:complete": "asp"}
    steps = 400 if long else 100
    ways = {via: partial(step_s, via, when, steps) for via, when in cases.items()}
    seen = interleave(ways, 5 if long else 3)
    for via, when in list(cases.items())[1:]:
        yield row(
            f"step time if one step in {ONE_IN} takes {SLOW_S / COMPUTE_S:g} × as long, allreduce / {via}, {when}",
            (seen["allreduce"], seen[via]),
            1.3 if when == "asp" else None,
            cases=("allreduce", via),
            how=f"the mean step time of {WORKERS} workers and {steps} steps; the sides take turns",
            higher_is_better=True,
        )
    if lacking := namespaces.why_unavailable():
        raise Unavailable(lacking)
    for graph, codec in (("ring", "none"), ("exponential", "none"), ("ring", "int8")):
        values = dense(Count(WIDTH * WIDTH), codec)
        formula = sent(values, Count(degree(parse(graph), WORKERS)))
        yield row(
            f"gossip: bytes that a worker sends per step / the formula, {graph} of {WORKERS}, {codec}",
            ([sent_bytes(graph, codec)], [formula]),
            1.05,
            unit="B",
            cases=("sent", "formula"),
            how=f"mean of {WORKERS} workers and {STEPS - 5} steps, each on a host of its own",
            higher_is_better=False,
        )
