"""Follow the link of an all-reduce group: choose the bits of `codec = "adaptive"`, or tell an exact run of it."""

from collections.abc import Mapping, Sequence

import torch

from paceline.costs.codecs import HINT_SAVING, TOLERANCE, most_bits
from paceline.sums.auto_codec import EARLY_STEPS, AutoCodec, SumTimes, hint_line, switch_line
from paceline.sums.group import PeerGroup
from paceline.sums.link_times import LinkProbe, RowGather, StepTimer, StepTimes
from paceline.utils.log import notice

HINT_STEPS = 6
"""An exact run is timed for this many steps."""


class CodecChoice:
    """Shares the times of each step in a group that spans hosts, so that all members reach the same conclusion.

    All members call `begin_gather` while a sum is in flight, and `after_sum` when it is complete. A step's times
    travel with the next step's sum, which costs no round trip. Both methods raise GroupBroken.

    Args:
        group: The group.
        device: The model's device.
        sent_bytes: By codec, the size of one member's gradient.
        hint_flags: In a run that stays exact, the flags that would compress it. Without them, the codec changes.

    Attributes:
        timer: The timer, which the caller tells of each sum's buckets.
        is_finished: Whether an exact run has been timed for long enough.
        hint: What such a run would gain from compression, or "" if that is little.
    """

    def __init__(
        self, group: PeerGroup, device: torch.device, sent_bytes: Mapping[str, float], hint_flags: str = ""
    ) -> None:
        self.timer = StepTimer(group, device)
        self.is_finished = False
        self.hint = ""
        self._group = group
        self._hint_flags = hint_flags
        self._auto = AutoCodec(sent_bytes, overlaps_exact_sums=True)
        self._probe = LinkProbe(group, int(sent_bytes["none"])) if group.receiving_s() is None else None
        self._unshared: StepTimes | None = None
        self._gather: RowGather | None = None

    @property
    def codec(self) -> str:
        """The codec for the next step."""
        return self._auto.codec

    def begin_gather(self) -> None:
        if self._unshared is not None:
            self._gather = RowGather(self._group, self._unshared)
            self._unshared = None

    def after_sum(self, times: StepTimes) -> None:
        self._unshared = times
        if not self._hint_flags and self._auto.steps < EARLY_STEPS:
            # A further exact step may cost much more than this round trip.
            self.begin_gather()
            self._group.finish()
        if self._gather is not None:
            rows = [StepTimes(*row) for row in self._gather.read()]
            self._gather = None
            self._conclude(rows)

    def _conclude(self, rows: Sequence[StepTimes]) -> None:
        # `AutoCodec` counts the reduce-scatter and the all-gather separately.
        phases = 2 if len(rows) > 2 else 1
        s_per_byte = self._s_per_byte(rows) / phases
        by_member = [SumTimes(row.compute_s, row.overlap_s, s_per_byte) for row in rows]
        codec = self._auto.propose(by_member)
        if self._hint_flags:
            self._hint(rows, by_member, phases * s_per_byte * self._auto.sent_bytes["none"])
        elif codec != self.codec:
            self._auto.switch(codec)
            self.say(switch_line(codec, self._auto.step_s_by_codec))

    def _s_per_byte(self, rows: Sequence[StepTimes]) -> float:
        if self._probe is None:
            return max(row.s_per_byte for row in rows)
        # The member that arrives last waits only for the link.
        wait_s = min(row.wait_s for row in rows)
        compute_s = max(row.compute_s for row in rows)
        if self.codec == "none" and wait_s <= compute_s * (HINT_SAVING if self._hint_flags else TOLERANCE):
            return 0.0
        return min(self._probe.s_per_byte(wait_s, compute_s), *(row.s_per_byte for row in rows))

    def _hint(self, rows: Sequence[StepTimes], by_member: Sequence[SumTimes], link_s: float) -> None:
        if self._auto.steps == 1:  # It includes the start-up.
            return
        step_s_by_codec = self._auto.predict(by_member)
        # The large buckets of an exact sum overlap less than predicted, so its measured time counts.
        wait_s = min(row.wait_s for row in rows)
        exact_s = max(row.compute_s for row in rows) + wait_s
        latency_s = max(0.0, wait_s - link_s)
        step_s_by_codec["none"] = exact_s - latency_s
        codec = most_bits(step_s_by_codec)
        self.hint = hint_line(codec, step_s_by_codec[codec] + latency_s, exact_s, self._hint_flags)
        self.is_finished = bool(self.hint) or self._auto.steps >= HINT_STEPS

    def say(self, line: str) -> None:
        """Print a line once for the whole group."""
        if self._group.rank == 0:
            notice(line)
