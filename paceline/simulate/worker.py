"""A simulated worker: a training loop without a model, which runs the same protocol coroutines as a real worker."""

import copy
import functools
from typing import Any, ClassVar

from paceline.config.local_sgd import Every
from paceline.model.layout import Layout
from paceline.protocol import messages as m
from paceline.protocol.dispatch.batch_dispatcher import count
from paceline.protocol.worker import requests as talks
from paceline.protocol.worker.requests import Command, Coroutine, LeaseExpired, WorkerProtocol
from paceline.protocol.worker.servers import (
    ChunkArrivals,
    HashWeights,
    ReceiveWeights,
    SendEdits,
    ServerProtocol,
    Upload,
)
from paceline.utils.records import Record


class SendToServer(Command):
    """Send `message` with a payload of `nbytes` to `server`."""

    server: int
    message: m.Message
    nbytes: int = 0


class Compute(Command):
    """Work through `batches` batches, then call `computed()`."""

    batches: int


class Collective(Record):
    """All-reduce an optimizer's gradients, or broadcast the weights without one. Then call `collective_done`."""

    group: m.Group
    optimizer_index: int | None


class Rejoin(Record):
    """Replace this timed-out worker with its `next_incarnation()`."""


class Done(Command):
    """The loop over the epochs has ended."""


Action = SendToServer | Compute | Collective | Rejoin | Done


EVERY_STEP = Every()


