"""Decide when the plan changes: quickly in the trial at the start, and later only if a change has lasted."""

import math
from collections.abc import Collection
from dataclasses import dataclass, field

from msgspec.structs import replace

from paceline.costs.units import Seconds
from paceline.protocol import messages as m
from paceline.protocol.actions import Action, LogEvent, broadcast, notice
from paceline.protocol.autotune import notices, work_division
from paceline.protocol.autotune.exchange_costs import CODECS, MARGIN, ExchangeCosts
from paceline.protocol.autotune.timings import Window
from paceline.protocol.dispatch import batch_dispatcher as batches
from paceline.protocol.dispatch.epochs import Epochs

SYNC_OVERHEAD = 0.15
"""Workers exchange at every step while that takes at most this share of a step: local steps learn less each."""
NEGLIGIBLE_S = 0.01
"""They also do so below this exchange time, however short a step is."""
HYSTERESIS = 1.5
"""After the trial, an exchange must miss those limits by this factor, and an interval be this much too long."""
TRIAL_S = 1.0
"""An exchange that is predicted to take longer than this, and longer than a step, is not even tried."""
MAX_INTERVAL = 500
MIN_EXCHANGES = 8
SYNC_SAMPLES = 5
LOCAL_SAMPLES = 2
MAX_SAMPLES = 1000
"""A window has at least this many synchronous steps or exchanges of deltas, and at most that many."""
WINDOW_S = 4.0
"""After the trial, a window also lasts this long, and two in a row must call for the same change."""
PROBATION = 4
BACKOFF = 4
MAX_SETBACKS = 4
"""If a tighter plan fails within so many windows, the next needs this factor more windows in a row, up to so often."""
TRIAL_WINDOWS = 6
"""The trial ends with the first window that changes nothing, or after this many."""
OPTIMIZER_S_PER_ELEMENT = 4e-9
"""Roughly an optimizer's step on a CPU. A machine alone would make it itself, in place of the server."""
STRAGGLER = 1.4
"""A worker that needs this factor longer than another is reported, if its work cannot be reduced."""


