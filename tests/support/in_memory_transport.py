"""A deterministic in-memory replacement for the transport's sockets and clock.

Real clients and servers run as threads, but only the one that holds the baton runs. Links are queues. The test (the
"player") picks each event and advances time, so a seed fixes the schedule. `Network.installed()` applies the patches.
"""

import contextlib
import random
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import msgspec
import pytest

from paceline.links import transport
from paceline.protocol import messages as m

_encode = msgspec.msgpack.Encoder().encode


class Killed(BaseException):
    """Raised in the thread of a process that has died, to end it."""


class Frame:
    """A frame in flight; no message means end of stream. The payload must not change until it has arrived."""

    def __init__(self, message: bytes = b"", payload: Sequence[memoryview] = (), priority: int | None = None) -> None:
        self.message = message
        self.payload = payload
        self.priority = priority


class End:
    """An end of a connection, which stands for a socket. `frames` are on their way to it."""

    def __init__(self, network: Network) -> None:
        self.other: End = self
        self.link: Link | None = None
        self.frames: deque[Frame] = deque()
        self.is_closed = False
        network.ends.append(self)

    def close(self) -> None:
        if not self.is_closed:
            self.is_closed = True
            self.other.frames.append(Frame())
            self.frames.clear()


class Link:
    """The in-memory version of the transport's link."""

    def __init__(self, loop: Loop, end: End, decoder: Any, handlers: dict[str, Any]) -> None:
        self.peer: Any = None
        self.bytes_in = self.bytes_out = self.pending_bytes = 0
        self.last_received = loop.network.now_s
        self.closed = self.is_tunnelled = False
        self.loop = loop
        self._end = end
        self._decoder = decoder
        self._handlers = handlers
        end.link = self

    def send(self, message: Any, payload: Sequence[Any] = (), priority: int | None = None) -> None:
        if self.closed or isinstance(message, m.Heartbeat):  # `Network.pass_time` is heard in its place
            return
        views = [view.cast("B") for part in payload if (view := memoryview(part)).nbytes]
        frame = Frame(_encode(message), views, priority)
        self.bytes_out += len(frame.message) + sum(view.nbytes for view in views)
        if not self._end.other.is_closed:
            self._end.other.frames.append(frame)
        if (on_drained := self._handlers.get("on_drained")) is not None:
            on_drained(self)

    def pace(self, bits_per_s: float) -> None:
        pass

    def push_on(self) -> None:
        pass

    def close(self, error: Exception | None = None) -> None:
        if not self.closed:
            self.closed = True
            self._end.close()
            self._handlers["on_closed"](self, error)

    def detach(self) -> End:
        self.closed = True
        return self._end

    def deliver(self) -> None:
        """Take in a frame: the first, or one that may overtake those before it."""
        frames, place = self._end.frames, 0
        while (
            place + 1 < len(frames)
            and frames[place].priority is not None
            and _overtakes(frames[place + 1], frames[place])
            and self.loop.network.rng.random() < 0.5
        ):
            place += 1
        frame = frames[place]
        del frames[place]
        if self.closed:
            return
        self.last_received = self.loop.network.now_s
        if not frame.message:
            self.close()
            return
        try:
            message, room = self._decoder.decode(frame.message), None
            self.bytes_in += len(frame.message)
            if frame.payload:
                nbytes = sum(view.nbytes for view in frame.payload)
                room = self._handlers["allocate"](message, nbytes).cast("B")
                self.bytes_in += nbytes
                assert room.nbytes == nbytes
                start = 0
                for view in frame.payload:
                    room[start : start + view.nbytes] = view
                    start += view.nbytes
            for each in message if isinstance(message, list) else [message]:
                if not self.closed:
                    self._handlers["on_message"](self, each, room)
        except Exception as error:
            self.loop.on_error(error, self)
            self.close(error)


def _overtakes(later: Frame, earlier: Frame) -> bool:
    """Whether a frame may arrive before one that waits for its turn."""
    assert earlier.priority is not None
    return bool(later.message) and (later.priority is None or later.priority < earlier.priority)


