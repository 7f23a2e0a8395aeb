"""Exceptions, each with the problem, its fix and the exit code of the command line.

| code | meaning |
|---|---|
| 0 | the run finished |
| 1 | the user's script raised |
| 2 | a setting, path or model is wrong; nothing was trained |
| 3 | a worker failed and `on_failure` is "stop", or no worker is left |
| 4 | a server failed |
| 5 | a timeout expired |
| 6 | a loss or gradient was not finite and `on_nan` is "stop" |
| 7 | a network error: a bad address, token or frame |
| 8 | the final weights could not be saved |
| 75 | ended by SIGTERM or SIGHUP after saving a checkpoint; continue with `paceline train --resume RUN` |
| 130, 143 | ended by Ctrl-C or `paceline stop`, or by SIGTERM without a checkpoint |
"""

from paceline.utils.advice import reworded

ACCEPT_FIX = "To continue with the change on purpose, resume with --accept-changes"

MAX_LISTED_CHOICES = 20
"""A longer list would bury the suggestion that precedes it."""


class PacelineError(Exception):
    """The base of all paceline errors.

    Args:
        what: The problem, with the offending value.
        fix: What the user can do about it.
    """

    exit_code = 2

    def __init__(self, what: str, fix: str = "") -> None:
        fix = reworded(fix)
        super().__init__(what, fix)
        self.what = what
        self.fix = fix

    def __str__(self) -> str:
        return f"{self.what}; {self.fix}" if self.fix else self.what


class JobError(PacelineError):
    """A setting is unknown, of the wrong type, or out of range."""


class ScriptError(PacelineError):
    """The script or its train function cannot be found, imported or called with one worker."""


class VersionError(PacelineError, ImportError):
    """The installed version of another library lacks something that paceline needs."""


class ModelError(PacelineError):
    """The model differs between workers, or a parameter was replaced after `prepare`."""


class OptimizerError(PacelineError):
    """The optimizer cannot run with these settings, or does not match the model."""


class DataError(PacelineError):
    """The loader cannot be split among the workers."""


class ResumeError(PacelineError):
    """The script cannot continue from the checkpoint as the uninterrupted run would."""


class TrainError(PacelineError):
    """The user's train function raised."""

    exit_code = 1


class WayTooLarge(TrainError):
    """A machine ran out of memory in the first step. The run restarts, and its machines choose a smaller way."""


class TooFewMachines(WayTooLarge):
    """The model does not fit on those of a range of `machines` that are present. The run waits for another one."""


class CheckFailed(TrainError):
    """A check has found that the machines do not compute the result of one process."""


class WrongWay(CheckFailed):
    """A check has failed. The run restarts from the last state that passed, and its machines take a safer way."""


class NoPlace(PacelineError):
    """A worker cannot join, because the run is full or has ended."""


class RunOver(NoPlace):
    """A worker cannot join, because the run has ended."""


class RunRestarting(RunOver):
    """The run's servers have ended, and are about to resume from a checkpoint. `join` waits for them."""


class WorkerLost(PacelineError):
    """A worker died, or its heartbeat timed out."""

    exit_code = 3


class ServerLost(PacelineError):
    """A server died, or its heartbeat timed out."""

    exit_code = 4


class MachinesChanged(ServerLost):
    """A range of `machines` has lost a machine or takes one in. The run restarts, which does not count as a failure."""


class CheckpointUnusable(ServerLost):
    """An automatic restart cannot continue from its checkpoint. The run restarts again, from the beginning."""


class TimedOut(PacelineError):
    """A wait exceeded its time limit."""

    exit_code = 5


class NonFiniteError(PacelineError):
    """A gradient held a NaN or an infinity."""

    exit_code = 6


class AddressError(PacelineError):
    """An address cannot be parsed, bound or reached."""

    exit_code = 7


class AuthError(PacelineError):
    """A peer did not prove that it knows the job token."""

    exit_code = 7


class FrameError(PacelineError):
    """A frame was corrupt, truncated, oversize, or of an unknown kind."""

    exit_code = 7


class SaveError(PacelineError):
    """The run's folder cannot be written."""

    exit_code = 8


class Interrupted(PacelineError):
    """The run was ended by a signal."""

    exit_code = 143


class StopRequested(Interrupted):
    """`paceline stop` has ended the run. That counts as Ctrl-C, so schedulers do not requeue it."""

    exit_code = 130


class SiteStopped(Interrupted):
    """SIGTERM has ended a site of a federation. That is its normal end, because its state is always on disk."""


class LeftOffline(Interrupted):
    """A signal has ended a joined worker while it was trying to reconnect to its run."""


class InterruptedOffline(LeftOffline):
    """Ctrl-C has ended a joined worker while it was trying to reconnect to its run."""

    exit_code = 130


class Suspended(PacelineError):
    """The run was preempted, and saved a checkpoint from which it can resume."""

    exit_code = 75


class Stopped(SystemExit):
    """Ends a script, with exit code 0, that keeps stepping after training has stopped for all workers."""


class SettingWarning(UserWarning):
    """A federation's setting misses its purpose in part: initial weights are ignored, or masked updates saturate."""


def exit_message(error: PacelineError) -> str:
    """Return what a process prints before it exits with this error. An orderly stop is not called an error.

    >>> print(exit_message(Suspended("the run was saved", "resume it")))
    paceline: the run was saved; resume it
    >>> print(exit_message(SaveError("the disk is full", "free some space")))
    error: the disk is full
      fix: free some space
    """
    if isinstance(error, Suspended | StopRequested | SiteStopped):
        return f"paceline: {error}"
    return reworded(f"error: {error.what}" + (f"\n  fix: {error.fix}" if error.fix else ""))


def by_name(name: str) -> type[PacelineError]:
    """Return the error class of this name, or TrainError. Errors cross the wire under their public class names.

    >>> by_name("WorkerLost").exit_code
    3
    >>> by_name("ZeroDivisionError").__name__
    'TrainError'
    """
    found = globals().get(name)
    return found if isinstance(found, type) and issubclass(found, PacelineError) else TrainError


def nearest(word: str, choices: list[str]) -> str:
    """Return a fix that suggests the closest choice. It lists all of them if they are few, or if none is close.

    >>> nearest("qourum", ["bsp", "quorum"])
    "did you mean 'quorum'? Known: bsp, quorum"
    """
    import difflib

    alike = {choice.lower(): choice for choice in choices}
    close = [alike[found] for found in difflib.get_close_matches(word.lower(), alike, n=1, cutoff=0.5)]
    known = "Known: " + ", ".join(choices)
    if not close:
        return known
    question = f"did you mean {close[0]!r}?"
    return question if len(choices) > MAX_LISTED_CHOICES else f"{question} {known}"
