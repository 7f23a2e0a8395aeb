"""A worker's conversation with the coordinator: run the protocol's requests, and repeat them after a rejoin.

The *coordinator* runs in server 0. It assigns batches and orders updates. Each worker has one `Client`, which its
loader and its `optimizer.step()` use. The logic of each request is a coroutine in `protocol/worker/` that does no I/O,
so that simulated workers can share it. `Client.run` drives such a coroutine over real connections.

A worker holds a *lease*, which its heartbeats renew. If it is silent for too long, the coordinator drops it and gives
its batches to others, and the worker's next wait raises `LeaseExpired`. The worker must then *rejoin*: connect and
register again, and load the latest weights. A training step runs in `try_or_rejoin`, which gives the step up in that
case. A request that can safely be repeated runs in `retry`.
"""

import logging
from collections.abc import Callable
from pathlib import Path
from typing import Any, Protocol

import msgspec

from paceline.client.outbox import Outbox
from paceline.client.server_links import ServerLinks
from paceline.model.serialization.tensor_writer import Destination
from paceline.protocol import messages as m
from paceline.protocol.worker.requests import Await, Command, Coroutine, LeaseExpired, Reconnect, Send

logger = logging.getLogger(__name__)

MAX_SPANS = 64
"""The most entries of `Client.spans` that one message carries. Older ones are dropped."""


class ArchiveFolder(Protocol):
    """The part of `RunFolder` that backends use for the frozen-weight archive."""

    path: Path
    is_local: bool
    archived: dict[str, str]
    stages: Any

    def store(self, name: str, write: Callable[[Destination], None]) -> None: ...


