"""Set up a Python process of a checked command. `sitecustomize.py` calls this, so it must not import PyTorch."""

from __future__ import annotations

import functools
import os
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from paceline.check.sandbox import Sandbox
from paceline.launching.program import check_plan
from paceline.launching.program.channel import Channel
from paceline.launching.program.check_plan import CheckPlan

if TYPE_CHECKING:
    from paceline.check.recorder import Recorder

TRACKERS_OFF = {
    "WANDB_MODE": "disabled",
    "COMET_MODE": "offline",
    "COMET_START_ONLINE": "0",
    "NEPTUNE_MODE": "debug",
    "CLEARML_OFFLINE_MODE": "1",
    "SWANLAB_MODE": "disabled",
}
"""For a program that starts a tracker itself."""

recorder: Recorder | None = None
"""It exists once the process has imported PyTorch, or in a check of workers once it has joined."""


def start(after_import: Callable[[str, Callable[[Any], object]], None]) -> bool:
    """Protect the user's files, and arrange for recording. Return whether this run trains without paceline."""
    channel = Channel.of_this_process()
    assert channel is not None
    plan = channel.assignment.check
    assert plan is not None
    stages = channel.assignment.options.get("stage_folder", "")
    own_folders = [str(channel.folder.parent), plan.folder, plan.trace, plan.run_folder, stages]
    Sandbox(plan.sandbox, own_folders).install(after_import)
    os.environ.update(TRACKERS_OFF, MLFLOW_TRACKING_URI=f"sqlite:///{plan.folder}/mlflow.db")
    if channel.assignment.job["ddp"]:
        _seed_rank(channel.assignment.job["seed"], after_import)
    after_import("torch", lambda _: _start_recorder(channel, plan))
    check_plan.join = functools.cache(lambda: _join(channel, plan))
    return plan.role in ("first", "second")


def _seed_rank(seed: int, after_import: Callable[[str, Callable[[Any], object]], None]) -> None:
    """Neither torchrun nor `--ddp` seeds a program, but the runs of a check must draw alike."""
    seed += int(os.environ.get("RANK", "0"))
    after_import("random", lambda module: module.seed(seed))
    after_import("numpy.random", lambda module: module.seed(seed))
    after_import("torch", lambda module: module.manual_seed(seed))


def _start_recorder(channel: Channel, plan: CheckPlan) -> None:
    global recorder
    if plan.role in ("first", "second") or channel.assignment.job["ddp"]:
        from paceline.check.plain_recorder import PlainRecorder

        recorder = PlainRecorder(channel, plan)
    elif plan.role == "shared":
        from paceline.check.shared_recorder import SharedRecorder

        recorder = SharedRecorder(channel, plan)


def _join(channel: Channel, plan: CheckPlan) -> Any:
    """The workers' recorders start only now. They import most of paceline, which may itself be importing PyTorch."""
    global recorder
    if plan.role == "workers":
        from paceline.check.worker_recorder import WorkerRecorder

        recorder = WorkerRecorder(channel, plan)
    elif recorder is None:
        from paceline.check.reference import reference_for

        recorder = reference_for(channel, plan)
    return recorder.join()
