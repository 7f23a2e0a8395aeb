"""Take snapshots of a run folder. Nothing here writes to the folder or contacts the run's processes."""

import threading
import time
from pathlib import Path

from paceline.errors import JobError
from paceline.monitor.watch import federation, ranks, training
from paceline.monitor.watch.sampled_log import SampledLog
from paceline.monitor.watch.snapshot import MAX_METRICS, Snapshot
from paceline.store.events import event_types as ev
from paceline.store.events.event_log import paths
from paceline.utils.user_input import read_toml

REFRESH_S = 2.0
SAMPLE_BLOCKS = 512
SCAN_BYTES = 64_000_000
"""All logs share these two budgets of a refresh."""
CPU_SHARE = 0.01
"""The share of one core that repeated refreshes may use."""


class Monitor:
    """A thread-safe reader of a live or finished run. Raises JobError if `folder` is not a run folder."""

    def __init__(self, folder: Path) -> None:
        if not (folder / "events").is_dir():
            raise JobError(f"{str(folder)!r} is not a run folder", "give runs/NAME, a folder with events in it")
        self._folder = folder
        self._logs = {name: SampledLog(folder / "events" / f"{name}.jsonl") for name in ("launcher", "server-0")}
        self._lock = threading.RLock()
        self._latest = Snapshot()
        self._due_s = 0.0

    def latest(self) -> Snapshot:
        """Return a recent snapshot. All viewers share it, so the cost does not grow with their number."""
        with self._lock:
            if self._latest.scanning or time.monotonic() >= self._due_s:
                began_s = time.thread_time()
                self._latest = self.refresh()
                self._due_s = time.monotonic() + max(1.0, (time.thread_time() - began_s) / CPU_SHARE)
            return self._latest

    def complete(self) -> Snapshot:
        """Return a snapshot after searching the whole logs for the timeline's events."""
        return self.refresh(scan_bytes=2**62)

    def refresh(self, scan_bytes: int = SCAN_BYTES) -> Snapshot:
        """Read the logs again. The result is marked as `scanning` if they hold more than `scan_bytes` unread bytes."""
        with self._lock:
            logs = self._logs
            logs |= {name: SampledLog(path) for name, path in paths(self._folder).items() if name not in logs}
            for log in logs.values():
                log.refresh(max(32, SAMPLE_BLOCKS // len(logs)), scan_bytes // len(logs))
            if "server" in logs:
                algorithm = read_toml(self._folder / "federation.toml", "settings file").get("algorithm", "fedavg")
                run = federation.describe(logs["server"], str(algorithm), time.time())
            elif (job := logs["launcher"].last(ev.Job)) is not None and job.ddp:
                run = ranks.describe(logs, job, time.time())
            else:
                run = training.describe(logs, time.time())
            run.scanning = any(log.is_scanning for log in logs.values())
        if not run.state:
            run.state, run.detail = _state_of(run)
        run.name = self._folder.resolve().name.encode(errors="replace").decode()
        for chart in run.charts:
            chart.series = {name: points for name, points in chart.series.items() if points}
            chart.by_step = {name: points for name, points in chart.by_step.items() if points}
        run.charts = [chart for chart in run.charts if chart.series or chart.has_gaps]
        run.metrics = {c.metric: c.last for c in run.charts if c.kind == "metric" and c.last is not None}
        if "loss" in run.metrics and run.axis != "round":
            run.figures["loss"] = run.metrics["loss"]
        if len(run.metrics) >= MAX_METRICS:
            run.notes.append(f"Only the first {MAX_METRICS:,} metrics are shown.")
        if run.scanning:
            run.notes.append("The logs are still being read, so the timeline and rare metrics are incomplete.")
        if run.status == "silent":
            run.error = "The run has stopped writing events without recording its end. It may have been killed."
        return run


def _state_of(run: Snapshot) -> tuple[str, str]:
    """Describe a run that logs no state: it has ended or is silent, is a federation, or is of an older release."""
    if run.is_over and run.status != "paused":
        return "done", run.status
    return "training" if run.status == "running" else run.status, ""
