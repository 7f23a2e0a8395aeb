"""Accuracy of step-time and peak-memory predictions from a fresh hardware profile."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import queue
import random
import statistics
import sys
import tempfile
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from benchmarks import perceptron
from benchmarks.perceptron import BATCH, MODELS, STEPS
from paceline import job as jobs
from paceline.artifacts.events.cpu_steal import describe_steal
from paceline.artifacts.events.event_log import Event
from paceline.artifacts.report.prediction_error import Calibration, compare, measured
from paceline.atomic_files import write_private
from paceline.comm.emulation import namespaces
from paceline.costs import hardware
from paceline.job import Job
from paceline.plan.measure import host_info, host_profile, model_step, remote_link
from paceline.plan.measure.parallel_compute import contended_speed
from paceline.plan.measure.run_overhead import in_run
from paceline.plan.measure.short_run import short_run
from paceline.simulate.prediction import prediction_log

SECONDS = 2.0
LINK_S, LINK_LIMIT_S = 3.0, 30.0
HOW = (
    f"predicted / measured - 1; AdamW, batches of {BATCH}, one torch thread, {SECONDS:g} s a run and {STEPS} steps at "
    "least; a run that others on the machine disturbed is made up to three times, and the least disturbed counts"
)
BUILDS = {"small": f"{perceptron.__file__}:small", "10 M": f"{perceptron.__file__}:large"}
LINKS: tuple[dict[str, Any], ...] = (
    {"link": "shm"},
    {"link": "unix"},
    {"link": "tcp"},
    {"link": "tcp", "link_bits_per_s": 1e9},
    {"link": "unix", "link_bits_per_s": 1e8},
    {"link": "tcp", "network_bits_per_s": 1e9},
    {"link": "tcp", "network_bits_per_s": 1e8},
)
SHORT: tuple[dict[str, Any], ...] = (
    {"model": "10 M", "workers": 1, "link": "shm"},
    {"model": "10 M", "workers": 2, "link": "tcp"},
    {"model": "10 M", "workers": 2, "link": "tcp", "link_bits_per_s": 1e9, "when": "ssp:2"},
    {"model": "10 M", "workers": 2, "link": "shm", "servers": "colocated"},
    {"model": "10 M", "workers": 4, "link": "unix", "when": "asp"},
    {"model": "small", "workers": 4, "link": "shm", "when": "quorum:3"},
    {"model": "small", "workers": 2, "link": "tcp", "when": "asp"},
    {"model": "10 M", "workers": 2, "link": "tcp", "network_bits_per_s": 1e9},
    {"model": "small", "workers": 4, "link": "tcp", "network_bits_per_s": 1e8, "when": "ssp:2"},
)


def grid() -> Iterator[dict[str, Any]]:
    """Every policy, placement and link, of both models and 1, 2 and 4 workers."""
    for model, workers in itertools.product(MODELS, (1, 2, 4)):
        policies = ("bsp",) if workers == 1 else ("bsp", f"quorum:{workers - 1}", "ssp:2", "asp")
        for when, servers, link in itertools.product(policies, (1, 2, "colocated"), LINKS):
            if servers == 1 or "network_bits_per_s" not in link:  # else each server has a host of its own
                yield {"model": model, "workers": workers, "when": when, "servers": servers, **link}


def covering() -> list[dict[str, Any]]:
    """Cases of the grid in which each pair of two axes' values occurs that occurs in the grid; each time the case that
    has most pairs that are missing yet, of those alike a random one."""
    cases = list(grid())
    random.Random(0).shuffle(cases)
    missing, found = set[Any]().union(*map(_pairs, cases)), []
    while missing:
        found.append(max(cases, key=lambda case: len(_pairs(case) & missing)))
        missing -= _pairs(found[-1])
    return found


def _pairs(case: dict[str, Any]) -> set[Any]:
    """Pairs of values; of a policy, its kind counts, and a link with its rate is one value."""
    policy, rates = case["when"].partition(":")[0], ("link_bits_per_s", "network_bits_per_s")
    link = (case["link"], *map(case.get, rates))
    values = {"model": case["model"], "workers": case["workers"], "when": policy, "servers": case["servers"]}
    return {*itertools.combinations([*values.items(), ("link", link)], 2)}


def predictions(long: bool = False) -> Iterator[dict[str, Any]]:
    """Predicted and measured step time and peak memory over policies, placements, links and two model sizes."""
    cases = covering() if long else list(SHORT)
    if lacking := namespaces.why_unavailable():
        print(f"predictions over a network are left out: {lacking}", file=sys.stderr)
        cases = [case for case in cases if "network_bits_per_s" not in case]
    calibrations = []
    with tempfile.TemporaryDirectory(prefix="predictions-") as folder, contextlib.chdir(folder):
        profile = host_profile.measure("here")
        models = tuple(in_run(BUILDS[name], _model(name), profile, SECONDS) for name in MODELS)
        profile = dataclasses.replace(profile, models=models)
        for case in cases:
            live = _live(**case)
            calibrations.append(_calibration(profile, live))
            yield _of_case(case, live, calibrations[-1])
    errors = [abs(calibration.errors["step_s"]) for calibration in calibrations]
    yield _row("median error of a step's seconds", [statistics.median(errors)], 0.05)
    yield _row("worst error of a step's seconds", [max(errors)], 0.15)
    for process in ("worker", "server"):
        key = f"{process}_peak_bytes"
        memory = [calibration.errors[key] for calibration in calibrations if key in calibration.errors]
        yield _row(f"worst error of a {process}'s peak memory, never under", memory, 0.05)


@dataclasses.dataclass(frozen=True)
class Live:
    """A run: its job, its events, and where it went over a network, the link."""

    job: Job
    events: dict[str, list[Event]]
    links: tuple[hardware.Link, ...] = ()


def _model(name: str) -> hardware.Model:
    """A model with one thread, alone and beside others."""
    built = model_step.build(BUILDS[name])
    busy = contended_speed(BUILDS[name], built, host_info.cores(), host_profile.CONTENTION_S)
    return dataclasses.replace(model_step.measure(built, 1, SECONDS), name=name, together=busy)


def _calibration(profile: hardware.Profile, live: Live) -> Calibration:
    """What was predicted beside what was measured."""
    known = dataclasses.replace(profile, links=(*profile.links, *live.links))
    found, step = prediction_log.predict_from_events(live.job, known, live.events["worker-0"]), measured(live.events)
    assert found is not None
    assert step is not None
    return compare(*found, step)


def _live(network_bits_per_s: float = 0.0, **settings: Any) -> Live:
    """A run here or over a network."""
    if not network_bits_per_s:
        return _run(**settings)
    with namespaces.star(2, network_bits_per_s) as (server, worker):
        link = link_between(server, worker, LINK_S)
    found = _run(network=f"{network_bits_per_s / 1e6:g}mbit", **settings)
    job = jobs.job(found.job, network="", host=namespaces.address(0))  # as one that names the server's host
    return dataclasses.replace(found, job=job, links=(link,))


def link_between(servers: str, other: str, budget_s: float) -> hardware.Link:
    """What `paceline bench --peer` finds from one host to the one of the servers."""
    said: queue.SimpleQueue[str] = queue.SimpleQueue()

    def serve() -> None:
        namespaces.enter(servers)
        remote_link.serve(f"{namespaces.address(0)}:0", LINK_LIMIT_S, said.put)

    thread = threading.Thread(target=serve)
    thread.start()
    lines = [said.get(timeout=LINK_LIMIT_S) for _ in range(3)]
    token, place = lines[1].split()[3].rstrip(")"), lines[2].split()[3]
    write_private(Path("bench.token"), token)
    with namespaces.inside(other):
        found = remote_link.link(place, "bench.token", budget_s)
    thread.join(LINK_LIMIT_S)
    return found


def _run(model: str, **settings: Any) -> Live:
    return Live(*short_run(perceptron.train, args={"model": model, "seconds": SECONDS}, **settings))


def _of_case(case: dict[str, Any], live: Live, calibration: Calibration) -> dict[str, Any]:
    """A case's error, with the times and what may have disturbed them."""
    end = next(event for event in live.events["launcher"] if event["kind"] == "end")
    predicted, took = (f"{1e3 * account.step_s:.3g} ms" for account in (calibration.predicted, calibration.measured))
    how = f"predicted {predicted}, measured {took}; {describe_steal(end['stolen'])}"
    return _row(str(case), [calibration.errors["step_s"]], None, how)


def _row(name: str, errors: Sequence[float], target: float | None, how: str = HOW) -> dict[str, Any]:
    """A claim about relative errors, the largest of which counts. All must be from 0 to a target."""
    return {
        "name": f"predictions: {name}",
        "ratio": round(max(errors, key=abs), 4),
        "target": target,
        "passed": None if target is None else max(errors) <= target and min(errors) >= 0,
        "higher_is_better": False,
        "unit": "relative error",
        "medians": {},
        "spread": [round(min(errors), 4), round(max(errors), 4)],
        "repetitions": len(errors),
        "how": how,
    }