@dataclass(slots=True)
class Autotuner:
    """Chooses the first plan at the first step, and then revises it after each window of timings.

    `assignment` is the job's setting: "auto" divides batches by speed, "dynamic" gives faster workers more local steps,
    and "fixed" does neither. Once workers take local steps, they keep the optimizer state.
    """

    costs: ExchangeCosts
    epochs: Epochs
    assignment: str = "auto"
    in_lockstep: bool = False
    plan: m.SyncPlan | None = None
    _timings: dict[int, list[m.Timing]] = field(default_factory=dict)
    _window_s: dict[int, float] = field(default_factory=dict)
    _trial_windows: int = TRIAL_WINDOWS
    """The windows that are left of the trial."""
    _streaks: dict[str, int] = field(default_factory=dict)
    """How many windows in a row have called for each kind of change."""
    _setbacks: int = 0
    """How many tighter plans had to be loosened again."""
    _probation: int = 0
    """The windows that the last tighter plan must still survive."""
    _remarks: set[str] = field(default_factory=set)
    _can_switch: bool = True

    def join(self, newcomers: Collection[int], workers: Collection[int]) -> list[Action]:
        """Tell new workers the plan. Their speed and their links are unknown, so the trial starts again."""
        self._restart()
        if self.plan is None:
            return []
        is_final = self.plan.is_local or not self._may_switch
        intervals = self.plan.intervals if self._varies_steps else {}
        self.plan = replace(self.plan, is_final=is_final, intervals=intervals)
        self.epochs.steps_per_round = intervals
        return broadcast(newcomers if self.plan.is_local else workers, self.plan)

    def leave(self, rank: int) -> None:
        """Forget a worker's link. The others divide its work in a new trial."""
        self.costs.links.pop(rank, None)
        self._restart()

    def _restart(self) -> None:
        self._timings = {}
        self._window_s = {}
        self._streaks = {}
        self._remarks = set()
        self._trial_windows = TRIAL_WINDOWS
        self.costs.forget()

    def report(self, rank: int, timing: m.Timing, workers: Collection[int], updates: int) -> list[Action]:
        """Record a timing. The first one of a run is answered with a plan, for which all workers wait."""
        self._can_switch &= timing.can_switch
        if self.plan is None:
            return self._first_plan(timing, workers, updates)
        if not timing.is_first:
            timings = self._timings.setdefault(rank, [])
            timings.append(timing)
            del timings[:-MAX_SAMPLES]
            self._window_s[rank] = self._window_s.get(rank, 0.0) + timing.compute_s + timing.blocked_s
        return []

    def _first_plan(self, timing: m.Timing, workers: Collection[int], updates: int) -> list[Action]:
        """The first step includes start-up, so its time is only an upper bound. It does not affect the codec."""
        step_s = timing.compute_s / timing.steps
        costs = self.costs
        if not self._may_switch:
            why = f"The first step takes {Seconds(step_s)}, and no network link limits the bandwidth."
            why = why if self._can_switch else notices.CANNOT_SWITCH
            why = "Sparse tables need an update at every step." if costs.spec.tables else why
            return self._publish(m.SyncPlan(is_final=True), workers, why)
        plan = m.SyncPlan()
        exchange_s = costs.exchange_s("none")
        if exchange_s > max(TRIAL_S, step_s):
            codec = costs.codec_for(0.0)
            every = _limited(costs.steps_for(codec, costs.exchange_s(codec), step_s), timing.run_steps)
            plan = m.SyncPlan(every, codec, updates, is_final=True)
        return self._publish(plan, workers, notices.evidence(costs, step_s, "none", exchange_s))

    @property
    def _varies_steps(self) -> bool:
        return self.assignment == "dynamic" and self.epochs.dispatcher.examples > 0

    @property
    def _may_switch(self) -> bool:
        """Whether local steps are possible, and could help."""
        return self._can_switch and not self.costs.spec.tables and bool(self.costs.links or self._varies_steps)

    # Revising ---------------------------------------------------------------------------------------------------------

    def revise(self, workers: Collection[int], updates: int) -> list[Action]:
        """Reconsider the plan at an update that every worker waits for, so that all of them change together."""
        plan = self.plan
        if plan is None or (window := self._close_window(plan, workers)) is None:
            return []
        codec, exchange_s, is_measured = self._measure_exchange(plan, window)
        shares, step_s = self._better_shares(window) or (None, window.step_s)
        kind, better = self._better_plan(plan, window, step_s, codec, exchange_s, updates)
        if shares and not plan.is_local and exchange_s < step_s:  # Local steps are for good, so time the shares first.
            kind = ""
        remark, text = ("", "") if shares or kind or not is_measured else self._remark(plan, window, exchange_s)
        wanted = {"shares" if shares else "", kind, "" if remark in self._remarks else remark} - {""}
        was_trial = self._trial_windows > 0
        due = self._confirm(wanted, plan)
        is_settled = is_measured and not due - {remark}
        self._trial_windows = 0 if is_settled else max(0, self._trial_windows - 1)

        out: list[Action] = []
        if shares and "shares" in due:
            batches.step(self.epochs.dispatcher, batches.DivideBatches(shares))
            out += [LogEvent("shares", {"batches": sorted(shares.items())}), _say(notices.division(window, shares))]
        why = notices.evidence(self.costs, step_s, codec, exchange_s)
        if kind in due:
            out += self._publish(better, workers, why)
        elif not plan.is_local and plan.is_final != (
            is_final := not (kind or (self._trial_windows and self._may_switch))
        ):
            out += self._publish(m.SyncPlan(is_final=is_final), workers, why if was_trial and is_final else None)
        if remark in due:
            self._remarks.add(remark)
            out.append(_say(text))
        return out

    def _confirm(self, wanted: set[str], plan: m.SyncPlan) -> set[str]:
        """Return the kinds of change that enough windows in a row have called for."""
        needed = dict.fromkeys(wanted, 1 if self._trial_windows else 2)
        if self._setbacks:
            needed["tighter"] = 2 * BACKOFF**self._setbacks
        streaks = {kind: self._streaks.get(kind, 0) + 1 for kind in wanted}
        due = {kind for kind in wanted if streaks[kind] >= needed[kind]}
        if plan.is_final and not plan.is_local:  # Workers must first stop sending during backward.
            due.discard("looser")
        self._streaks = {kind: streak for kind, streak in streaks.items() if kind not in due}
        if "looser" in due and self._probation:
            self._setbacks = min(self._setbacks + 1, MAX_SETBACKS)
            self._probation = 0
        self._probation = PROBATION if "tighter" in due else max(0, self._probation - 1)
        return due

    def _close_window(self, plan: m.SyncPlan, workers: Collection[int]) -> Window | None:
        """Return the timings since the last window, once there are enough."""
        timings = {rank: self._timings.get(rank, []) for rank in workers}
        count = min(map(len, timings.values()), default=0)
        if self._trial_windows:  # The first local steps already show the step time.
            is_enough = count == 1 and plan.is_local and not any(each[-1].exchange for each in timings.values())
            is_enough |= count >= (LOCAL_SAMPLES if plan.is_local else SYNC_SAMPLES)
        else:
            is_enough = count >= (LOCAL_SAMPLES if plan.is_local and plan.every > 1 else SYNC_SAMPLES)
            is_enough = is_enough and (count == MAX_SAMPLES or max(self._window_s.values()) >= WINDOW_S)
        if not is_enough:
            return None
        self._timings = {}
        self._window_s = {}
        return Window(timings)

    def _measure_exchange(self, plan: m.SyncPlan, window: Window) -> tuple[str, float, bool]:
        """Return a codec and the time of an exchange with it, and whether the window has timed the plan's codec."""
        if not plan.is_local:
            self.costs.observe("none", window.blocked_s)
            return "none", window.blocked_s, True
        if (timed := window.exchange(self.costs.latency_s)) is None:
            return plan.codec, self.costs.exchange_s(plan.codec), False
        self.costs.observe(timed.codec, timed.total_s, timed.send_s)
        return timed.codec, timed.total_s, timed.codec == plan.codec

    def _better_shares(self, window: Window) -> tuple[dict[int, int], float] | None:
        state = self.epochs.dispatcher
        if self.assignment != "auto" or not batches.is_divisible(state) or state.workers.keys() != window.paces.keys():
            return None
        return work_division.better_shares(window, state.workers, state.shares or state.workers)

    def _better_plan(
        self, plan: m.SyncPlan, window: Window, step_s: float, timed: str, exchange_s: float, updates: int
    ) -> tuple[str, m.SyncPlan]:
        """Return the kind of change that the timings call for, or "", and the new plan. `timed` is their codec.

        A plan is "looser" with a stronger codec or a longer interval, and "tighter" with the opposite.
        """
        if not (plan.is_local or self._may_switch):
            return "", plan
        since = plan.since if plan.is_local else updates

        def plan_with(codec: str) -> tuple[m.SyncPlan, float]:
            seconds = exchange_s if codec == timed else self.costs.exchange_s(codec)
            steps = self.costs.steps_for(codec, seconds, step_s)
            intervals = self._intervals(window, every := _limited(steps, window.run_steps))
            is_cheap = codec == "none" and (seconds <= self._cheap_s(plan, step_s) or not self.costs.links)
            if is_cheap and not intervals:
                return m.SyncPlan(1, codec, since, is_final=True, stays_local=True), 1
            return m.SyncPlan(every, codec, since, is_final=True, intervals=intervals), steps

        same, steps = plan_with(plan.codec)
        if same.every == plan.every == 1:
            return "", plan
        codec = self.costs.codec_for(step_s, plan.codec if plan.is_local else None)
        change = CODECS.index(codec) - CODECS.index(plan.codec)
        if change > 0:
            return "looser", plan_with(codec)[0]
        if same.every > plan.every and (plan.every == 1 or steps > math.sqrt(MARGIN) * plan.every):
            return "looser", same
        if change < 0:  # One codec at a time: a link may pass a small message much faster than a large one.
            return "tighter", plan_with(CODECS[CODECS.index(plan.codec) - 1])[0]
        if HYSTERESIS * same.every <= plan.every:
            return "tighter", same
        current, proposed = ({r: each.intervals.get(r, each.every) for r in window.paces} for each in (plan, same))
        is_better = self._varies_steps and work_division.are_better_intervals(window, current, proposed)
        return "intervals" if is_better else "", same

    def _cheap_s(self, plan: m.SyncPlan, step_s: float) -> float:
        """Return the longest exchange that workers should wait for at every step."""
        cheap_s = max(NEGLIGIBLE_S, SYNC_OVERHEAD * step_s)
        if self._trial_windows and not plan.is_local:
            return cheap_s
        return cheap_s * HYSTERESIS if plan.every == 1 else cheap_s / HYSTERESIS

    def _intervals(self, window: Window, every: int) -> dict[int, int]:
        """Return each worker's steps between exchanges, or nothing if all should take `every`."""
        if not self._varies_steps:
            return {}
        intervals = work_division.intervals_for(window, every)
        return (
            intervals if work_division.are_better_intervals(window, dict.fromkeys(intervals, every), intervals) else {}
        )

    def _remark(self, plan: m.SyncPlan, window: Window, exchange_s: float) -> tuple[str, str]:
        """Return the kind and the text of what the user should know about a plan that cannot be improved."""
        paces = window.paces
        if len(paces) < 2:
            return "", ""
        has_own_step = plan.is_local or not self._can_switch or not all(timing.on_cpu for timing in window.newest)
        optimizer_s = 0.0 if has_own_step else min(exchange_s, self.costs.elements * OPTIMIZER_S_PER_ELEMENT)
        together = sum((pace.examples or 1) / pace.period_s for pace in paces.values())
        alone, fastest = max(((p.examples or 1) / (p.compute_s + optimizer_s), rank) for rank, p in paces.items())
        slowest = max(paces, key=lambda rank: paces[rank].compute_s)
        least_s = min(pace.compute_s for pace in paces.values())
        is_uneven = not plan.intervals and window.step_s > max(STRAGGLER * least_s, least_s + work_division.MIN_GAIN_S)
        if together < 0.95 * alone:
            is_short = plan.is_local and plan.every == _limited(MAX_INTERVAL, window.run_steps) < MAX_INTERVAL
            cause = self._why_uneven() if is_uneven else notices.SHORT_RUN if is_short else notices.COSTLY_EXCHANGE
            return "alone", notices.alone_is_faster(fastest, alone / together, cause)
        if is_uneven and "alone" not in self._remarks:
            return "straggler", notices.straggler(window, slowest, self._why_uneven())
        return "", ""

    def _why_uneven(self) -> str:
        state = self.epochs.dispatcher
        if not state.examples:
            return notices.IN_LOCKSTEP if self.in_lockstep else notices.OWN_DATA
        why = (
            notices.FIXED
            if self.assignment == "fixed"
            else notices.DROP_LAST
            if state.drop_last
            else notices.INDIVISIBLE
        )
        can_vary = self._can_switch and not self.costs.spec.tables and not self._varies_steps
        return f"{why} {notices.MORE_STEPS}" if can_vary else why

    def _publish(self, plan: m.SyncPlan, workers: Collection[int], why: str | None) -> list[Action]:
        """Send a plan to the workers, and with a reason `why` to the user."""
        self.plan = plan
        self.epochs.steps_per_round = plan.intervals
        fields = {"every": plan.every, "codec": plan.codec, "since": plan.since, "is_final": plan.is_final}
        fields |= {"stays_local": plan.stays_local, "intervals": sorted(plan.intervals.items())}
        said = [] if why is None else [LogEvent("plan", fields), _say(f"{notices.choice(plan)}. {why}")]
        return [*said, *broadcast(workers, plan)]


def _say(text: str) -> Action:
    return notice(f"auto: {text}")


def _limited(every: float, run_steps: int) -> int:
    return max(2, min(math.ceil(every), MAX_INTERVAL, run_steps // MIN_EXCHANGES if run_steps else MAX_INTERVAL))
