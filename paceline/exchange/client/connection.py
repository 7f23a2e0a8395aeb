"""A worker's conversation with the coordinator: run the protocol's requests, and repeat them after a rejoin."""

from __future__ import annotations

import logging
from collections.abc import Callable
from pathlib import Path
from typing import Any, Protocol, TypeVar

import msgspec

from paceline.exchange.client.outbox import Outbox
from paceline.exchange.client.server_links import ServerLinks
from paceline.model.serialization.tensor_writer import Destination
from paceline.protocol import messages as m
from paceline.protocol.worker.requests import Await, Command, Coroutine, LeaseExpired, Reconnect, Send

logger = logging.getLogger(__name__)

MAX_SPANS = 64

Result = TypeVar("Result")


class ArchiveFolder(Protocol):
    """The part of `RunFolder` that backends use for the frozen-weight archive."""

    path: Path
    is_local: bool
    archived: dict[str, str]
    stages: Any

    def store(self, name: str, write: Callable[[Destination], None]) -> None: ...


class Client(ServerLinks):
    """Runs a `WorkerProtocol` over the links. It takes the arguments of `ServerLinks`.

    `request_handlers` answer the coordinator's requests in the main thread while it waits.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.folder: ArchiveFolder
        """The run folder, set by `RunFolder.attach`."""
        self.setup: m.Setup | None = None
        """What this worker runs, for the coordinator to compare when it registers."""
        self.devices: m.Devices | None = None
        """The accelerators that hold this worker's model."""
        self.spans: list[m.Span] = []
        """The history of this worker's settings, which travels with its next step or its last message."""
        self.request_handlers: dict[type[m.Message], Callable[[Any], object]] = {}
        self.outbox = Outbox(self._send_frame)

    def start(self, timeout_s: float, every_half_second: Callable[[], None]) -> None:
        """Connect to every server and greet it. Raises AddressError, AuthError or TimedOut."""
        self._timeout_s = timeout_s
        self._loop.call_every(self.lease_s / 4, self._heartbeat)
        self._loop.call_every(0.5, every_half_second)
        self._loop.call_every(0.5, self.outbox.flush)
        try:
            self._connect(timeout_s)
        except LeaseExpired:
            self.retry(lambda: None)

    @property
    def reconnect_s(self) -> float:
        """How long this worker tries to reconnect after its link drops."""
        return 0.0 if self.reconnector is None else self.reconnector.limit_s

    def run(self, coroutine: Coroutine[Result], execute: Callable[[Command], Any] | None = None) -> Result:
        """Run a protocol coroutine to completion. `execute` handles the commands that are specific to a backend.

        Raises the error that ended the run, or WorkerLost if the run ended without this worker.
        """
        answer, error = None, None
        while True:
            try:
                command = coroutine.throw(error) if error is not None else coroutine.send(answer)
            except StopIteration as end:
                result: Result = end.value
                return result
            answer, error = None, None
            try:
                match command:
                    case Send(message):
                        self.send(message)
                    case Await(kinds, others):
                        answer = self.wait_for(*kinds, others=others)
                    case Reconnect():
                        self.call(self.outbox.flush)
                        self._reconnect()
                    case _:
                        assert execute is not None
                        answer = execute(command)
            except BaseException as raised:
                error = raised

    def return_batches(self, grants: tuple[int, ...]) -> None:
        """Give back these assignments and the prefetched ones, without waiting."""
        self.run(self.protocol.return_batches(grants))

    def raise_if_interrupted(self) -> None:
        """Raise a deferred KeyboardInterrupt. The training loop calls this at its safe points."""
        self.interrupts.raise_pending()

    @property
    def must_rejoin(self) -> bool:
        return self.protocol.must_rejoin

    def try_or_rejoin(self, action: Callable[[], object], is_stale: bool = False) -> bool:
        """Run `action` once, unless it `is_stale`, and return whether it completed. Rejoin after a timeout.

        A step is never repeated, because the coordinator has reassigned its batches.
        """
        if not (is_stale or self.must_rejoin):
            try:
                action()
                if self.reconnector is not None and not self.protocol.timed_out:
                    self.reconnector.reset()
                return True
            except LeaseExpired:
                self.protocol.timed_out = True
        self.run(self.protocol.rejoin())
        return False

    def retry(self, request: Callable[[], Result]) -> Result:
        """Return the result of a repeatable request, making it again after each rejoin."""
        results: list[Result] = []
        while not results:
            self.try_or_rejoin(lambda: results.append(request()))
        return results[0]

    hold, persist, place = run, retry, property(lambda self: self.protocol)  # for legacy custom exchanges

    def begin_phase(self) -> None:
        """Detach the exchange of the training phase that has ended."""
        self.request_handlers.clear()
        self.outbox.may_hold = False
        self.abort_group = lambda: None
        self.protocol.begin_phase()

    def send(self, message: m.Message) -> None:
        """Send a message to the coordinator. It is dropped if the run has ended without this worker."""
        if isinstance(message, m.Register):  # Every backend builds its own, including custom ones.
            message = msgspec.structs.replace(
                message,
                reconnect_s=self.reconnect_s,
                training_phase=self.protocol.training_phase,
                setup=self.setup,
                devices=self.devices,
            )
        elif self.spans and isinstance(message, m.Announce | m.EndPhase | m.Finished):
            message, self.spans = msgspec.structs.replace(message, spans=tuple(self.spans[-MAX_SPANS:])), []
        if self._links:
            self._loop.call(self.outbox.put, message)

    def _send_frame(self, frame: m.Message | list[m.Message]) -> None:
        if self._links:
            self._links[0].send(frame)

    def wait_for(self, *kinds: type[m.Message], others: bool = False, timeout_s: float | None = None) -> Any:
        """Return the next message of these kinds. If it depends on `others`, Ctrl-C raises KeyboardInterrupt."""
        requests = [kind for kind in self.request_handlers if kind not in kinds]

        def find() -> m.Message | None:
            if others and self.interrupts.is_pending:
                self.protocol.was_interrupted = True
                self.interrupts.raise_pending()
            found: m.Message | None = self.protocol.poll((*requests, *kinds))
            if found is None:
                self.outbox.flush()
            return found

        while type(found := self.wait(find, timeout_s, "the other workers")) in requests:
            self.request_handlers[type(found)](found)
        return found

    def report_interrupt(self) -> None:
        """Tell the coordinator that the user has interrupted the run."""
        if self.is_connected:
            self.send(m.Interrupted())

    def suspend(self) -> None:
        """Ask the coordinator to write a checkpoint and end the run."""
        if self.is_connected:
            self.send(m.Suspend())

    def request_checkpoint(self, done: Callable[[], object], machine: int = -1) -> None:
        """Ask the coordinator for a checkpoint. Call `done` when it has answered, or when the link is replaced."""

        def on_done(_: int, message: m.CheckpointDone, __: memoryview) -> None:
            if message.outcome:
                logger.info(message.outcome)
            done()

        if not self.is_connected:
            done()
            return
        self.call(self.route, m.CheckpointDone, on_done, done)
        self.send(m.RequestCheckpoint(machine))

    def refuse_checkpoints(self, reason: str) -> None:
        """Turn the run's automatic checkpoints off. A server that exits is then gone for good."""
        if self.reconnector is not None:
            self.reconnector.can_resume = False
        self.send(m.CannotCheckpoint(reason))

    def poll(self, *kinds: type[m.Message]) -> Any:
        """Return the next message of these kinds, or None if none has arrived."""
        return self.protocol.poll(kinds)

    tell, heard = send, poll  # These four are released names.
    tell_server, tell_shards = ServerLinks.send_to_server, ServerLinks.send_to_shards

    @property
    def is_group_stale(self) -> bool:
        """Whether `abort_group` was called for an event that the main thread has not handled yet."""
        return self.protocol.timed_out or self.protocol.has_new_group or self.error is not None
