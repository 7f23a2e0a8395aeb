"""The only module that sets signal handlers. `protocol/lifecycle/state_machine.py` decides what a signal does.

Python runs a handler between any two bytecodes of the main thread, perhaps while that holds a lock. The handlers of an
`EventQueue` therefore only queue the signal. Python runs no handler at all while the main thread waits in C++, as it
does during a GPU's backward pass. A thread therefore also reads the signals from the interpreter's wake-up pipe.

Wherever SIGTERM is handled, a closed terminal (SIGHUP) counts as one SIGTERM. Outside the main thread, where Python
allows no handlers, nothing here sets one.
"""

import contextlib
import itertools
import os
import queue
import signal
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from signal import SIGINT as SIGINT
from signal import SIGTERM as SIGTERM
from types import FrameType
from typing import Any

from paceline.utils.posix import discard_closed_output

BLOCKED_S = 3.0
"""If a polled signal has waited for this long, the main thread is blocked, and the next one interrupts it anywhere."""


class Blocked(KeyboardInterrupt):
    """Ends a call that has kept the main thread from answering an earlier signal."""


class EventQueue[Event]:
    """Signals and other events, in the order of their arrival. Any thread may `put`, and one thread calls `get`."""

    def __init__(self) -> None:
        self._queue: queue.SimpleQueue[tuple[Event, int, int]] = queue.SimpleQueue()  # A handler may use this kind.
        self._counters: defaultdict[tuple[str, int], Iterator[int]] = defaultdict(lambda: itertools.count(1))
        self._delivered: Counter[int] = Counter()
        self._waiting_since_s: float | None = None

    def put(self, event: Event) -> None:
        self._queue.put((event, 0, 0))

    def get(self, timeout_s: float | None = 0.0) -> Event | None:
        """Return the next event, or None after `timeout_s`."""
        self._waiting_since_s = None
        with contextlib.suppress(queue.Empty):
            while True:
                event, number, count = self._queue.get(timeout=timeout_s)
                if not number or count > self._delivered[number]:  # Both the handler and the pipe report a signal.
                    self._delivered[number] = count
                    return event
        return None

    @contextlib.contextmanager
    def listening(
        self,
        number: int,
        event: Event,
        then: Callable[[FrameType | None], object] = lambda _: None,
        is_over: Callable[[], bool] | None = None,
    ) -> Iterator[None]:
        """Queue `event` at each signal during the block, whatever the main thread is doing.

        Args:
            then: Gets the interrupted frame once the main thread runs Python again. It may raise there.
            is_over: For a block that may outlast its run. Once this holds, the previous handler gets the signal.
        """

        def on_signal(frame: FrameType | None) -> None:
            self._put_signal("handler", number, event)
            then(frame)

        handler = _Handler(on_signal, lambda source: self._put_signal(source, number, event), is_over)
        with _wakeups.reading(), _installed(number, handler):
            yield

    @contextlib.contextmanager
    def polling(self, number: int, event: Event, may_interrupt: bool = True) -> Iterator[None]:
        """Queue `event` at each signal, for a main thread that calls `get` itself.

        If the program ignores SIGINT, or has a handler that raises no KeyboardInterrupt, that signal is no event.
        A signal that `may_interrupt` raises `Blocked` instead if an earlier one has waited for `BLOCKED_S`.
        """
        previous: Any = signal.getsignal(number)

        def on_signal(frame: FrameType | None) -> None:
            if number == SIGINT:
                with contextlib.suppress(KeyboardInterrupt):
                    previous(number, frame)
                    return
            since_s = self._waiting_since_s
            self._waiting_since_s = self._waiting_since_s or time.monotonic()
            if may_interrupt and since_s is not None and time.monotonic() - since_s >= BLOCKED_S:
                raise Blocked
            self.put(event)

        is_wanted = number != SIGINT or callable(previous)
        with _installed(number, _Handler(on_signal)) if is_wanted else contextlib.nullcontext():
            yield

    def _put_signal(self, source: str, number: int, event: Event) -> None:
        self._queue.put((event, number, 1 if source == "hangup" else next(self._counters[source, number])))


def raising(error: Callable[[], BaseException]) -> contextlib.AbstractContextManager[None]:
    """Raise an error in the main thread at SIGTERM, as Python does at Ctrl-C, for a process with nothing to save."""

    def on_signal(_: FrameType | None) -> None:
        raise error()

    return _installed(SIGTERM, _Handler(on_signal))


def forward_sigterm_to(children: set[int]) -> None:
    """From now on, pass SIGTERM on to the current `children`, or exit if there are none. This starts no thread."""
    owner = os.getpid()

    def forward(*_: object) -> None:
        if os.getpid() != owner or not children:
            os._exit(128 + SIGTERM)
        for pid in children:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, SIGTERM)

    signal.signal(SIGTERM, forward)


def ignore(number: int, in_children: bool = True) -> None:
    """Ignore a signal from now on, by default also in the programs that this process starts."""
    if is_main_thread():
        signal.signal(number, signal.SIG_IGN if in_children else lambda *_: None)


