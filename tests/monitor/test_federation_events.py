"""What `paceline watch` and the trackers make of a federation's events, of this release and of earlier ones."""

import io
import json
import math

import pytest
from rich.console import Console

from paceline.monitor.trackers.points import PointReader
from paceline.monitor.watch.monitor import Monitor
from paceline.monitor.watch.terminal import render

GUARANTEE = {"example_epsilon": 2.0, "delta": 1e-5, "not_covered": ["metrics"]}
PAUSED = [
    ("check", {"round": 1, "passed": True, "clients": ["a", "b"], "differences": []}),
    ("statistics", {"name": "features", "clients": 2, "withheld": 0, "masked": True}),
    ("initial", {"client": "a"}),
    ("round", {"round": 1, "attempt": 0, "status": "applied", "updates": 2, "offline": [], **GUARANTEE}),
    ("refused_metric", {"round": 1, "phase": "evaluate", "client": "b", "metric": "loss", "reason": "not finite"}),
    ("evaluation", {"round": 1, "metrics": {"loss": 1.0}, "is_best": True, "arrays": {"confusion": [[1]]}}),
    (
        "round",
        {"round": 2, "attempt": 0, "status": "too_few", "offline": ["b"], "metrics": {"loss": 9}, "withdrawn": "why"},
    ),
    ("finish", {"round": 1, "reason": "paused", "failure": "a table:\nfirst row\nsecond row", "withdrawn": "why"}),
]


def write(folder, events):
    (folder / "events").mkdir()
    (folder / "federation.toml").touch()
    events = [("start", {"rounds": 2}), *events]
    lines = [json.dumps({"t": 1 + t, "kind": kind, **fields}) for t, (kind, fields) in enumerate(events)]
    (folder / "events/server.jsonl").write_text("\n".join([*lines, ""]))
    return folder


def test_a_paused_run_shows_its_cause_and_its_events(tmp_path):
    run = Monitor(write(tmp_path, PAUSED)).complete()
    assert (run.status, run.is_over, str(run.progress)) == ("paused", True, "round 1 of 2, 50%")
    assert run.figures["rounds"] == 1
    assert "example_epsilon" not in run.figures
    assert "Privacy spent, ε" not in [chart.title for chart in run.charts]
    assert [mark.text for mark in run.timeline] == [
        "The check of 2 clients passed",
        "Pooled the statistics 'features' of 2 clients, without noise",
        "Client a supplied the initial model",
        "Applied 2 updates and saved a checkpoint",
        "The metric 'loss' of client b was refused: not finite",
        "This round has the best model so far",
        "Attempt 1 was not applied: too_few; offline: b",
        "The run paused",
    ]
    Console(file=(out := io.StringIO())).print(render(run))
    assert "\nfirst row\nsecond row\n" in out.getvalue()
    assert "ε is withdrawn: why" in out.getvalue()


@pytest.mark.parametrize(
    ("statuses", "reason", "failure", "expected"),
    [
        (["applied", "applied"], "completed", "", "finished"),
        (["applied", "too_few"], "completed", "", "incomplete"),
        (["empty", "empty"], "completed", "no round has changed the model", "failed"),
        (["applied"], "privacy budget spent", "", "stopped"),
    ],
)
def test_an_earlier_release_has_finished_only_if_it_applied_its_rounds(tmp_path, statuses, reason, failure, expected):
    events = [("round", {"round": number, "status": status}) for number, status in enumerate(statuses, 1)]
    events.append(("finish", {"round": len(statuses), "reason": reason, "failure": failure}))
    run = Monitor(write(tmp_path, events)).complete()
    assert (run.status, run.figures["rounds"]) == (expected, statuses.count("applied"))
    assert ("completed" in run.timeline[-1].text) == (expected == "finished")


def test_trackers_get_no_metrics_of_a_void_attempt_and_lose_a_withdrawn_epsilon(tmp_path):
    reader = PointReader(write(tmp_path, PAUSED) / "events/server.jsonl")
    applied, evaluated, void = (point.values for point in reader.read())
    assert (applied["round/example_epsilon"], evaluated) == (2, {"evaluation/loss": 1})
    assert math.isnan(void.pop("round/example_epsilon"))
    assert void == {"round/attempt": 0, "round/offline": 1}
    assert reader.has_failure
