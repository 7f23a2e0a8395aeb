"""Judge what a program does on two machines, and find the features that make it fail."""

from typing import NamedTuple

import torch

from paceline.errors import DataError, JobError, ModelError, OptimizerError, ScriptError
from tests.generated.machines import Hang
from tests.generated.programs import in_one_process

KINDS = EQUAL, SAID_WHY, WRONG, HUNG = "equal", "said why", "wrong", "hung"

TOLERANCE = 1e-9

REFUSALS = (DataError, JobError, ModelError, OptimizerError, ScriptError)
"""Any other error is an exception that one process does not raise, or a lost process."""

SYMPTOMS = ("have diverged", "reads gradients after", "RuntimeError in the backward pass")
"""These errors give no reason. They blame a script that is the same on both machines, or pass on PyTorch's error."""


class Verdict(NamedTuple):
    kind: str
    detail: str = ""

    @property
    def is_failure(self):
        return self.kind in (WRONG, HUNG)


def judge(machines, program, way):
    """Run the program, and compare its weights, buffers and losses on each machine with those of one process."""
    try:
        reports = machines.run(program, way)
    except Hang as hang:
        return Verdict(HUNG, str(hang))
    except EOFError, OSError:
        return Verdict(WRONG, "a process has died")
    return verdict_of(reports, in_one_process(program))


def verdict_of(reports, expected):
    if errors := [each.error for each in reports if each.error is not None]:
        is_refusal = isinstance(errors[0], REFUSALS) and not any(each in errors[0].what for each in SYMPTOMS)
        is_refusal |= "ran out of memory" in errors[0].what  # The run has ended with the program's own error.
        return Verdict(
            SAID_WHY if is_refusal else WRONG, f"{type(errors[0]).__name__}: {errors[0].what}".splitlines()[0]
        )
    results = [reports[0].result, *(each.result for each in reports[1:] if each.result is not None)]
    if not (difference := next(filter(None, (_first_difference(each, expected) for each in results)), "")):
        return Verdict(EQUAL, next((line for line in reversed(reports[0].messages)), ""))
    return Verdict(WRONG, difference)


def reduce(machines, program, way, verdict):
    """Drop each feature without which the program still fails. Return the smaller program and its verdict."""
    for name in program.names:
        smaller = program.without(name)
        if (
            smaller.names
            and in_one_process(smaller) is not None
            and (found := judge(machines, smaller, way)).is_failure
        ):
            program, verdict = smaller, found
    return program, verdict


def _first_difference(found, expected):
    for name, values in expected.items():
        if name not in found:
            return f"{name} is missing"
        own, right = (torch.tensor(each, dtype=torch.float64) for each in (found[name], values))
        if own.shape != right.shape:
            return f"{name} has the shape {tuple(own.shape)}"
        if not torch.allclose(own, right, rtol=TOLERANCE, atol=TOLERANCE):
            return f"{name} is off by {(own - right).abs().max():.2g}"
    return next((f"{name} is new" for name in found if name not in expected), "")
