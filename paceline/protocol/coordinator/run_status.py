"""Derive the run's `Status` from the coordinator's state."""

from collections.abc import Iterable

from paceline.protocol.coordinator.state import RunState
from paceline.protocol.status import Status


def run_status(run: RunState, machines: Status | None = None) -> Status:
    """Return the status that follows from the coordinator's state.

    `machines` is what the run's machines wait for, if anything. The coordinator knows only whole workers. Periodic
    checkpoints are written while the run trains, so "saving" means the last checkpoint or the final weights.
    """
    if run.phase == "ended":
        return Status("stopping")
    is_held_up = machines is not None and machines.state == "paused"
    holdup = f"; {machines.detail}" if machines is not None and is_held_up else ""
    if run.phase == "saving":
        return Status("saving", f"the final weights{holdup}")
    if run.checkpoints.last is not None:
        sequel = "restarts" if run.is_regrouping else "ends"
        return Status("saving", f"checkpoint {run.checkpoints.last}, after which the run {sequel}{holdup}")
    if run.interrupted:
        detail = "the script finishes its step" if run.is_pooled else "the workers finish their steps"
        return Status("stopping", detail + holdup)
    if machines is not None and is_held_up:
        return machines
    if run.phase != "running" and run.training_phase:
        return Status("training", "preparing the next training phase")
    if run.phase != "running":
        return (
            machines
            if machines is not None and machines.state == "starting"
            else Status("starting", _start_detail(run))
        )
    return _training_status(run, "" if machines is None else machines.detail)


def _start_detail(run: RunState) -> str:
    if run.phase != "gathering":
        return "loading the weights"
    if run.is_pooled:
        return "the script is loading its model and data"
    if absent := run.expected - run.connected:
        return f"waiting for {_workers(absent)} to join" if any(map(run.admission.is_external, absent)) else ""
    return f"waiting for {_workers(run.expected)} to call prepare()" if run.expected else ""


def _training_status(run: RunState, machines_detail: str) -> Status:
    assert run.training is not None
    training = run.training.updates.workers.keys()
    if run.is_pooled and not (training or run.ending):
        return Status("paused", "waiting for the machines to join again")
    if run.missing.reasons:
        # The others reach the end of the epoch, which stays open for the lost workers' own data.
        is_paused = training <= run.training.epochs.dispatcher.stalled.keys()
        detail = f"waiting for a replacement for {_workers(run.missing.reasons)}"
        return Status("paused" if is_paused else "training", detail)
    if training or run.ending:
        return Status("training", machines_detail)
    if absent := run.training.backend.absent:
        return Status("paused", f"waiting for {_workers(absent)} to reconnect with the weights")
    if run.loading:
        return Status("paused", f"waiting for {_workers(run.loading)} to call prepare()")
    return Status("paused", "waiting for a worker to join")


def _workers(ranks: Iterable[int]) -> str:
    """
    >>> _workers([1]), _workers({2, 0}), _workers(range(9))
    ('worker 1', 'workers 0, 2', '9 workers')
    """
    names = [str(rank) for rank in sorted(ranks)]
    return f"{len(names)} workers" if len(names) > 4 else f"worker{'s' * (len(names) > 1)} {', '.join(names)}"
