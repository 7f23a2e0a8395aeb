"""The tracker's process: send new events until the run's status arrives on standard input."""

import contextlib
import functools
import os
import signal
import sys
import threading
import tomllib
import traceback
from collections.abc import Callable
from pathlib import Path

import msgspec

from paceline.monitor.trackers.clients import TRACKERS, TensorBoard
from paceline.monitor.trackers.points import PointReader
from paceline.monitor.trackers.process import FINISH_S, log_file
from paceline.store.events.event_log import paths
from paceline.store.events.logged_status import has_ended_early
from paceline.utils import signals
from paceline.utils.atomic_files import write_file
from paceline.utils.log import PREFIX

POLL_S = 1.0
RETRY_S = 30.0


class Sent(msgspec.Struct):
    """Lets a resume continue the tracker's run. `until_s` has the time of each process's last forwarded event."""

    run_id: str = ""
    until_s: dict[str, float] = {}


class Forwarder:
    def __init__(self, name: str, settings_file: Path, warn: Callable[[str], object]) -> None:
        self._name = name
        self._folder = settings_file.parent
        self._warn = warn
        self._settings = tomllib.loads(settings_file.read_text("utf-8"))
        self._settings.pop("argv", None)  # A command line may hold secrets.
        self._file = log_file(self._folder, name).with_suffix(".json")
        self._sent = Sent()
        with contextlib.suppress(FileNotFoundError, msgspec.DecodeError):
            self._sent = msgspec.json.decode(self._file.read_bytes(), type=Sent)
        self._status = ""
        self._ended = threading.Event()
        self._has_warned = False

    def end(self, status: str) -> None:
        """Let `run` return once it has sent everything."""
        self._status = status
        self._ended.set()

    def run(self) -> None:
        tracker = self._retry(lambda: TRACKERS[self._name](self._folder, self._settings, self._sent.run_id))
        self._sent.run_id = tracker.run_id
        if isinstance(tracker, TensorBoard):
            self._sent.until_s.clear()
        self._retry(self._save)
        readers: dict[str, PointReader] = {}
        while True:
            had_ended = self._ended.is_set()
            is_idle = True
            for name, path in paths(self._folder).items():
                reader = readers.setdefault(name, PointReader(path, self._sent.until_s.get(name, 0.0)))
                points = self._retry(reader.read)
                if reader.was_rolled_back and isinstance(tracker, TensorBoard):
                    self._retry(tracker.purge)
                    readers = {}
                    self._sent.until_s = {}
                    is_idle = False
                    break
                is_idle &= points is None
                if points:
                    self._retry(functools.partial(tracker.log, points))
                    self._sent.until_s[name] = reader.until_s
                    self._retry(self._save)
            if is_idle and had_ended:
                break
            if is_idle:
                self._ended.wait(POLL_S)
        if self._status == "failed" or any(reader.has_failure for reader in readers.values()):
            tracker.close("failed")
        else:
            tracker.close("interrupted" if has_ended_early(self._folder) else self._status)

    def _save(self) -> None:
        write_file(self._file, msgspec.json.encode(self._sent), False)

    def _retry[Result](self, call: Callable[[], Result]) -> Result:
        """Repeat a failing call while the run lasts, and once more after its end."""
        while True:
            had_ended = self._ended.is_set()
            try:
                return call()
            except Exception as error:
                if not self._has_warned:
                    self._has_warned = True
                    self._warn(f"{self._name} failed, which does not affect training: {type(error).__name__}: {error}")
                if had_ended:
                    raise
                traceback.print_exc()
                self._ended.wait(RETRY_S)


def main(name: str, settings_file: str) -> None:
    terminal = os.dup(2)
    os.dup2(1, 2)  # The client's output goes to the log file.
    signals.ignore(signals.SIGTERM, in_children=False)  # A scheduler signals all processes. The run ends this one.

    def warn(text: str) -> None:
        with contextlib.suppress(OSError):
            os.write(terminal, f"{PREFIX}{text}\n".encode(errors="backslashreplace"))

    def wait_for_status() -> None:
        forwarder.end(os.read(0, 64).decode().strip() or "failed")
        signal.alarm(int(2 * FINISH_S))  # Ends a hanging client even if the run's process was killed.

    forwarder = Forwarder(name, Path(settings_file), warn)
    threading.Thread(target=wait_for_status, daemon=True).start()
    forwarder.run()


if __name__ == "__main__":
    main(*sys.argv[1:])
