"""Connect a worker to the guards of a resumed run: the data fingerprint, and the protection of the script's files."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from paceline.train.context import WorkerContext
from paceline.train.data.data_fingerprint import DataFingerprint
from paceline.train.patches.file_writes import FileGuard


def guard_resume(context: WorkerContext, loader: Any, owner: str) -> None:
    """Call this at the end of `prepare`. `owner` is that of `DataFingerprint`."""
    job, state = context.job, context.state

    def is_protected(path: str, is_text: bool) -> bool:
        in_loop = context.loader is not None and context.loader.epoch >= 0  # Text before it is a log or the settings.
        is_of_run = Path(path).with_name("events").joinpath("server-0.jsonl").exists()
        return state.is_replaying and (in_loop or not is_text) and not is_of_run

    if any(job.saves) or (state.position is not None and not state.is_joining):
        state.data = DataFingerprint(loader, owner)
    if state.is_replaying and job.patch_torch:
        guard = FileGuard(is_protected, "while completed epochs replay")
        state.on_replay_end = lambda: guard.close(continues=True)
        context.cleanup.callback(guard.close)
