"""Accuracy of step-time and peak-memory predictions from a fresh hardware profile."""

import contextlib
import dataclasses
import itertools
import os
import random
import statistics
import sys
import tempfile
from collections.abc import Iterator, Sequence
from typing import Any

from benchmarks import perceptron
from benchmarks.perceptron import BATCH, MODELS, STEPS
from paceline.costs import hardware
from paceline.links.emulation import namespaces
from paceline.plan.measure import host_profile, model_step
from paceline.plan.measure.short_run import in_run, short_run
from paceline.simulate.prediction import prediction_log
from paceline.store.events import event_types as ev
from paceline.store.events.cpu_steal import describe_steal
from paceline.store.events.prediction_error import Calibration, compare, measured

SECONDS = 2.0
HOW = (
    f"predicted / measured - 1; AdamW, batches of {BATCH}, one torch thread, {SECONDS:g} s per run and {STEPS} steps "
    "at least; a run that other load disturbed is tried up to three times, and the least disturbed counts"
)
BUILDS = {"small": f"{perceptron.__file__}:small", "10 M": f"{perceptron.__file__}:large"}
LINKS: tuple[dict[str, Any], ...] = (
    {"link": "shm"},
    {"link": "unix"},
    {"link": "tcp"},
    {"link": "tcp", "link_bits_per_s": 1e9},
    {"link": "unix", "link_bits_per_s": 1e8},
    {"link": "tcp", "network": "1gbit"},
    {"link": "tcp", "network": "100mbit"},
)
SHORT: tuple[dict[str, Any], ...] = (
    {"model": "10 M", "workers": 1, "link": "shm"},
    {"model": "10 M", "workers": 2, "link": "tcp"},
    {"model": "10 M", "workers": 2, "link": "tcp", "link_bits_per_s": 1e9, "when": "ssp:2"},
    {"model": "10 M", "workers": 2, "link": "shm", "servers": "colocated"},
    {"model": "10 M", "workers": 4, "link": "unix", "when": "asp"},
    {"model": "small", "workers": 4, "link": "shm", "when": "quorum:3"},
    {"model": "small", "workers": 2, "link": "tcp", "when": "asp"},
    {"model": "10 M", "workers": 2, "link": "tcp", "network": "1gbit"},
    {"model": "small", "workers": 4, "link": "tcp", "network": "100mbit", "when": "ssp:2"},
)
SPLIT: tuple[dict[str, Any], ...] = (
    {"model": "10 M", "workers": 1, "link": "shm", "parallel": "pipeline=2"},
    {"model": "10 M", "workers": 1, "link": "shm", "parallel": "fsdp=2"},
)


def grid() -> Iterator[dict[str, Any]]:
    """Every policy, placement and link, of both models and 1, 2 and 4 workers."""
    for model, workers in itertools.product(MODELS, (1, 2, 4)):
        policies = ("bsp",) if workers == 1 else ("bsp", f"quorum:{workers - 1}", "ssp:2", "asp")
        for when, servers, link in itertools.product(policies, (1, 2, "colocated"), LINKS):
            yield {"model": model, "workers": workers, "when": when, "servers": servers, **link}


def covering() -> list[dict[str, Any]]:
    """Greedily choose cases until they cover every pair of values that occurs in the grid."""
    cases = list(grid())
    random.Random(0).shuffle(cases)
    missing, found = set[Any]().union(*map(_pairs, cases)), []
    while missing:
        found.append(max(cases, key=lambda case: len(_pairs(case) & missing)))
        missing -= _pairs(found[-1])
    return found


def _pairs(case: dict[str, Any]) -> set[Any]:
    """Return a case's pairs of values. Only a policy's kind counts, and a link with its bandwidth is one value."""
    policy, rates = case["when"].partition(":")[0], ("link_bits_per_s", "network")
    link = (case["link"], *map(case.get, rates))
    values = {"model": case["model"], "workers": case["workers"], "when": policy, "servers": case["servers"]}
    return {*itertools.combinations([*values.items(), ("link", link)], 2)}


def predictions(long: bool = False) -> Iterator[dict[str, Any]]:
    """Predicted and measured step time and peak memory over policies, placements, links, splits and two model sizes."""
    cases = covering() if long else list(SHORT)
    if lacking := namespaces.why_unavailable():
        print(f"predictions over a network are left out: {lacking}", file=sys.stderr)
        cases = [case for case in cases if "network" not in case]
    with tempfile.TemporaryDirectory(prefix="predictions-") as folder, contextlib.chdir(folder):
        profile = host_profile.measure("here")
        profile = dataclasses.replace(profile, models=tuple(_model(name, profile) for name in MODELS))
        calibrations = []
        for case in (*cases, *SPLIT):
            calibration, row = _compare(profile, **case)
            calibrations.append(calibration)
            yield row
    calibrations, split = calibrations[: len(cases)], calibrations[len(cases) :]
    errors = [abs(calibration.errors["step_s"]) for calibration in calibrations]
    yield _row("median error of the step time", [statistics.median(errors)], 0.05)
    yield _row("worst error of the step time", [max(errors)], 0.15)
    for process in ("worker", "server"):
        key = f"{process}_peak_bytes"
        memory = [calibration.errors[key] for calibration in calibrations if key in calibration.errors]
        yield _row(f"worst error of a {process}'s peak memory, which must not be underestimated", memory, 0.05)
    yield _row("worst error of a split model's step", [max(abs(each.errors["step_s"]) for each in split)], 0.15)


def _model(name: str, profile: hardware.Profile) -> hardware.Model:
    """Measure a model with one thread, alone and in a run, as `paceline bench --script` does."""
    model = model_step.measure(model_step.build(BUILDS[name]), 1, SECONDS)
    return dataclasses.replace(model, name=name, in_run=in_run(BUILDS[name], model, profile, SECONDS))


def _compare(profile: hardware.Profile, model: str, **settings: Any) -> tuple[Calibration, dict[str, Any]]:
    """Run and predict one case. Return the comparison, and its row with the times and what may have disturbed them."""
    seconds = 0.0 if "parallel" in settings else SECONDS  # The ranks of a worker must make equally many steps.
    job, events = short_run(perceptron.train, args={"model": model, "seconds": seconds}, **settings)
    found, step = prediction_log.predict_from_events(job, profile, events["worker-0"]), measured(events)
    assert found is not None
    assert step is not None
    calibration = compare(*found, step)
    end = next(event for event in events["launcher"] if isinstance(event, ev.End))
    predicted, took = (f"{1e3 * each.step_s:.1f} ms" for each in (calibration.predicted, step))
    how = f"predicted {predicted}, measured {took}; {describe_steal(end.stolen)}; load {os.getloadavg()[0]:.1f}"
    return calibration, _row(_label(model, **settings), [calibration.errors["step_s"]], None, how)


def _label(model: str, workers: int, link: str, link_bits_per_s: float = 0.0, **settings: Any) -> str:
    words = [f"{model} model", f"{workers} worker{'s' * (workers > 1)}", link]
    words += [f"{link_bits_per_s / 1e6:g} Mbit/s per connection"] if link_bits_per_s else []
    return ", ".join([*words, *(f"`--{key} {value}`" for key, value in settings.items())])


def _row(name: str, errors: Sequence[float], target: float | None, how: str = HOW) -> dict[str, Any]:
    """Return a row with the largest relative error. All errors must lie between 0 and the target."""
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
