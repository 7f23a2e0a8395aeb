"""Follow the link of a `PeerGroup`: choose the bits of `codec = "auto"`, or tell an exact run of it."""

import math
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from statistics import median

import torch

from paceline.costs.codecs import HINT_SAVING, TOLERANCE, most_bits
from paceline.sums.auto_codec import EARLY_STEPS, WINDOW_STEPS, AutoCodec, SumTimes, hint_line, switch_line
from paceline.sums.group import PeerGroup
from paceline.sums.link_times import LinkProbe, RowGather, StepTimer, StepTimes, has_wait_changed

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
        announce: Shows a change of the codec to the user. Only the first member calls it.
        hint_flags: In a run that stays exact, the flags that would compress it. Without them, the codec changes.

    Attributes:
        rule: Predicts the steps, and holds the `codec` for the next one.
        timer: The timer, which the caller tells of each sum's buckets.
        is_finished: Whether an exact run has been timed for long enough.
        hint: What such a run would gain from compression, or "" if that is little.
        latest: The times that the latest `after_sum` has given to the `rule`, if any.
    """

    def __init__(
        self,
        group: PeerGroup,
        device: torch.device,
        sent_bytes: Mapping[str, float],
        announce: Callable[[str], object],
        hint_flags: str = "",
    ) -> None:
        self.rule = AutoCodec(sent_bytes, overlapping=["none"])
        self.timer = StepTimer(group, device)
        self.is_finished = False
        self.hint = ""
        self.latest: Sequence[SumTimes] = ()
        self._group = group
        self._hint_flags = hint_flags
        self._announce = announce
        self._probe = LinkProbe(group, int(sent_bytes["none"])) if group.receiving_s() is None else None
        self._unshared: StepTimes | None = None
        self._gather: RowGather | None = None
        self._waits_s = deque[float](maxlen=WINDOW_STEPS)
        self._least_wait_s = math.inf
        self._bound_s_per_byte = math.inf
        """The lowest upper bound on the link's time that a step has shown since the waits last grew."""

    def begin_gather(self) -> None:
        if self._unshared is not None:
            self._gather = RowGather(self._group, self._unshared)
            self._unshared = None

    def after_sum(self, nbytes: int, was_early: bool) -> None:
        """Time the sum that has finished, and choose the next one's codec. See `StepTimer.read`."""
        self.latest = ()
        self._unshared = self.timer.read(nbytes, was_early)
        if not self._hint_flags and self.rule.steps < EARLY_STEPS:
            # A further exact step may cost much more than this round trip.
            self.begin_gather()
            self._group.finish()
        if self._gather is not None:
            rows = [StepTimes(*row) for row in self._gather.read()]
            self._gather = None
            self._conclude(rows)
        self.timer.restart()

    def _conclude(self, rows: Sequence[StepTimes]) -> None:
        # `AutoCodec` counts the reduce-scatter and the all-gather separately.
        phases = 2 if len(rows) > 2 else 1
        s_per_byte = self._s_per_byte(rows) / phases
        by_member = [SumTimes(row.compute_s, row.overlap_s, s_per_byte) for row in rows]
        self.latest = by_member
        codec = self.rule.propose(by_member)
        if self._hint_flags:
            self._hint(rows, by_member, phases * s_per_byte * self.rule.sent_bytes["none"])
        elif codec != self.rule.codec:
            self.rule.switch(codec)
            if self._group.rank == 0:
                self._announce(switch_line(codec))

    def _s_per_byte(self, rows: Sequence[StepTimes]) -> float:
        if self._probe is None:
            return max(row.s_per_byte for row in rows)
        # The member that arrives last waits only for the link.
        wait_s = min(row.wait_s for row in rows)
        compute_s = max(row.compute_s for row in rows)
        self._update_bound(rows, wait_s, compute_s)
        if self.rule.codec == "none" and wait_s <= compute_s * (HINT_SAVING if self._hint_flags else TOLERANCE):
            return 0.0
        return min(self._probe.s_per_byte(wait_s, compute_s), self._bound_s_per_byte)

    def _update_bound(self, rows: Sequence[StepTimes], wait_s: float, compute_s: float) -> None:
        # A step's bound is loose once compression hides the link, and a short probe overrates a distant link's time,
        # because TCP starts slowly. Each switch would then cause the next, down to 2 bits. The tight bound of a step
        # with more bits therefore stays valid until longer waits show that the link has become slower.
        self._waits_s.append(wait_s)
        usual_s = median(self._waits_s)
        has_grown = usual_s > self._least_wait_s and has_wait_changed(usual_s, self._least_wait_s, compute_s)
        if self.rule.codec == "none" or has_grown:
            self._least_wait_s = math.inf
            self._bound_s_per_byte = math.inf
        self._least_wait_s = min(self._least_wait_s, usual_s)
        self._bound_s_per_byte = min(self._bound_s_per_byte, *(row.s_per_byte for row in rows))

    def _hint(self, rows: Sequence[StepTimes], by_member: Sequence[SumTimes], link_s: float) -> None:
        if self.rule.steps == 1:  # It includes the start-up.
            return
        step_s_by_codec = self.rule.predict(by_member)
        # The large buckets of an exact sum overlap less than predicted, so its measured time counts.
        wait_s = min(row.wait_s for row in rows)
        exact_s = max(row.compute_s for row in rows) + wait_s
        latency_s = max(0.0, wait_s - link_s)
        step_s_by_codec["none"] = exact_s - latency_s
        codec = most_bits(step_s_by_codec)
        self.hint = hint_line(codec, step_s_by_codec[codec] + latency_s, exact_s, self._hint_flags)
        self.is_finished = bool(self.hint) or self.rule.steps >= HINT_STEPS