def _raise_unowned(error: Exception, link: Link | None) -> None:
    if link is None:
        raise error


class Loop:
    """The in-memory event loop of one process. The player decides when each callback runs."""

    def __init__(self, network: Network, on_error: Callable[[Exception, Any], object] = _raise_unowned) -> None:
        self.network = network
        self.on_error = on_error
        self.idle_s = self.spun_s = 0.0
        self.process = network.running
        self.refused: list[Exception] = []
        self.calls: deque[tuple[Callable[..., object], tuple[Any, ...]]] = deque()
        self.timers: list[list[Any]] = []
        self.reminders: list[Callable[[], object]] = []
        self._has_ended = threading.Event()
        network.loops.append(self)

    def attach(self, sock: End, decoder: Any, **handlers: Any) -> Link:
        return Link(self, sock, decoder, handlers)

    def listen(self, listener: str, token: bytes, on_peer: Callable[[Any], object]) -> None:
        self.network.listeners[listener] = on_peer

    def call_soon(self, call: Callable[..., object], *args: Any) -> None:
        self.calls.append((call, args))

    def call(self, call: Callable[..., object], *args: Any) -> None:
        call(*args)

    def call_after(self, delay_s: float, call: Callable[[], object]) -> None:
        """Any time may have passed when the player says so."""
        self.reminders.append(call)

    def call_every(self, period_s: float, call: Callable[[], object]) -> None:
        self.timers.append([self.network.now_s + period_s, period_s, call])

    call_steadily = call_every

    def run_blocking(self, work: Callable[..., Any], *args: Any) -> Any:
        return work(*args)

    def drive(self, until: Callable[[], Any]) -> Any:
        return self.network.wait(until)

    def run(self) -> None:
        if threading.current_thread() is not self.process.thread:
            self._has_ended.wait()  # the player does what this thread would do
            return
        self.network.wait(self._has_ended.is_set)
        self._close()

    def stop(self) -> None:
        if self.process is self.network.running or self.process.is_dead:
            self._has_ended.set()
            self._close()
        else:
            self.call_soon(self._has_ended.set)  # after what there is to do before

    @property
    def hears(self) -> bool:
        return not (self._has_ended.is_set() or self.process.is_away)

    def _close(self) -> None:
        for end in self.network.ends:
            if end.link is not None and end.link.loop is self:
                end.link.closed = True
                end.close()


class Process:
    """A thread that runs only while it holds the baton. `found` is the result or error of its last wait."""

    def __init__(self, name: str, body: Callable[[], object]) -> None:
        self.name = name
        self.until: Callable[[], Any] | None = None
        self.found: tuple[Any, BaseException | None] | None = (True, None)
        self.is_dead = self.is_asleep = self.has_ended = False
        self.error: BaseException | None = None
        self.turn, self.handed_back = threading.Semaphore(0), threading.Semaphore(0)
        self.thread = threading.Thread(target=self._run, args=(body,), name=name, daemon=True)

    def _run(self, body: Callable[[], object]) -> None:
        self.turn.acquire()
        try:
            body()
        except Killed:
            pass
        except BaseException as error:
            self.error = error
        self.has_ended = True
        self.handed_back.release()

    @property
    def is_away(self) -> bool:
        return self.is_asleep or self.has_ended

    def look(self) -> None:
        """See whether what it waits for is here."""
        if self.until is not None and self.found is None and not self.has_ended:
            try:
                if found := self.until():
                    self.found = found, None
            except BaseException as error:
                self.found = None, error


