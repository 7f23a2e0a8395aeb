"""Set up a Python process of a checked command. `sitecustomize.py` calls this, so it must not import PyTorch."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from paceline.check.sandbox import SANDBOX, Sandbox
from paceline.launching.program.channel import Channel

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
"""It exists once the process has imported PyTorch."""


def start(after_import: Callable[[str, Callable[[Any], object]], None]) -> bool:
    """Protect the user's files, and arrange for recording. Return whether this run trains without paceline."""
    channel = Channel.of_this_process()
    assert channel is not None
    plan = channel.assignment.check
    assert plan is not None
    stages = channel.assignment.options.get("stage_folder", "")
    own_folders = [str(channel.folder.parent), plan.folder, plan.run_folder, stages]
    Sandbox(os.path.join(plan.folder, SANDBOX), own_folders).install(after_import)
    os.environ.update(TRACKERS_OFF, MLFLOW_TRACKING_URI=f"sqlite:///{plan.folder}/mlflow.db")
    after_import("torch", lambda _: _start_recorder(channel))
    return plan.role != "shared"


def _start_recorder(channel: Channel) -> None:
    from paceline.check.plain_recorder import PlainRecorder
    from paceline.check.shared_recorder import SharedRecorder

    global recorder
    plan = channel.assignment.check
    assert plan is not None
    recorder = SharedRecorder(channel, plan) if plan.role == "shared" else PlainRecorder(channel, plan)