def leave_to_parent() -> None:
    """Drop the inherited handlers in a forked helper. Its parent gets SIGHUP too, and then ends it."""
    signal.signal(SIGTERM, signal.SIG_DFL)
    if _may_handle_hangup():
        ignore(signal.SIGHUP)


def has_foreign_handler(number: int) -> bool:
    """Return whether the signal goes to a Python function that paceline has not set."""
    handler = signal.getsignal(number)
    return callable(handler) and not isinstance(handler, _Handler)


def interrupt_main_thread() -> None:
    """Send SIGINT to the main thread, which also wakes it from a system call."""
    signal.pthread_kill(threading.main_thread().ident or 0, SIGINT)


def is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


class _Handler:
    """Calls `on_signal` in the main thread. While it is installed, the pipe's thread calls `on_wakeup`."""

    def __init__(
        self,
        on_signal: Callable[[FrameType | None], object],
        on_wakeup: Callable[[str], object] = lambda _: None,
        is_over: Callable[[], bool] | None = None,
    ) -> None:
        self.on_signal = on_signal
        self.on_wakeup = on_wakeup
        self.is_over = is_over
        self.previous: Any = signal.SIG_DFL
        self._owner = os.getpid()

    def __call__(self, number: int, frame: FrameType | None) -> None:
        is_inherited = os.getpid() != self._owner and number == SIGTERM  # `terminate()` must end a forked process.
        if is_inherited or (self.is_over is not None and self.is_over()):
            signal.signal(number, signal.SIG_DFL if self.is_over is None else self.previous)
            signal.raise_signal(number)
        else:
            self.on_signal(frame)


@contextlib.contextmanager
def _installed(number: int, handler: _Handler) -> Iterator[None]:
    if not is_main_thread():
        yield
        return
    handler.previous = signal.signal(number, handler) or signal.SIG_DFL
    hangup = signal.signal(signal.SIGHUP, _on_hangup) if number == SIGTERM and _may_handle_hangup() else None
    try:
        yield
    finally:
        if is_main_thread() and (handler.is_over is None or signal.getsignal(number) is handler):
            signal.signal(number, handler.previous)
            if hangup is not None:
                signal.signal(signal.SIGHUP, hangup)


def _may_handle_hangup() -> bool:
    """paceline may not handle SIGHUP under `nohup`, or if the script has its own handler."""
    return signal.getsignal(signal.SIGHUP) in (signal.SIG_DFL, _on_hangup)


def _on_hangup(*_: object) -> None:
    """Raise one SIGTERM, although both the shell and the kernel may report a closed terminal."""
    ignore(signal.SIGHUP)
    discard_closed_output()
    signal.raise_signal(SIGTERM)


class _WakeupPipe:
    """Reads the signal numbers that the interpreter writes at once, in whichever thread receives the signal."""

    def __init__(self) -> None:
        self._ends: tuple[int, int] | None = None
        self._users = 0
        self._masks: dict[int, Any] = {}
        os.register_at_fork(before=self._block, after_in_parent=self._unblock, after_in_child=self._forget)

    @contextlib.contextmanager
    def reading(self) -> Iterator[None]:
        """Use the pipe during the block, unless the program has one of its own, as an asyncio loop may."""
        if not is_main_thread():
            yield
            return
        if self._ends is None:
            self._ends = os.pipe()
            os.set_blocking(self._ends[1], False)
            threading.Thread(target=self._read, args=self._ends[:1], name="paceline-signals", daemon=True).start()
        ends = self._ends
        self._users += 1
        self._replace(-1, ends[1])
        try:
            yield
        finally:
            if ends is self._ends:  # Otherwise this is a forked process.
                self._users -= 1
                if not self._users and is_main_thread():
                    self._replace(ends[1], -1)

    @staticmethod
    def _replace(old: int, new: int) -> None:
        if (found := signal.set_wakeup_fd(new)) not in (old, new):
            with contextlib.suppress(OSError, ValueError):  # Its owner has closed it.
                signal.set_wakeup_fd(found)

    @staticmethod
    def _read(descriptor: int) -> None:
        while numbers := os.read(descriptor, 64):
            for number in numbers:
                if is_hangup := signal.getsignal(number) is _on_hangup:
                    discard_closed_output()
                if isinstance(handler := signal.getsignal(SIGTERM if is_hangup else number), _Handler):
                    handler.on_wakeup("hangup" if is_hangup else "pipe")

    def _block(self) -> None:
        """Until a forked process has dropped the pipe, its signals would look like those of its parent."""
        if self._ends is not None:
            numbers = SIGINT, SIGTERM, signal.SIGHUP
            self._masks[threading.get_ident()] = signal.pthread_sigmask(signal.SIG_BLOCK, numbers)

    def _unblock(self) -> None:
        if (mask := self._masks.pop(threading.get_ident(), None)) is not None:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def _forget(self) -> None:
        if (ends := self._ends) is not None:
            self._ends = None
            self._users = 0
            self._replace(ends[1], -1)
            for end in ends:
                os.close(end)
        self._unblock()


_wakeups = _WakeupPipe()
