"""Measure the cost of a gradient exchange, using real runs that do no compute."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from statistics import median
from typing import Literal

from paceline.artifacts.events.event_log import Event
from paceline.artifacts.report.prediction_error import WARM_UP, measured
from paceline.config.cpu_count import cores
from paceline.costs.hardware import Exchange, Serving, Work
from paceline.plan.measure.core_contention import contended_speed
from paceline.plan.measure.exchange_workload import train
from paceline.plan.measure.server_cost import serving
from paceline.plan.measure.short_run import server_cpu_s, short_run, worker_cpu_s
from paceline.plan.measure.timing import significant

Kind = Literal["shm", "unix", "tcp"]

STEPS = 8
SMALL, MANY, LARGE = (1, 64), (512, 64), (8, 1_000_000)
"""(tensors, elements each) of the models that isolate the per-step, per-tensor and per-byte costs."""


@dataclass(frozen=True)
class StepCosts:
    """Per-step times and peak resident memory of one worker and one server. `others_s` is the wait for release."""

    send_s: float
    others_s: float
    pull_s: float
    worker_cpu_s: float
    apply_s: float
    server_cpu_s: float
    worker_bytes: int
    server_bytes: int


def exchanges(
    latencies_s: Mapping[str, float], budget_s: float, report: Callable[[str], object] = lambda _what: None
) -> tuple[tuple[Exchange, ...], Serving]:
    """Measure server costs, and exchange costs for each link type in `latencies_s` (one-way latencies).

    TCP reuses the per-tensor cost of Unix sockets, and all link types reuse their fixed per-step cost.
    """
    each_s = budget_s / (len(latencies_s) + 5)
    report("exchange of a small model")
    small = step_costs("unix", *SMALL, each_s)
    many: dict[str, StepCosts] = {}
    found, alone = [], serving(each_s)
    for kind in latencies_s:
        report(f"exchange over {kind}")
        way: Kind = "shm" if kind == "shm" else "unix"
        many[way] = many.get(way) or step_costs(way, *MANY, each_s)
        large = step_costs(kind, *LARGE, each_s)  # type: ignore[arg-type]
        found.append(_costs(kind, latencies_s["unix"], alone[1]["sgd"], alone[0], small, many[way], large))
    report("exchange of several workers")
    costs = Serving(*alone, 1.0, small.worker_bytes, small.server_bytes)
    busy = contended_speed(
        found, costs, latencies_s["unix"], cores(), lambda count: _step_s("unix", *LARGE, each_s, count), LARGE
    )
    return tuple(found), replace(costs, together=busy)


def _costs(
    name: str, latency_s: float, update: Work, add: Work, small: StepCosts, many: StepCosts, large: StepCosts
) -> Exchange:
    """Derive exchange costs by subtracting the sum and the update from the measured times."""
    tensors, nbytes = MANY[0] - SMALL[0], 4 * LARGE[0] * LARGE[1]

    def work(step_s: float, tensors_s: float, bytes_s: float) -> Work:
        return Work(*(significant(max(0.0, s)) for s in (step_s, tensors_s / tensors, bytes_s / nbytes)))

    def more(run: StepCosts, key: str) -> float:
        return float(getattr(run, key) - getattr(small, key))

    apply_s = more(large, "apply_s") - (update.byte_s + add.byte_s) * nbytes
    taken_s = small.pull_s - small.apply_s - latency_s
    return Exchange(
        name,
        push=work(small.send_s, more(many, "send_s"), more(large, "send_s")),
        stage=work(
            small.others_s - 2 * latency_s,
            more(many, "others_s"),
            more(large, "server_cpu_s") - more(large, "apply_s"),
        ),
        send=work(small.apply_s - update.step_s, more(many, "apply_s"), apply_s),
        take=work(
            taken_s,
            more(many, "pull_s") - more(many, "apply_s"),
            more(large, "worker_cpu_s") - more(large, "send_s"),
        ),
    )


def _run(kind: Kind, tensors: int, numel: int, seconds: float, workers: int) -> dict[str, list[Event]]:
    args = {"tensors": tensors, "numel": numel, "seconds": seconds, "steps": STEPS}
    return short_run(train, workers=workers, link=kind, overlap="none", args=args)[1]


def _step_s(kind: Kind, tensors: int, numel: int, seconds: float, workers: int) -> float:
    account = measured(_run(kind, tensors, numel, seconds, workers))
    assert account is not None
    return account.step_s


def step_costs(kind: Kind, tensors: int, numel: int, seconds: float) -> StepCosts:
    events = _run(kind, tensors, numel, seconds, 1)
    worker, server = events["worker-0"], events["server-0"]
    steps = [event for event in worker if event["kind"] == "step" and event["step"] >= WARM_UP]
    ends = [next(event for event in rows if event["kind"] == "end") for rows in (worker, server)]
    return StepCosts(
        send_s=median(step["send_s"] for step in steps),
        others_s=median(step["others_s"] for step in steps),
        pull_s=median(step["wait_s"] - step["others_s"] for step in steps),
        worker_cpu_s=worker_cpu_s(events),
        apply_s=ends[1]["apply_s"] / ends[1]["updates"],
        server_cpu_s=server_cpu_s(events),
        worker_bytes=ends[0]["peak_bytes"],
        server_bytes=ends[1]["peak_bytes"],
    )