class Client(ServerLinks):
    """A worker's connection to its run. It sends messages to the coordinator, and waits for the answers.

    The base class `ServerLinks` takes the arguments. It owns the links to the servers, their event loop, and
    `protocol`, the `WorkerProtocol` that holds the received messages and this worker's state in the run.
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
        """The recent history of settings such as the learning rate, for the coordinator to compare between workers."""
        self.request_handlers: dict[type[m.Message], Callable[[Any], object]] = {}
        """Answer the coordinator's own requests, by message type. They run in the main thread, inside `wait_for`."""
        self.outbox = Outbox(self._send_frame)
        """Messages to the coordinator pass through here. It may hold back those of very short steps for a moment."""

    def start(self, timeout_s: float, every_half_second: Callable[[], None]) -> None:
        """Connect to every server and greet it. Raises AddressError, AuthError or TimedOut."""
        self._timeout_s = timeout_s
        self._loop.call_every(self.lease_s / 4, self._heartbeat)
        self._loop.call_every(0.5, every_half_second)
        self._loop.call_every(0.5, self.outbox.flush)
        try:
            self._connect(timeout_s)
        except LeaseExpired:
            self.retry(lambda: None)  # There is no request to repeat, so this only rejoins.

    @property
    def reconnect_s(self) -> float:
        """How long this worker tries to reconnect after its link drops."""
        return 0.0 if self.reconnector is None else self.reconnector.limit_s

    def run[Result](self, coroutine: Coroutine[Result], execute: Callable[[Command], Any] | None = None) -> Result:
        """Run a protocol coroutine to completion, and return its result.

        The coroutine yields commands. Each is carried out here, and its answer or its exception goes back into the
        coroutine. That is how the coroutine sees `LeaseExpired` or KeyboardInterrupt, and can rejoin or clean up.

        Args:
            coroutine: The request.
            execute: Carries out the commands that are specific to a backend, such as loading weights.

        Raises:
            PacelineError: The error that ended the run, or WorkerLost if the run ended without this worker.
        """
        answer: Any = None
        error: BaseException | None = None
        while True:
            try:
                command = coroutine.send(answer) if error is None else coroutine.throw(error)
            except StopIteration as end:
                result: Result = end.value
                return result
            answer = None
            error = None
            try:
                match command:
                    case Send(message):
                        self.send(message)
                    case Await(kinds, others):
                        answer = self.wait_for(*kinds, others=others)
                    case Reconnect():
                        self.call(self.outbox.flush)  # Held messages belong to the old link.
                        self._reconnect()
                    case _:
                        assert execute is not None
                        answer = execute(command)
            except BaseException as raised:
                error = raised

    def return_batches(self, grants: tuple[int, ...]) -> None:
        """Give back the batches with these ids and the prefetched ones, without waiting."""
        self.run(self.protocol.return_batches(grants))

    def raise_if_interrupted(self) -> None:
        """Raise a deferred KeyboardInterrupt. The training loop calls this at its safe points."""
        self.interrupts.raise_pending()

    @property
    def must_rejoin(self) -> bool:
        """Whether this worker has timed out, or Ctrl-C has made it abandon a request."""
        return self.protocol.must_rejoin

    def try_or_rejoin(self, action: Callable[[], object], is_stale: bool = False) -> bool:
        """Run `action` at most once. If this worker has timed out before or does so meanwhile, rejoin instead.

        A training step must not be repeated after a rejoin, because the coordinator has reassigned its batches.

        Args:
            action: Usually sends a step's gradient and waits for the result.
            is_stale: Skip the action, because an earlier rejoin has already taken its batches away.

        Returns:
            Whether the action completed.
        """
        if not is_stale and not self.must_rejoin:
            try:
                action()
            except LeaseExpired:
                self.protocol.timed_out = True
            else:
                if self.reconnector is not None and not self.protocol.timed_out:
                    self.reconnector.reset()  # The link has proved to work, so a later outage gets a new time limit.
                return True
        self.run(self.protocol.rejoin())  # This does nothing unless `must_rejoin` is set.
        return False

    def retry[Result](self, request: Callable[[], Result]) -> Result:
        """Return the result of a repeatable request, making it again after each rejoin."""
        results: list[Result] = []  # `try_or_rejoin` does not pass the result on, and the result may be None.
        while not results:
            self.try_or_rejoin(lambda: results.append(request()))
        return results[0]

    def begin_phase(self) -> None:
        """Forget the backend's callbacks when a *training phase* has ended, as the script calls `prepare` again."""
        self.request_handlers.clear()
        self.outbox.may_hold = False
        self.abort_group = lambda: None
        self.protocol.begin_phase()

    def send(self, message: m.Message) -> None:
        """Send a message to the coordinator. It is dropped if the run has ended without this worker."""
        if isinstance(message, m.Register):
            # Every backend builds its own registration, including custom ones, so the common fields are added here.
            message = msgspec.structs.replace(
                message,
                reconnect_s=self.reconnect_s,
                training_phase=self.protocol.training_phase,
                setup=self.setup,
                devices=self.devices,
            )
        elif self.spans and isinstance(message, m.Announce | m.EndPhase | m.Finished):
            # The history of settings travels with the next step, or else with the last message of the training.
            message = msgspec.structs.replace(message, spans=tuple(self.spans[-MAX_SPANS:]))
            self.spans = []
        if self._links:
            self._loop.call(self.outbox.put, message)

    def _send_frame(self, frame: m.Message | list[m.Message]) -> None:
        if self._links:
            self._links[0].send(frame)  # The first link leads to the coordinator.

    def wait_for(self, *kinds: type[m.Message], others: bool = False, timeout_s: float | None = None) -> Any:
        """Wait for the next message of these kinds and return it. Answer the coordinator's requests meanwhile.

        Args:
            kinds: The message types to wait for.
            others: Whether the message depends on other workers. Ctrl-C then ends the wait with KeyboardInterrupt.
            timeout_s: The longest wait for any one message.

        Raises:
            LeaseExpired: This worker must rejoin.
            PacelineError: The error that ended the run, or TimedOut.
        """
        requests = [kind for kind in self.request_handlers if kind not in kinds]

        def find() -> m.Message | None:
            if others and self.interrupts.is_pending:
                self.protocol.was_interrupted = True  # The request is abandoned, so the next one must rejoin first.
                self.interrupts.raise_pending()
            found: m.Message | None = self.protocol.poll((*requests, *kinds))
            if found is None:
                self.outbox.flush()  # The awaited message may be the answer to one that is still held back.
            return found

        while True:
            message = self.wait(find, timeout_s, "the other workers")
            if type(message) not in requests:
                return message
            self.request_handlers[type(message)](message)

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

    @property
    def is_group_stale(self) -> bool:
        """Whether an event has aborted this worker's all-reduce group, and the main thread has not handled it yet."""
        return self.protocol.timed_out or self.protocol.has_new_group or self.error is not None
