"""Compare the steps of an interrupted or resumed run with those of the uninterrupted one."""

from __future__ import annotations

import msgspec

from paceline.runtime.check.differences import changed_setting, first_difference
from paceline.runtime.check.report import Finding
from paceline.runtime.check.trace import Trace
from paceline.train.data.epoch_order import digest

TOLERANCE = 1e-4
KEEP = "Register it with worker.keep(name, object) before the loop"


def compare_runs(expected: Trace, found: Trace, steps: list[int]) -> Finding | None:
    """Return the first difference in these steps, with the cause that it would have after a resume."""
    for step in steps:
        if (step in found.steps) != (step in expected.steps):
            cause = "the loop's step count restarts on resume. Count with worker.steps(n) or worker.epochs(n)"
            return Finding("differs", f"only one of the runs made step {step}", cause, step)
        before = expected.weights(max((each for each in expected.steps if each < step), default=0))
        if finding := first_difference(step, before, expected.weights(step), found.weights(step), TOLERANCE, {}):
            return msgspec.structs.replace(finding, cause=_cause(expected, found, step))
    return None


def _cause(expected: Trace, found: Trace, step: int) -> str:
    for one, other in ((expected, found), (expected.peer, found.peer)):
        for old, new in zip(one.calls(step), other.calls(step), strict=False):
            if changed := changed_setting(new.settings, old.settings, "after resuming", "without the interruption"):
                return f"{changed}. The schedule's position, such as an enumerate() index, is not restored. {KEEP}"
            for before, after in zip(old.batches[::-1], new.batches[::-1], strict=False):
                if digest(before["data"]) != digest(after["data"]):
                    return f"the batches differ: the dataset or loader has state that is not restored. {KEEP}"
                if digest(before["random"]) != digest(after["random"]):
                    return "the random states differ: the script seeds or draws differently after resuming"
    return (
        "batches, random states and hyperparameters agree, so the step uses other state that is not restored, such as "
        f"an iterator, an enumerate() index or a library's object. {KEEP}"
    )
