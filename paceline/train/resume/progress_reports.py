"""Send worker state to the coordinator after each step, and fetch it to enter a run in progress."""

import contextlib
import time
from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from paceline.client.connection import Client
from paceline.errors import SaveError
from paceline.model.serialization.state_dicts import EncodedState
from paceline.protocol import messages as m

MAX_REPORTED_BYTES = 32_000
"""A larger component, such as a moving average of the weights, is sent only when a worker joins."""

MAX_EPOCH_START_BYTES = 128_000
"""This is room for about 20 of a loader's generators."""

FRESH_REPORT_S = 2.0
"""How long to wait for the report that follows a step. Its worker may be blocked in a second step on the same batch."""

FIRST_POLL_S = 0.005
LAST_POLL_S = 0.25

POSITION = "place"
EPOCH_START = "start"


class ProgressReports:
    """The worker's side of `protocol/coordinator/progress.py`.

    Args:
        components: Returns the objects to report, by name.
        on_leader: Runs a function on the rank that talks to the coordinator, while a split worker's others serve it.
    """

    def __init__(
        self,
        client: Client,
        components: Callable[[], Mapping[str, Any]],
        timeout_s: float,
        on_leader: Callable[[Callable[[], None]], None],
    ) -> None:
        self._client = client
        self._components = components
        self._timeout_s = timeout_s
        self._on_leader = on_leader
        self.has_entered = False
        """Whether a report has told the coordinator that this worker is at the run's position."""
        self._sent: dict[str, bytes] = {}
        self._omitted: set[str] = set()
        self._received = bytearray()
        self._large: dict[str, bytes] = {}
        client.request_handlers[m.SendLargeState] = self._send_large
        client.route(m.LargeState, self._on_large, self._sent.clear)

    def send(self, position: Mapping[str, Any], epoch_start: bytes = b"") -> None:
        """Report the components that have changed, without waiting for a reply."""
        self._on_leader(self._answer_requests)
        encoded = {POSITION: EncodedState(position, POSITION).to_bytes()}
        if 0 < len(epoch_start) <= MAX_EPOCH_START_BYTES:
            encoded[EPOCH_START] = epoch_start
        for name, thing in self._components().items():
            if name not in self._omitted and 0 < len(data := _encode(name, thing)) <= MAX_REPORTED_BYTES:
                encoded[name] = data
            else:
                self._omitted.add(name)
        changed = {name: b"" if data == self._sent.get(name) else data for name, data in encoded.items()}
        self._sent.clear()
        self._sent.update(encoded)
        self.has_entered = True
        self._client.send(m.Progress(position["epoch"], position["read"], changed, tuple(sorted(self._omitted))))

    def fetch(self) -> m.RunProgress:
        """Return the run's progress at once, however old its report is."""
        self.has_entered = False
        return self._client.retry(self._ask)

    def wait_for_fresh(self, min_epoch: int = 0) -> m.RunProgress:
        """Return the run's progress once it has an up-to-date report from `min_epoch` or later.

        The report may be older if no other worker trains, if it is this rank's own, or after a timeout.
        """
        waited_s = 0.0
        pause_s = FIRST_POLL_S
        self.has_entered = False
        while True:
            run = self._client.retry(self._ask)
            if run.is_own or not run.has_peers:
                return run
            limit_s = self._timeout_s
            if run.report is not None and run.report.epoch >= min_epoch:
                limit_s = FRESH_REPORT_S if run.report.behind else 0.0
            if waited_s >= limit_s:
                return run
            self._client.raise_if_interrupted()
            time.sleep(pause_s)
            waited_s += pause_s
            pause_s = min(2 * pause_s, LAST_POLL_S)

    def pop_large(self) -> dict[str, bytes]:
        """Return the components that a peer sent before this worker was admitted."""
        large = self._large
        self._large = {}
        return large

    def _ask(self) -> m.RunProgress:
        self._sent.clear()  # the coordinator may drop an entering worker's report
        self._client.send(m.FetchProgress())
        run: m.RunProgress = self._client.wait_for(m.RunProgress)
        return run

    def _answer_requests(self) -> None:
        while (request := self._client.poll(m.SendLargeState)) is not None:
            self._send_large(request)

    def _send_large(self, request: m.SendLargeState) -> None:
        omitted = {name: _encode(name, thing) for name, thing in self._components().items() if name in self._omitted}
        data = msgspec.msgpack.encode({name: each for name, each in omitted.items() if each})
        for start in range(0, len(data), m.CHUNK_BYTES):
            self._client.send(m.LargeState(request.to, start, len(data), data[start : start + m.CHUNK_BYTES]))

    def _on_large(self, _: int, chunk: m.LargeState, __: memoryview) -> None:
        self._received[chunk.start :] = chunk.data
        if len(self._received) == chunk.size:
            self._large = msgspec.msgpack.decode(self._received, type=dict[str, bytes])
            self._received = bytearray()


def _encode(name: str, thing: Any) -> bytes:
    """Return empty bytes for state that is missing or cannot be serialized. The worker that misses it warns."""
    with contextlib.suppress(SaveError):
        if (state := thing.state_dict()) is not None:
            return EncodedState(state, name).to_bytes()
    return b""
