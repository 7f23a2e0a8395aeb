"""Messages that one machine sends to all others as soon as it can, and that they read only when they need them."""

import contextlib
import functools
import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from torch import Tensor

from paceline.costs.units import Bytes
from paceline.errors import ScriptError
from paceline.split.sharing.lazy_tensor import Holder, Values, release_operands
from paceline.split.sharing.messages import LinkChannel
from paceline.utils.log import notice

EAGER_BYTES = 64 << 10
"""An output of up to this size is sent without being asked for."""

NOTICE_BYTES = 1 << 20

DIRECT = "deliveries"
SPREAD = "spread deliveries"
"""Each route has its own topic, because their messages can overtake each other."""


class Delivery:
    """One message. `on_arrival` turns it into the result."""

    def __init__(self, topic: str, receive_next: Callable[[], None], on_arrival: Callable[[Any], Any]) -> None:
        self.topic = topic
        self.has_arrived = False
        self._receive_next = receive_next
        self._on_arrival = on_arrival
        self._result: Any = None

    def result(self) -> Any:
        while not self.has_arrived:
            self._receive_next()
        return self._result

    def accept(self, message: Any) -> None:
        self.has_arrived = True
        on_arrival = self._on_arrival
        del self._on_arrival
        self._result = on_arrival(message)


class Deliveries:
    """For each `send` of one machine, all others call `expect`, in the same order.

    Args:
        has_one_sender: Returns whether one machine sends for every pass, as a pipeline's last stage does. The others
            then pass its messages on. Machines that take turns already share that work, and send directly.

    Attributes:
        fetched_bytes: The large outputs of the model that the script has read.
        fetched_s: The time that this has taken.
        joined: The number and the bytes of the tensors that the model's own code has fetched.
        waits: How often the script has needed a message before it went on to the next pass.
        uses_of_held: How often it has computed with a large output, or fetched one.
    """

    def __init__(self, channel: LinkChannel, has_one_sender: Callable[[], bool]) -> None:
        self._has_one_sender = has_one_sender
        self.channel = channel
        self.fetched_bytes = 0
        self.waits = 0
        self.uses_of_held = 0
        self.fetched_s = 0.0
        self.joined = (0, 0)
        self._expected = defaultdict[int, deque[Delivery]](deque)
        self._holders: dict[tuple[int, ...], Holder] = {}
        self._latest: Delivery | None = None
        self._has_warned = False

    def send(self, message: Any) -> None:
        if self._has_one_sender():
            self.channel.spread(message, SPREAD)
        else:
            self.channel.broadcast(message, self.channel.rank, DIRECT)

    def expect(self, source: int, on_arrival: Callable[[Any], Any] = lambda message: message) -> Delivery:
        topic = SPREAD if self._has_one_sender() else DIRECT
        self._latest = Delivery(topic, functools.partial(self._wait_for, source), on_arrival)
        self._expected[source].append(self._latest)
        return self._latest

    def receive_all(self) -> None:
        for source, expected in self._expected.items():
            while expected:
                self._receive(source)
        release_operands()

    def abandon(self) -> None:
        """Expect nothing more, because the other machines have left."""
        for expected in self._expected.values():
            expected.clear()

    def _wait_for(self, source: int) -> None:
        self.waits += self._expected[source][0] is self._latest
        self._receive(source)

    def _receive(self, source: int) -> None:
        message = self.channel.receive(source, self._expected[source][0].topic)
        self._expected[source].popleft().accept(message)

    @contextlib.contextmanager
    def unreported(self) -> Iterator[None]:
        """Surround fetches that are paceline's own choice, and not the script's."""
        before = (self.fetched_bytes, self._has_warned)
        self._has_warned = True
        try:
            yield
        finally:
            self.fetched_bytes, self._has_warned = before

    def holder(self, rank: int) -> Holder:
        key = rank, *self.channel.mesh.machines
        return self._holders.setdefault(key, _Holder(self, rank))

    def fetched(
        self,
        collect: Callable[[], Tensor],
        holder: Holder | None = None,
        own: Tensor | None = None,
        is_read: Callable[[], bool] = lambda: True,
    ) -> Values:
        """Return values that all machines `collect` together at their first use. The script's use `is_read`."""
        mesh = self.channel.mesh
        machines = list(self.channel.mesh.machines)

        @functools.cache
        def fetch() -> Tensor:
            if mesh.machines != machines:
                _left()
            mesh.check_in("reading an output of the model")
            self.uses_of_held += 1
            began_s = time.perf_counter()
            values = collect()
            if not is_read():
                self.joined = self.joined[0] + 1, self.joined[1] + values.nbytes
                return values
            self.fetched_bytes += values.nbytes
            self.fetched_s += time.perf_counter() - began_s
            if values.nbytes >= NOTICE_BYTES and not self._has_warned:
                self._has_warned = True
                notice(
                    f"the script reads a model output of shape {tuple(values.shape)}, which sends "
                    f"{Bytes(values.nbytes)} to every other machine each time. To avoid that, let the model return the "
                    "loss or the metric, as with labels=..., or call worker.backward(loss_fn, batch)"
                )
            return values

        return Values(fetch, is_fetched=True, holder=holder, own=own)


class _Holder:
    def __init__(self, deliveries: Deliveries, rank: int) -> None:
        self.rank = rank
        self.is_here = rank == deliveries.channel.rank
        self._deliveries = deliveries
        self._machines = list(deliveries.channel.mesh.machines)

    def computing(self) -> contextlib.AbstractContextManager[None]:
        return self._deliveries.channel.mesh.sharing_exceptions("an operation on the model's output", is_own_work=True)

    def record(self, operands: Sequence[object]) -> None:
        self._deliveries.channel.loss_record.add(operands)

    def share(self, like: Tensor, own: Tensor | None) -> Values:
        deliveries = self._deliveries
        deliveries.uses_of_held += 1
        channel = self._deliveries.channel
        if channel.mesh.machines != self._machines:  # Some have left, and the values exist if the holder has stayed.
            return Values(lambda: own) if own is not None else deliveries.fetched(_left)
        if like.nbytes > EAGER_BYTES:
            return deliveries.fetched(lambda: channel.broadcast(own, self.rank), self, own)
        if channel.loss_record.is_on:  # A machine with another loss would take this result for one of its own.
            channel.mesh.check_in(f"computing {tuple(like.shape)} values from the model's output")
        if own is not None:
            deliveries.send(own)
            return Values(lambda: own)
        delivery = deliveries.expect(self.rank)
        return Values(delivery.result, [delivery])


def _left() -> Tensor:
    what = "the script reads the model's output of an earlier step, which was on a machine that is idle now"
    raise ScriptError(what, "read it before the next step")
