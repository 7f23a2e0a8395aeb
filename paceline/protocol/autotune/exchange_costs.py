"""Predict the time of an exchange with each codec, and find the codec and the interval that hide it."""

import math
from dataclasses import dataclass, field

from paceline.model.layout import ITEMSIZES
from paceline.model.spec import FROZEN, ModelSpec
from paceline.protocol import messages as m

ELEMENT_BYTES = {"int8": 1.02, "int4": 0.57}
CODECS = ("none", *ELEMENT_BYTES)
"""From the mildest."""
SEND_S = 0.003
ENCODE_S_PER_ELEMENT = 8e-9
"""Until it is measured: a worker's time for sending any delta, and in addition for compressing one."""
CODING_FACTOR = 3
"""The CPU time of a whole exchange, with the server's and the merge, as a multiple of the worker's time for sending."""
SEND_OVERHEAD = 0.05
"""Sending cannot overlap compute, so the interval keeps it below this share of the compute time."""
MARGIN = 1.25
"""The interval lasts this much longer than an exchange. A codec must also save this factor to be chosen."""
SHORT_DELAY = 2
"""An update that arrives within this many steps needs no stronger codec."""
LINK_CHANGE = 1.5
"""An exchange that takes this factor longer or shorter than before shows that the link has changed."""


@dataclass(slots=True)
class ExchangeCosts:
    """Starts from the probes of the workers' `links`, and follows the measured exchanges.

    `measured_s` remembers each codec's exchange until the link changes, so a codec that disappointed is not retried.
    """

    spec: ModelSpec
    servers: int
    links: dict[int, m.LinkSpeed] = field(default_factory=dict)
    measured_s: dict[str, float] = field(default_factory=dict)
    _send_s: dict[bool, float] = field(default_factory=dict)  # by whether it compresses
    _bytes_per_s: float | None = None

    @property
    def elements(self) -> int:
        return sum(tensor.numel for tensor in self.spec.tensors if tensor.group != FROZEN)

    @property
    def latency_s(self) -> float:
        return max((link.round_trip_s for link in self.links.values()), default=0.0) * min(self.servers, 2)

    def nbytes(self, codec: str) -> float:
        """Return the size of one upload."""
        if codec != "none":
            return self.elements * ELEMENT_BYTES[codec]
        return sum(tensor.numel * ITEMSIZES[tensor.dtype] for tensor in self.spec.tensors if tensor.group != FROZEN)

    def forget(self) -> None:
        """Return to the probes, because the workers have changed."""
        self.measured_s.clear()
        self._bytes_per_s = None

    def observe(self, codec: str, total_s: float, send_s: float | None = None) -> None:
        """Take in a measured exchange."""
        if send_s is not None:
            self._send_s[codec != "none"] = send_s
        if not total_s / LINK_CHANGE <= self.measured_s.setdefault(codec, total_s) <= total_s * LINK_CHANGE:
            self.measured_s = {codec: total_s}
        rest_s = max(total_s - self.latency_s, 1e-6)
        transfer_s = max(rest_s - CODING_FACTOR * self.send_s(codec), 0.1 * rest_s)
        self._bytes_per_s = 2 * max(self.nbytes(codec), 1) / transfer_s

    def send_s(self, codec: str) -> float:
        """Return the time for which sending blocks a worker."""
        is_coded = codec != "none"
        return self._send_s.get(is_coded, SEND_S + is_coded * self.elements * ENCODE_S_PER_ELEMENT)

    def exchange_s(self, codec: str) -> float:
        """Return the time from the start of an exchange until the new weights have arrived."""
        if codec in self.measured_s:
            return self.measured_s[codec]
        return self.latency_s + 2 * self.nbytes(codec) / self._rate() + CODING_FACTOR * self.send_s(codec)

    def _rate(self) -> float:
        """Before a measurement, the servers' links are taken to be as fast as the best worker's."""
        rates = [link.bytes_per_s for link in self.links.values()] or [math.inf]
        return self._bytes_per_s or min(*rates, max(rates) * self.servers / len(rates))

    def codec_for(self, step_s: float, current: str | None = None) -> str:
        """Return the mildest codec that delivers an update within a few steps, or nearly as soon as any.

        The `current` codec stays unless it is clearly too slow, or a milder one is clearly fast enough.
        """
        times = {codec: self.exchange_s(codec) for codec in (CODECS if self.links else CODECS[:1])}
        enough_s = max(SHORT_DELAY * step_s, MARGIN * min(times.values()))
        if current in times and times[current] <= MARGIN * enough_s:
            return next(codec for codec, s in times.items() if codec == current or s <= enough_s / MARGIN)
        return next(codec for codec, seconds in times.items() if seconds <= enough_s)

    def steps_for(self, codec: str, exchange_s: float, step_s: float) -> float:
        """Return enough steps to hide an exchange behind them, and to make its cost for the worker small."""
        return max(MARGIN * exchange_s, self.send_s(codec) / SEND_OVERHEAD) / step_s
