"""Decide what a run does when one of its checks fails: repair, return to the last state that passed, or stop.

A check describes what it has found in a `Finding`, and passes that to `RankMesh.on_finding`. Going on with a warning is
no outcome, so a check must be exact: a false alarm costs a restart.
"""

from dataclasses import dataclass
from enum import Enum, StrEnum

from paceline.utils.records import Record

FAILED_AUDIT = "parts of a batch have failed a check earlier in this run"
"""Why nothing is divided under `Precaution.WHOLE_BATCHES`."""


class Precaution(StrEnum):
    """A restriction under which the machines compute the result of one process. Run folders store the values."""

    WHOLE_BATCHES = "whole_batches"
    """No batch is divided into rows or micro-batches."""
    NO_SHORTCUTS = "no_shortcuts"
    """No machine skips a batch, goes ahead of a pass, or puts off a backward pass."""
    ALONE = "alone"
    """Machine 0 computes everything, which is right for any program."""


EFFECTS = {
    Precaution.WHOLE_BATCHES: "no batch is divided",
    Precaution.NO_SHORTCUTS: "the machines wait for each other's passes",
    Precaution.ALONE: "machine 0 trains alone",
}
"""How a restart announces each precaution."""


class Outcome(Enum):
    """What a run does about a finding."""

    REPAIR = "repair"
    """Nothing is suspect, and the check has changed the way in place."""
    RETURN = "return"
    """The script starts again from the last state that passed, under a further precaution."""
    STOP = "stop"
    """The run ends with an error, and keeps only the checkpoints that passed."""


@dataclass(frozen=True)
class Finding:
    """What a failed check knows.

    Attributes:
        cause: What has happened, as a clause that can begin an error.
        fix: What the user can change, so that the run needs no precaution.
        last_right_step: The number of optimizer steps after which the run's state is known to be right. For a fault
            in the current step, that is the number of steps so far. It is None if nothing is suspect, because the
            check has come in time and its caller continues in a way that is right.
        precaution: What would be right from here on. It is None if no way would be.
    """

    cause: str
    fix: str
    last_right_step: int | None
    precaution: Precaution | None = Precaution.ALONE


@dataclass
class Circumstances:
    """What the decision needs to know about the run. It is the same on all machines.

    Attributes:
        precautions: Those that earlier findings have imposed on the run.
        may_restart: Whether the run can start its script again.
        fits_alone: Whether machine 0 has the memory to train alone.
    """

    precautions: frozenset[Precaution] = frozenset()
    may_restart: bool = False
    fits_alone: bool = True


@dataclass(frozen=True)
class Decision:
    """An outcome, and the precaution that it adds. After a stop, that applies if the user resumes the run."""

    outcome: Outcome
    precaution: Precaution | None = None


class Verdict(Record):
    """What the run's server must know of a finding that has ended the run.

    Attributes:
        cause: That of the finding.
        right_updates: Checkpoints with more updates than this are suspect.
        precaution: What every later start of the run observes, if anything would help.
    """

    cause: str
    right_updates: int
    precaution: Precaution | None = None


def decide(finding: Finding, run: Circumstances) -> Decision:
    """Return what the run does about a finding.

    Each return adds a precaution that the run has not had, so it cannot loop.

    >>> late = Finding("a pass has changed a buffer", "", last_right_step=7, precaution=Precaution.NO_SHORTCUTS)
    >>> decide(late, Circumstances(may_restart=True)).precaution.value
    'no_shortcuts'
    >>> decide(late, Circumstances(frozenset({Precaution.NO_SHORTCUTS}), may_restart=True)).precaution.value
    'alone'
    """
    if finding.last_right_step is None:
        return Decision(Outcome.REPAIR)
    if finding.precaution is None or Precaution.ALONE in run.precautions:
        return Decision(Outcome.STOP)
    has_failed_before = finding.precaution in run.precautions
    precaution = Precaution.ALONE if has_failed_before else finding.precaution
    if precaution is Precaution.ALONE and not run.fits_alone:
        return Decision(Outcome.STOP)
    return Decision(Outcome.RETURN if run.may_restart else Outcome.STOP, precaution)
