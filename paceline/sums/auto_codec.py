"""Choose the codec of a gradient sum from the times of real steps, for an automatic `codec`.

It uses no clock, link or tensor. All members give it the same times, so they all switch at the same step.
"""

from collections import deque
from collections.abc import Container, Mapping, Sequence
from statistics import median
from typing import NamedTuple

from paceline.costs import late_sums
from paceline.costs.codecs import BITS, HINT_SAVING, most_bits
from paceline.costs.late_sums import Lateness
from paceline.costs.units import Seconds
from paceline.sums.hosts import Hosts

EARLY_STEPS = 2
"""Each of the first steps decides alone, because an exact sum may take many times as long as the computing."""

WINDOW_STEPS = 3
"""Later choices follow the median of so many steps with one codec."""

MARGIN = 1.2
"""More bits must stay hidden on a link that is this much slower, so that the choice does not go back and forth."""

CODING_S_PER_BYTE = 1e-9
"""A CPU's time to encode one byte of gradients, and to decode it twice."""


class SumTimes(NamedTuple):
    """One member's view of a step.

    Attributes:
        compute_s: The time of the step without its waits for other members.
        overlap_s: The part of that time in which the member could send its terms, during the last backward pass.
        link_s_per_byte: The time for which the slowest link to this member was busy, for each byte that the members
            send as terms. It is 0 if nothing has arrived.
        sums: The number of gradient sums in the step.
        sending_s: The part of `overlap_s` that the member has spent on encoding and sending, or 0 if that is unknown.
    """

    compute_s: float
    overlap_s: float
    link_s_per_byte: float
    sums: float = 1.0
    sending_s: float = 0.0


class AutoCodec:
    """Takes the most bits that hide the link. The first step is exact, and measures the link.

    Args:
        sent_bytes: By codec, the size of one member's compressed gradient. The order is that of `AUTO_CODECS`.
        overlapping: The codecs under which more than two members send both phases of a sum during the backward pass.

    Attributes:
        codec: The codec for the next step.
        step_s_by_codec: The latest prediction of a step under each codec.
        judged: The times behind that prediction, if the latest step has led to it.
        bucket_bytes: If the buckets are large, as DDP's are, their uncompressed sizes in the order of sending.
        hosts: The hosts, if a sum on time adds within each of them first. A late sum does not, and so sends more.
    """

    def __init__(self, sent_bytes: Mapping[str, float], overlapping: Container[str] = ()) -> None:
        self.sent_bytes = sent_bytes
        self._overlapping = overlapping
        self.codec = "none"
        self.step_s_by_codec: dict[str, float] = {}
        self.judged: Sequence[SumTimes] = ()
        self.bucket_bytes: Sequence[int] = ()
        self.hosts: Hosts | None = None
        self.steps = 0
        self._recent = deque[Sequence[SumTimes]](maxlen=WINDOW_STEPS)
        self._exact_sending_s = 0.0
        self._coding_s = 0.0
        """What compression has been seen to add to a step's sending. It counts if it exceeds the estimate."""

    def propose(self, by_member: Sequence[SumTimes]) -> str:
        """Record a step, and return the codec that suits the steps so far. `switch` makes it take effect."""
        self.steps += 1
        self.judged = ()
        if self.steps == 1:
            # The first step may not have sent early, so it shows only that a sum outlasts all of the computing.
            by_member = [each._replace(overlap_s=each.compute_s) for each in by_member]
        elif self.steps > EARLY_STEPS:
            self._recent.append(by_member)
            if len(self._recent) < WINDOW_STEPS:
                return self.codec
            by_member = [SumTimes(*map(median, zip(*own, strict=True))) for own in zip(*self._recent, strict=True)]
        self.judged = by_member
        sending_s = max(each.sending_s for each in by_member)
        if self.codec == "none":
            self._exact_sending_s = sending_s
        elif self.steps > EARLY_STEPS:  # A codec's first step allocates memory, so only a median counts.
            self._coding_s = sending_s - self._exact_sending_s
        self.step_s_by_codec = self.predict(by_member)
        best = most_bits(self.step_s_by_codec)
        if BITS[best] <= BITS[self.codec]:
            return best
        cautious = most_bits(self.predict(by_member, slowdown=MARGIN))
        return cautious if BITS[cautious] > BITS[self.codec] else self.codec

    def propose_lateness(self, latest: Sequence[SumTimes], current: Lateness | None) -> Lateness | None:
        """After `propose`, return the late sum that suits the steps so far, or None if they should stay on time.

        Each step that waits for the link costs much, so the `latest` one alone may call for a later sum. Only a median
        leads to a milder one.
        """
        if current is None:
            return self._first_lateness(self.judged or (latest if self.steps <= EARLY_STEPS + WINDOW_STEPS else ()))
        position = late_sums.choices(len(latest)).index
        if current not in late_sums.choices(len(latest)):  # Machines have left.
            return self.predict_late(latest, is_late=True)[0]
        urgent, _ = self.predict_late(latest, is_late=True, slowdown=1 / MARGIN)
        if position(urgent) > position(current):
            return self.predict_late(latest, is_late=True)[0]
        if not self.judged:
            return current
        best, _ = self.predict_late(self.judged, is_late=True)
        cautious, _ = self.predict_late(self.judged, is_late=True, slowdown=MARGIN)
        return best if position(best) > position(current) else min(cautious, current, key=position)

    def follow_late(self, by_member: Sequence[SumTimes], current: Lateness) -> Lateness:
        """Record a step that had a late sum, and return the settings for the next one."""
        if not any(each.link_s_per_byte for each in by_member):
            return current
        self.propose(by_member)
        return self.propose_lateness(by_member, current) or current

    def _first_lateness(self, by_member: Sequence[SumTimes]) -> Lateness | None:
        if not by_member or max(each.sums for each in by_member) > 1:
            return None
        best, late_s = self.predict_late(by_member)
        step_s_by_codec = self.predict(by_member)
        codec = most_bits(step_s_by_codec)
        return best if late_sums.is_worth_it(best, late_s, codec, step_s_by_codec[codec]) else None

    def predict_late(
        self, by_member: Sequence[SumTimes], is_late: bool = False, slowdown: float = 1.0
    ) -> tuple[Lateness, float]:
        """Return the mildest late sum and its step. `is_late` says whether the given steps have had such a sum."""
        phases = 2 if len(by_member) > 2 else 1
        s_per_byte = slowdown * phases * max(each.link_s_per_byte for each in by_member)
        if self.hosts is not None and not is_late:
            s_per_byte *= self.hosts.saving
        coding_s = 0.0 if is_late else self.sent_bytes["none"] * CODING_S_PER_BYTE
        compute_s = max(each.compute_s - each.sending_s for each in by_member) + coding_s
        link_s_by_codec = {codec: nbytes * s_per_byte for codec, nbytes in self.sent_bytes.items()}
        return late_sums.mildest(compute_s, link_s_by_codec, len(by_member))

    def switch(self, codec: str) -> None:
        """Use this codec from the next step on, and judge it by new steps."""
        self.codec = codec
        self._recent.clear()

    def predict(self, by_member: Sequence[SumTimes], slowdown: float = 1.0) -> dict[str, float]:
        """Return the time of a step under each codec, on a link that takes `slowdown` times as long as it did."""
        s_per_byte = slowdown * max(each.link_s_per_byte for each in by_member)
        sums = max(each.sums for each in by_member)
        exact_bytes = self.sent_bytes["none"]
        found = {}
        for codec, nbytes in self.sent_bytes.items():
            terms_s = sums * nbytes * s_per_byte
            # Among more than two members, the sums of the slices travel in a second phase.
            slices_s = terms_s if len(by_member) > 2 else 0.0
            late_s = 0.0 if codec in self._overlapping else slices_s
            early_s = terms_s + slices_s - late_s
            coding_s = max(self._coding_s, sums * exact_bytes * CODING_S_PER_BYTE) if nbytes < exact_bytes else 0.0
            found[codec] = late_s + max(self._member_s(each, early_s, coding_s) for each in by_member)
        return found

    def _member_s(self, times: SumTimes, early_s: float, coding_s: float) -> float:
        """Return a member's step under another codec, in which the current one's sending no longer hides the link."""
        overlap_s = max(0.0, times.overlap_s - times.sending_s) + min(coding_s, times.sending_s)
        return times.compute_s - times.sending_s + coding_s + self._exposed_s(early_s, overlap_s)

    def _exposed_s(self, early_s: float, overlap_s: float) -> float:
        """Return how long the traffic that begins during the backward pass outlasts it. It takes `early_s` in all."""
        total = sum(self.bucket_bytes)
        if self.steps <= 1 or not total:  # DDP rebuilds its buckets after the first step.
            return max(0.0, early_s - overlap_s)
        # A bucket cannot leave before its last gradient is ready. The overlap lasts from the first bucket to the last,
        # and gradients are taken to appear at an even rate.
        overlap_s_per_byte = overlap_s / max(total - self.bucket_bytes[0], 1)
        longest_s = 0.0
        later = 0
        for nbytes in reversed(self.bucket_bytes):
            # This bucket and the later ones travel while the later ones are computed.
            longest_s = max(longest_s, early_s * (nbytes + later) / total - overlap_s_per_byte * later)
            later += nbytes
        return longest_s


