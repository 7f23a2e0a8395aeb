"""The error that a failed launch reports is the root cause."""

import json
from types import SimpleNamespace

import pytest

import paceline
from paceline.run.launcher.failure_report import run_error


def worker(index, died):
    spec = SimpleNamespace(role="worker", index=index)
    fields = {"killed_by": "", "reported": set(), "last_line": "", "exit_reason": "exit code 3"}
    return SimpleNamespace(spec=spec, name=f"worker-{index}", code=3, died=died, **fields)


@pytest.mark.parametrize(("has_crashed", "expected"), [(True, "worker-0: exit code 3"), (False, "connection reset")])
def test_a_crash_at_start_up_outranks_the_link_errors_that_follow(tmp_path, has_crashed, expected):
    (tmp_path / "events").mkdir()
    error = {"t": 1.0, "kind": "error", "type": "AuthError", "message": "connection reset", "fix": ""}
    (tmp_path / "events" / "worker-1.jsonl").write_text(json.dumps(error, separators=(",", ":")) + "\n")
    ended = [worker(0, has_crashed), worker(1, False)]
    assert run_error(paceline.Job(on_failure="restart"), tmp_path, ended).what == expected