class SimWorker:
    """Trains for `epochs` epochs, or for that many steps if workers load their own data.

    A step accumulates up to `accumulate` batches and steps every optimizer. `every` is the local SGD interval, in a run
    of `steps` steps. With `late`, the next step starts before the new weights have arrived.
    """

    protocol_class: ClassVar[type[ServerProtocol]] = ServerProtocol

    def __init__(
        self,
        rank: int,
        incarnation: int,
        register: m.Register,
        layout: Layout,
        epochs: int,
        accumulate: int,
        late: bool = False,
        every: Every = EVERY_STEP,
        steps: int = 0,
    ) -> None:
        self.rank = rank
        self.incarnation = incarnation
        self.protocol = WorkerProtocol(incarnation)
        self.steps = [0] * len(register.spec.optimizers)
        self.arrived = ChunkArrivals(layout, len(self.steps))
        self.blocked_on: Command | None = None
        self._register = register
        self._layout = layout
        self._epochs = epochs
        self._accumulate = accumulate
        self._every = every
        self._total_steps = steps
        self._batches = 0
        self._late = late
        self._weights = self.protocol_class(self.protocol, lambda: register, self.arrived)
        self._pending_hellos = layout.shards
        self._loop = self._run()

    @property
    def step(self) -> int:
        return self.steps[0]

    @property
    def is_computing(self) -> bool:
        return isinstance(self.blocked_on, Compute)

    def next_incarnation(self) -> SimWorker:
        """Return a worker that continues from the same point in the loop."""
        self.protocol.next_incarnation()
        self.arrived.clear()
        successor = copy.copy(self)
        successor.incarnation = self.protocol.incarnation
        successor._pending_hellos = self._layout.shards  # noqa: SLF001
        return successor

    def prepare(self) -> list[Action]:
        """Greet the servers."""
        hello = m.Hello("worker", self.rank, self.incarnation)
        return [SendToServer(server, hello) for server in range(self._layout.shards)]

    def receive(self, message: m.Message) -> list[Action]:
        """Handle a message from a server."""
        match message:
            case m.Hello():
                self._pending_hellos -= 1
                return [] if self._pending_hellos else self._advance(None)
            case m.Weights():
                self.arrived.add(message)
                self.arrived.pop_ready()
            case _:
                self.protocol.deliver(message)
        if not isinstance(self.blocked_on, talks.Await | ReceiveWeights):
            return []
        if (answer := self._poll(self.blocked_on)) is not None:
            return self._advance(answer)
        return self._advance(LeaseExpired()) if self.protocol.timed_out else []

    def computed(self) -> list[Action]:
        """Continue after a `Compute` action has finished."""
        return self._advance(None)

    # The loop ---------------------------------------------------------------------------------------------------------

    def _run(self) -> Coroutine[None]:
        """Run the script, then shut down as a worker process does."""
        last = yield from self._train()
        yield Done()
        bye = yield from self.protocol.finish(last)
        if bye.save:
            yield talks.Send(m.WeightsSaved())

    def _train(self) -> Coroutine[m.Finished | m.Failed]:
        """Stand in for the user's script, and return its exit message."""
        yield from self._prepare()
        for turn in range(self._epochs):
            if self._register.data.examples:
                yield from self._epoch(m.EpochOrder(turn, self._register.data.examples))
            else:
                yield from self._step([])
        return m.Finished()

    def _prepare(self) -> Coroutine[None]:
        self.protocol.weights = self._weights
        yield from self._weights.join()

    def _epoch(self, order: m.EpochOrder) -> Coroutine[None]:
        """Run one epoch. If an exchange covers several batches, prefetch one to recognise the last."""
        protocol = self.protocol
        looks_ahead = self._accumulate * self._every.most > 1
        window: list[m.Batch] = []
        batch = yield from protocol.next_batch(order)
        while not protocol.stopped:
            while batch is not None and not protocol.stopped:
                ahead = (yield from protocol.next_batch(order)) if looks_ahead else None
                if protocol.owns_batch(batch.grant):
                    window.append(batch)
                if len(window) >= self._window() or (looks_ahead and ahead is None and window):
                    yield from self._step(window)
                    window = []
                elif protocol.is_remote:  # compute while the next batch is being prefetched
                    yield Compute(1)
                batch = ahead if looks_ahead else (yield from protocol.next_batch(order))
            if protocol.stopped or (batch := (yield from protocol.wait_for_batch(order.epoch))) is None:
                return

    def _window(self) -> int:
        """Return the number of batches that the next exchange covers."""
        return self._accumulate * self._every.at(self._batches // self._accumulate, self._total_steps)

    def _step(self, window: list[m.Batch]) -> Coroutine[None]:
        """Compute, and step each optimizer."""
        incarnation = self.protocol.incarnation
        yield Compute(1 if window and self.protocol.is_remote else len(window) or self._window())
        self._batches += len(window) or self._window()
        for optimizer_index in range(len(self.steps)):
            held = [batch.grant for batch in window if self.protocol.owns_batch(batch.grant)]
            is_void = incarnation != self.protocol.incarnation or len(held) < len(window)
            contribute = functools.partial(self._contribute, optimizer_index, window)
            if not (yield from self.protocol.attempt(contribute, is_void)):
                held = [grant for grant in held if self.protocol.owns_batch(grant)]
                if held and optimizer_index == 0:
                    yield talks.Send(m.ReturnBatches(tuple(held)))
            self.steps[optimizer_index] += 1

    def _contribute(self, optimizer_index: int, window: list[m.Batch]) -> Coroutine[None]:
        yield from self._weights.contribute(optimizer_index, lambda: self._push(optimizer_index, window))
        if not self._late:
            yield from self._weights.wait()

    def _push(self, optimizer_index: int, window: list[m.Batch]) -> Coroutine[m.Announce]:
        step = self.steps[optimizer_index]
        for chunk in self._layout.of_optimizer(optimizer_index):
            yield SendToServer(chunk.shard, m.Push(step, chunk.index), chunk.nbytes)
        weight = float(sum(count(batch.ranges) for batch in window)) if window else 1.0
        grants = () if optimizer_index else tuple(batch.grant for batch in window)
        groups = self._register.spec.optimizers[optimizer_index].groups
        return m.Announce(
            step, self.arrived.versions[optimizer_index], weight, grants, groups, optimizer_index=optimizer_index
        )

    # Running the coroutines -------------------------------------------------------------------------------------------

    def _advance(self, answer: Any) -> list[Action]:
        """Resume the loop with `answer`, or raise it there if it is an exception, and run until the loop blocks."""
        actions: list[Action] = []
        while True:
            try:
                command = self._loop.throw(answer) if isinstance(answer, BaseException) else self._loop.send(answer)
            except StopIteration:
                self.blocked_on = None
                return actions
            self.blocked_on = command
            answer = None
            match command:
                case Compute():
                    return [*actions, command]
                case talks.Reconnect():
                    return [*actions, Rejoin()]
                case talks.Await() | ReceiveWeights():
                    if (answer := self._poll(command)) is None:
                        if not self.protocol.timed_out:
                            return actions
                        answer = LeaseExpired()
                case SendToServer() | Done():
                    actions.append(command)
                case talks.Send(message):
                    actions.append(SendToServer(0, message))
                case Upload(indices):
                    chunks = [self._layout.chunks[index] for index in indices]
                    actions += [
                        SendToServer(chunk.shard, m.InitialChunk(chunk.index), chunk.nbytes) for chunk in chunks
                    ]
                case HashWeights():
                    answer = "same"
                case SendEdits():
                    answer = False

    def _poll(self, awaited: talks.Await | ReceiveWeights) -> Any:
        """Return the awaited result, or None if it has not arrived."""
        if isinstance(awaited, talks.Await):
            return self.protocol.poll(awaited.kinds)
        self.arrived.pop_ready()
        return None if self.arrived.missing & awaited.chunks else awaited.chunks