def describe(codec: str) -> str:
    """Name the precision of a sum.

    >>> describe("int4"), describe("none")
    ('4 bits', 'exact values')
    """
    return "exact values" if codec == "none" else f"{BITS[codec]:g} bits"


def gain_clause(codec: str, step_s_by_codec: Mapping[str, float]) -> str:
    """Compare the predicted step under this codec with an exact one."""
    step_s = Seconds(step_s_by_codec[codec])
    exact_s = Seconds(step_s_by_codec["none"])
    return f"for steps of about {step_s} instead of {exact_s} uncompressed"


def switch_line(codec: str) -> str:
    """Announce that `auto` has changed to this codec. The predicted step is too rough to print."""
    if codec == "none":
        return "codec: the gradient sum is exact now, because compression saves no time"
    return f"codec: the gradient sum now takes {describe(codec)}"


def late_line(lateness: Lateness, member: str = "machine") -> str:
    """Announce that `preset = "auto"` has changed to this late sum."""
    return f"auto: each {member} steps its own optimizer, and they exchange {lateness}, behind the next steps"


def on_time_line(reason: str) -> str:
    """Announce that `preset = "auto"` cannot make the sums late, although they outlast the backward pass."""
    return f"auto: the sums must stay on time, because {reason}"


def hint_line(
    codec: str, step_s: float, exact_s: float, flags: str = "--preset auto", lateness: Lateness | None = None
) -> str:
    """Tell an exact run what these flags would gain. Return "" unless they save more than `HINT_SAVING` of a step."""
    if codec == "none" or step_s >= (1 - HINT_SAVING) * exact_s:
        return ""
    cost = f"It would send {describe(codec)} for each value, which changes the result slightly"
    if lateness is not None:
        cost = f"It would exchange {lateness}, which changes the result, and may need more steps"
    gain = f"{flags} should make it {exact_s / step_s:.1f} times as fast, with steps of {Seconds(step_s)}"
    return f"the link limits this run: {gain}. {cost}"
