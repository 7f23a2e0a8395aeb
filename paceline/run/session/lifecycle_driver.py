"""Run the lifecycle machine of a worker, a machine or a server in a thread, and carry out its actions."""

import contextlib
import functools
import logging
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from types import FrameType
from typing import TYPE_CHECKING

from paceline.client.interrupts import Interrupts
from paceline.client.reconnection import left_offline
from paceline.errors import Interrupted
from paceline.protocol import messages as m
from paceline.protocol.lifecycle.state_machine import (
    RESEND_S,
    SAVING,
    SKIP_HINT,
    Action,
    Event,
    Lifecycle,
    Role,
    Situation,
)
from paceline.train.data.loader_signals import protecting_helpers
from paceline.utils import signals

if TYPE_CHECKING:
    from paceline.client.connection import Client
    from paceline.machines.joining.group import MachineGroup

logger = logging.getLogger(__name__)

CATCH_UP_S = 1.0
"""How long the main thread waits for the answer to Ctrl-C. It may hold a lock that the answer needs."""


class LifecycleDriver:
    """Passes a process's signals to the state machine `decisions`. The thread starts with the first listener or event.

    A driver that is never closed keeps its handlers, so that a late SIGTERM does not change the exit code.

    Attributes:
        pass_on_sigterm: Tells the launcher or the worker's other ranks.
        suspend_servers: Ends the run that this process has started, once its own worker has left.
        on_script_end: Is called when the train function has returned or raised.
        is_prepared: Whether the script has called `prepare`.
    """

    def __init__(self, role: Role, saves: bool) -> None:
        self.decisions = Lifecycle(role, saves)
        self.pass_on_sigterm: Callable[[], object] = lambda: None
        self.suspend_servers: Callable[[], object] | None = None
        self.on_script_end: Callable[[], object] = lambda: None
        self.is_prepared = False
        self._interrupts = Interrupts()
        self._client: Client | None = None
        self._group: MachineGroup | None = None
        self._events: signals.EventQueue[Event | Callable[[], object]] = signals.EventQueue()
        self._handlers = contextlib.ExitStack()
        self._started = threading.Lock()
        self._owner = os.getpid()
        self._is_idle = self._is_in_script = self._has_script_ended = self._must_raise = self._is_closed = False

    def attach_session(self, client: Client) -> None:
        """Act through the worker's connection, which has started."""
        self._client = client
        self._interrupts = client.interrupts
        if self.decisions.role is Role.LEADING_MACHINE and self.decisions.state == "stopping":
            self._interrupts.receive()

    def detach_session(self) -> None:
        self._client = None

    def attach_group(self, group: MachineGroup) -> None:
        """Share signals with the worker's other machines."""
        self._group = group
        self.pass_on_sigterm = functools.partial(group.pass_on, Event.PEER_SIGTERM)
        group.on_peer_signal = self._on_peer_signal
        group.idling = self._idling
        group.is_preempted = lambda: self.decisions.is_preempted

    def listen(self, number: int) -> None:
        """Handle SIGINT or SIGTERM until `close`."""
        if number == signals.SIGTERM and self.decisions.saves:
            self._handlers.enter_context(protecting_helpers())
        self._handlers.enter_context(self._listening(number))

    @contextlib.contextmanager
    def running_script(self) -> Iterator[None]:
        """Handle Ctrl-C during the block. A follower's script is interrupted by its leader instead."""
        try:
            with contextlib.nullcontext() if self._interrupts.is_follower else self._listening(signals.SIGINT):
                self._is_in_script = True
                try:
                    yield
                finally:
                    self._is_in_script = False
                    self._has_script_ended = True
        finally:
            self._catch_up()
            self.on_script_end()

    def post(self, event: Event) -> None:
        """Queue an event from any thread."""
        self._start()
        self._events.put(event)

    def signalled_machine(self, event: Event) -> int:
        """Return the machine that has passed on `event`, or else this one. Return -1 in a worker without machines."""
        if self._group is None or (roster := self._group.links.roster) is None:
            return -1
        return self._group.signalled.get(event, roster.rank)

    def close(self) -> None:
        """Restore the earlier handlers, and end the thread."""
        self._handlers.close()
        self._is_closed = True
        self._events.put(Event.TICK)

    # Sources of events ------------------------------------------------------------------------------------------------

    def _listening(self, number: int) -> contextlib.AbstractContextManager[None]:
        if signals.is_main_thread():
            self._start()
        if number == signals.SIGTERM:
            return self._events.listening(number, Event.SIGTERM)
        return self._events.listening(number, Event.CTRL_C, then=self._raise_if_due)

    def _raise_if_due(self, frame: FrameType | None) -> None:
        """Only a signal handler can raise KeyboardInterrupt in a script that computes or sleeps."""
        interrupts = self._interrupts
        may_raise = self._is_in_script and interrupts.may_raise_in(frame)
        if os.getpid() != self._owner:  # A forked helper has no part in the run.
            interrupts.receive()
        elif may_raise or self.decisions.role is Role.MACHINE:
            self._catch_up()
        if self._must_raise:
            raise KeyboardInterrupt
        if may_raise:
            interrupts.raise_pending()

    def _catch_up(self) -> None:
        """Wait until the events so far are handled."""
        if self._started.locked() and not self._is_closed and os.getpid() == self._owner:
            (done := threading.Lock()).acquire()
            self._events.put(done.release)
            done.acquire(timeout=CATCH_UP_S)

    def _on_peer_signal(self, event: Event) -> None:
        if event is Event.PEER_CTRL_C and self._is_in_script and signals.has_foreign_handler(signals.SIGINT):
            signals.interrupt_main_thread()  # The script's own handler decides.
        elif event is Event.PEER_SIGTERM or not self._has_script_ended:
            self.post(event)

    @contextlib.contextmanager
    def _idling(self) -> Iterator[None]:
        """An idle machine never returns to its script, so the script's own handlers do not apply."""
        self._is_idle = True
        try:
            with self._listening(signals.SIGINT), self._listening(signals.SIGTERM):
                yield
            self._catch_up()
        finally:
            self._is_idle = False

    # The driver's thread ----------------------------------------------------------------------------------------------

    def _start(self) -> None:
        if self._started.acquire(blocking=False):
            threading.Thread(target=self._run, name="paceline-lifecycle", daemon=True).start()

    def _run(self) -> None:
        tick_s = None
        while (event := self._events.get(tick_s) or Event.TICK) and not self._is_closed:
            if callable(event):
                event()
                continue
            tick_s = RESEND_S
            client = self._client
            for action in self.decisions.handle(event, self._situation(client), time.monotonic()):
                try:
                    self._carry_out(action, client)
                except Exception:  # Later signals must still be answered.
                    logger.exception("could not answer a signal")

    def _situation(self, client: Client | None) -> Situation:
        group = self._group
        is_offline = group is not None and group.links.is_offline
        waits = group is not None and is_offline and group.failure.error is None
        if client is None:
            return Situation(has_session=False, is_offline=waits, is_idle=self._is_idle)
        is_online = client.is_connected and not client.protocol.timed_out
        was_raised = client.error is not None and client.error.__traceback__ is not None
        return Situation(
            is_training=is_online and self.is_prepared and not is_offline,
            has_nothing_to_save=not (client.is_connected or client.aborted or self.is_prepared),
            is_stranded=not (is_online or was_raised),
            is_offline=waits,
            is_idle=self._is_idle,
        )

    def _carry_out(self, action: Action, client: Client | None) -> None:
        group = self._group
        match action:
            case Action.REQUEST_CHECKPOINT if client is not None:
                machine = self.signalled_machine(Event.PEER_CTRL_C)
                if self.decisions.cause is Event.PEER_CTRL_C:
                    logger.info("machine %d got Ctrl-C", machine)
                logger.info(SAVING + SKIP_HINT * (self.decisions.cause is Event.CTRL_C))
                done = functools.partial(self.post, Event.CHECKPOINT_DONE)
                client.request_checkpoint(done, machine)
            case Action.INTERRUPT_SCRIPT:
                self._interrupts.receive()
            case Action.END_AT_ONCE:
                self._must_raise = True
            case Action.SUSPEND_RUN if self.suspend_servers is not None:
                suspend = self.suspend_servers
                self.suspend_servers = None
                suspend()
            case Action.SUSPEND_RUN if client is not None:
                client.suspend()
            case Action.ASK_TO_LEAVE if client is not None:
                if client.reconnector is not None:  # The link may have dropped unnoticed.
                    client.reconnector.error = left_offline("this worker", is_sigterm=True)
                client.send(m.Suspend(alone=True, machine=self.signalled_machine(Event.PEER_SIGTERM)))
            case Action.PASS_ON_SIGTERM:
                self.pass_on_sigterm()
            case Action.PASS_ON_CTRL_C if group is not None:
                group.pass_on(Event.PEER_CTRL_C)
                logger.info("stopping: machine 0 ends the script; press Ctrl-C again to leave without saving")
            case Action.LEAVE_OFFLINE if group is not None:
                group.leave_offline(self.decisions.is_preempted)
            case Action.LEAVE_IDLE if group is not None:
                group.idle_exit_code = self.decisions.exit_code
            case Action.EXIT:
                os._exit(self.decisions.exit_code)
            case Action.EXIT_HUNG if client is not None:
                error = client.error or Interrupted("this worker was ended by SIGTERM while it was disconnected")
                with contextlib.suppress(OSError):
                    print(f"paceline: {error}", file=sys.stderr, flush=True)
                os._exit(error.exit_code)
