"""Watch several child processes: pass on their output, report their exits, and kill them at a deadline."""

import math
import select
import signal
import time
from collections.abc import Callable

from paceline.supervisor.child import POLL_S, Child

READ_S = 0.05
"""A poll turns from a process that keeps printing after this long, so that signals and exits are not delayed."""


class Supervisor[Key, Process: Child]:
    """The running children of one owner. Call `add` for each, then `poll` regularly, and finally `close`.

    Args:
        show: Gets a child's key and its new output. Empty output follows its exit.

    Attributes:
        running: The children whose exit `poll` has not returned yet, in the order of their start.
    """

    def __init__(self, show: Callable[[Key, bytes], object] = lambda *_: None) -> None:
        self.running: dict[Key, Process] = {}
        self._show = show
        self._kill_at_s = math.inf

    @property
    def is_stopping(self) -> bool:
        """Whether `kill_after` has set a deadline."""
        return self._kill_at_s < math.inf

    def add(self, key: Key, child: Process) -> None:
        """Watch a child that has just been started."""
        if not self.running:  # A restart does not inherit the deadline of the processes that it replaces.
            self._kill_at_s = math.inf
        self.running[key] = child

    def poll(self, timeout_s: float = 0.0) -> list[tuple[Key, Process, int]]:
        """Wait up to `timeout_s` for output, and show it. Return the children that have exited, with their codes."""
        if timeout_s:
            self._wait_for_output(timeout_s)
        if time.monotonic() >= self._kill_at_s:
            self.send_signal(signal.SIGKILL)
        exits = []
        for key, child in self.running.items():
            code = child.poll()  # This comes first, so that the read finds all that an exited process has written.
            self._read(key, child)
            if code is not None:
                self._show(key, b"")
                exits.append((key, child, code))
        # A signal may interrupt `show` on a blocked terminal. Until here, the next poll would find the same exits.
        for key, _, _ in exits:
            self._forget(key)
        return exits

    def send_signal(self, number: int) -> None:
        """Signal all running children."""
        for child in self.running.values():
            child.send_signal(number)

    def kill_after(self, grace_s: float) -> None:
        """Let `poll` kill the children that are still running after `grace_s`. An earlier deadline stays."""
        self._kill_at_s = min(self._kill_at_s, time.monotonic() + grace_s)

    def close(self, grace_s: float = 0.0) -> None:
        """Give the children `grace_s` to exit by themselves, and kill the rest. Their output is no longer shown."""
        deadline_s = time.monotonic() + grace_s
        for key, child in list(self.running.items()):
            if grace_s:
                child.wait(deadline_s - time.monotonic())
            child.kill()
            self._forget(key)

    def _wait_for_output(self, timeout_s: float) -> None:
        outputs = [each.output for each in self.running.values() if each.output and not each.output.has_ended]
        poller = select.poll()  # select.select() fails for descriptors above 1023.
        for output in outputs:
            poller.register(output.reader, select.POLLIN)
        # Once all pipes have ended, the exits are about to follow.
        poller.poll(1000 * (timeout_s if outputs else POLL_S))

    def _read(self, key: Key, child: Child) -> None:
        until_s = time.monotonic() + READ_S
        while child.output is not None and (data := child.output.take()):
            self._show(key, data)
            if time.monotonic() > until_s:
                return

    def _forget(self, key: Key) -> None:
        if (output := self.running.pop(key).output) is not None:
            output.close()
