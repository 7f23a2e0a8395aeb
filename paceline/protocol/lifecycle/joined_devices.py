"""What `paceline join --devices` does when it gets a signal, or when the process of one of its devices ends.

Each process answers signals as any machine does. A killed one is replaced, which restarts the run if it was needed.
"""

import math
import signal
from dataclasses import dataclass

from paceline.errors import Interrupted, StopRequested, Suspended

MAX_RESTARTS = 3
RESTART_WINDOW_S = 3600.0
"""A device that is killed more often within this time probably lacks memory, and ends the command."""

FAILURE_S = 60.0
"""After one process has failed, the others have this long to notice that, and to write the weights that they hold."""


@dataclass(frozen=True)
class Restart:
    device: int


@dataclass(frozen=True)
class SignalAll:
    number: int


class JoinedDevices:
    """Follows the processes of `count` devices until `exit_code` is set."""

    def __init__(self, count: int) -> None:
        self._count = count
        self._is_signalled = False
        self._codes: dict[int, int] = {}
        """By device, in the order of the exits."""
        self._restarted_s: list[list[float]] = [[] for _ in range(count)]
        self._kill_at_s = math.inf

    @property
    def is_leaving(self) -> bool:
        """Whether no process may join the run again."""
        return self._is_signalled or any(self._codes.values())

    @property
    def exit_code(self) -> int | None:
        """The first failure's code, or else that of device 0. A later device may be idle or spare."""
        if len(self._codes) < self._count:
            return None
        usual = Suspended.exit_code if Suspended.exit_code in self._codes.values() else self._codes[0]
        return next(filter(_is_failure, self._codes.values()), usual)

    def on_signal(self, number: int) -> list[Restart | SignalAll]:
        self._is_signalled = True
        return [SignalAll(number)]

    def on_exit(self, device: int, code: int, now_s: float) -> list[Restart | SignalAll]:
        """Take a process's exit code, or the negative number of the signal that has ended it."""
        if code < 0 and -code != signal.SIGINT and not (self._is_signalled or self._codes):
            recent = [each for each in self._restarted_s[device] if now_s - each < RESTART_WINDOW_S]
            if len(recent) < MAX_RESTARTS:
                self._restarted_s[device] = [*recent, now_s]
                return [Restart(device)]
        self._codes[device] = code = code if code >= 0 else 128 - code
        if _is_failure(code):
            self._kill_at_s = min(self._kill_at_s, now_s + FAILURE_S)
        elif code in (Suspended.exit_code, Interrupted.exit_code) and not self._is_signalled:
            return self.on_signal(signal.SIGTERM)  # The others would wait for this device.
        return []

    def tick(self, now_s: float) -> list[Restart | SignalAll]:
        return [SignalAll(signal.SIGKILL)] if now_s >= self._kill_at_s else []


def _is_failure(code: int) -> bool:
    return code not in (0, Suspended.exit_code, Interrupted.exit_code, StopRequested.exit_code)