class Network:
    """All processes and the frames in flight between them."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.now_s = 1000.0
        self.ends: list[End] = []
        self.loops: list[Loop] = []
        self.listeners: dict[str, Callable[[Any], object]] = {}
        self.processes: list[Process] = []
        self.running = Process("the player", lambda: None)

    @contextlib.contextmanager
    def installed(self) -> Iterator[pytest.MonkeyPatch]:
        """Patch paceline to use this network and its clock."""
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(transport, "EventLoop", lambda *args: Loop(self, *args))
            patch.setattr(transport, "connect", self._connect)
            patch.setattr(transport, "connect_to_server", self._connect)
            patch.setattr(transport, "own_host", lambda _: "")
            patch.setattr(transport, "host", lambda: "")  # so that nobody is seen at work, but for what he says
            patch.setattr(time, "monotonic", lambda: self.now_s)
            patch.setattr(time, "sleep", lambda _: None)
            try:
                yield patch
            finally:
                for process in self.processes:
                    self.kill(process)

    def _connect(self, address: str, token: bytes, timeout_s: float) -> End:
        here, there = End(self), End(self)
        here.other, there.other = there, here
        self.listeners[address](there)
        return here

    # Of a process -----------------------------------------------------------------------------------------------------

    def wait(self, until: Callable[[], Any], at_once: float = 0.7) -> Any:
        """Hand the baton back until `until` gives something true; where that is so by now, others may come first."""
        process = self.running
        if not process.is_dead:
            process.until, process.found = until, None
            process.look()
            if process.found is None or self.rng.random() >= at_once:
                process.handed_back.release()
                process.turn.acquire()
        if process.is_dead or process.found is None:
            raise Killed
        (found, error), process.found, process.until = process.found, None, None
        if error is not None:
            raise error
        return found

    def look(self) -> None:
        """Something has happened that others may wait for."""
        for process in self.processes:
            process.look()

    def pause(self) -> None:
        """Others may do something here."""
        self.wait(lambda: True, at_once=0.5)

    # Of the player ----------------------------------------------------------------------------------------------------

    def start(self, name: str, body: Callable[[], object]) -> Process:
        """Begin a process, and let it run until it waits for something."""
        process = Process(name, body)
        self.processes.append(process)
        process.thread.start()
        self._resume(process)
        return process

    def choices(self) -> list[Callable[[], object]]:
        """What may happen next."""
        found: list[Callable[[], object]] = []
        self.ends = [end for end in self.ends if not end.is_closed]
        for end in self.ends:
            if end.frames and end.link is not None and end.link.loop.hears:
                found.append(lambda end=end: self._deliver(end))
        found += [lambda loop=loop: self._turn(loop) for loop in self.loops if loop.calls and loop.hears]
        found += [lambda loop=loop: loop.reminders.pop(0)() for loop in self.loops if loop.reminders and loop.hears]
        found += [lambda p=p: self._resume(p) for p in self.processes if p.found is not None and not p.is_away]
        return found

    def _deliver(self, end: End) -> None:
        assert end.link is not None
        end.link.deliver()
        end.link.loop.process.look()

    def _turn(self, loop: Loop) -> None:
        call, args = loop.calls.popleft()
        call(*args)
        loop.process.look()

    def _resume(self, process: Process) -> None:
        before, self.running = self.running, process
        process.turn.release()
        process.handed_back.acquire()
        self.running = before

    def pass_time(self, seconds: float) -> None:
        """Time passes, in which all that are awake are heard."""
        self.now_s += seconds
        for end in self.ends:
            if end.link is not None and end.other.link is not None and end.other.link.loop.hears:
                end.link.last_received = self.now_s
        for loop in self.loops:
            for timer in loop.timers if loop.hears else ():
                if timer[0] <= self.now_s:
                    timer[0] = self.now_s + timer[1]
                    timer[2]()
            loop.process.look()

    def kill(self, process: Process) -> None:
        """The process dies, and of the last that it has said, some is lost."""
        if process.has_ended:
            return
        process.is_dead = True
        for end in self.ends:
            if end.link is not None and end.link.loop.process is process:
                end.link.closed = True
                for _ in range(self.rng.randint(0, len(end.other.frames))):
                    end.other.frames.pop()
                end.close()
        self._resume(process)
        for loop in self.loops:
            if loop.process is process:
                loop.stop()
        self.loops = [loop for loop in self.loops if loop.process is not process]
