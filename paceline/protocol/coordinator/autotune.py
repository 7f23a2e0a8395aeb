"""The coordinator's side of `preset = "auto"`: choose how workers synchronise from what they measure."""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass, field
from statistics import median

from msgspec.structs import asdict, replace

from paceline.costs.units import BitsPerSecond, Bytes, Seconds
from paceline.model.layout import ITEMSIZES
from paceline.model.spec import FROZEN, ModelSpec
from paceline.protocol import messages as m
from paceline.protocol.actions import Action, LogEvent, broadcast, notice

SYNC_OVERHEAD = 0.15
"""Training stays synchronous while an exchange takes at most this share of a step: local steps learn less each."""
NEGLIGIBLE_S = 0.01
"""It also stays synchronous below this exchange time, however short a step is."""
TRIAL_S = 1.0
"""An exchange that is predicted to take longer than this, and longer than a step, is not even tried."""
LOCAL_OVERHEAD = 0.1
"""The interval grows while workers are blocked for more than this share of their compute time."""
CPU_S_PER_EXCHANGE, CPU_S_PER_ELEMENT = 0.01, 2.5e-8
"""Roughly the CPU time that a worker and a server spend on a compressed exchange. Overlap cannot hide it."""
ELEMENT_BYTES = {"int8": 1.02, "int4": 0.57}
SHORT_DELAY, MAX_INTERVAL, MIN_EXCHANGES = 2, 500, 8
SYNC_SAMPLES, LOCAL_SAMPLES, MAX_REVISIONS = 5, 4, 6


@dataclass(slots=True)
class Autotuner:
    """Decides at the first step, then revises the plan from the timings of the next exchanges.

    The switch to local steps is one-way, because the optimizer state moves from the servers to the workers.
    """

    spec: ModelSpec
    servers: int
    plan: m.SyncPlan | None = None
    links: dict[int, m.LinkSpeed] = field(default_factory=dict)
    timings: dict[int, list[m.Timing]] = field(default_factory=dict)
    revisions: int = 0

    def join(self, newcomers: Collection[int], workers: Collection[int]) -> list[Action]:
        """Tell new workers the plan. A new link may be slower than the others, so measuring starts again."""
        if self.plan is None:
            return []
        if self.links.keys().isdisjoint(newcomers) or self.spec.tables:
            return broadcast(newcomers, self.plan)
        self.plan, self.revisions = replace(self.plan, is_final=False), 0
        self.timings.clear()
        return broadcast(workers, self.plan)

    def leave(self, rank: int) -> None:
        """Forget a worker's measurements."""
        self.links.pop(rank, None)
        self.timings.pop(rank, None)

    def report(self, rank: int, timing: m.Timing, workers: Collection[int], updates: int) -> list[Action]:
        """Record a timing. The first one of a run is answered with a plan, for which all workers wait."""
        if self.plan is not None:
            self.timings.setdefault(rank, []).append(timing)
            return []
        step_s, exchange_s = timing.compute_s / timing.steps, self._predict_s("none")
        if not self.links:
            why = f"A step takes {Seconds(step_s)}, and no network link limits the bandwidth."
            return self._publish(m.SyncPlan(is_final=True), workers, why)
        if self.spec.tables:
            return self._publish(m.SyncPlan(is_final=True), workers, "Sparse tables need an update at every step.")
        if exchange_s > max(TRIAL_S, step_s):
            plan = self._local_plan(step_s, timing.run_steps, updates)
            return self._publish(plan, workers, self._evidence(step_s, exchange_s))
        return self._publish(m.SyncPlan(), workers, self._evidence(step_s, exchange_s))

    def revise(self, workers: Collection[int], updates: int) -> list[Action]:
        """Reconsider the plan at an update that every worker waits for, so that all of them change together."""
        plan = self.plan
        if plan is None or plan.is_final:
            return []
        count = LOCAL_SAMPLES if plan.is_local else SYNC_SAMPLES
        samples = [self.timings.get(rank, [])[-count:] for rank in workers]
        if any(len(sample) < count for sample in samples):
            return []
        if plan.is_local:  # the first timing includes the change of plan
            samples = [sample[1:] for sample in samples]
        step_s = max(median(t.compute_s / t.steps for t in sample) for sample in samples)
        period_s = max(median((t.compute_s + t.blocked_s) / t.steps for t in sample) for sample in samples)
        run_steps = samples[0][-1].run_steps
        if plan.is_local:
            return self._revise_interval(plan, workers, step_s, period_s / step_s - 1, run_steps)
        exchange_s = min(period_s - step_s, 2 * self._predict_s("none"))  # uneven batches are not the link's fault
        is_cheap = exchange_s <= max(NEGLIGIBLE_S, SYNC_OVERHEAD * step_s)
        plan = m.SyncPlan(is_final=True) if is_cheap else self._local_plan(step_s, run_steps, updates)
        return self._publish(plan, workers, self._evidence(step_s, exchange_s))

    def _local_plan(self, step_s: float, run_steps: int, updates: int) -> m.SyncPlan:
        """Choose the mildest codec that delivers an update within a few steps, or nearly as soon as any."""
        enough_s = max(SHORT_DELAY * step_s, 1.25 * self._predict_s("int4"))
        codec = next(codec for codec in ("none", *ELEMENT_BYTES) if self._predict_s(codec) <= enough_s)
        return m.SyncPlan(_limited(self._interval(codec, step_s), run_steps), codec, updates)

    def _revise_interval(
        self, plan: m.SyncPlan, workers: Collection[int], step_s: float, overhead: float, run_steps: int
    ) -> list[Action]:
        wanted = plan.every * max(1.5, 1 + overhead) if overhead > LOCAL_OVERHEAD else plan.every
        every = max(plan.every, _limited(wanted, run_steps))
        self.revisions += 1
        why = f"A step takes {Seconds(step_s)}, and exchanging every {plan.every} steps added {overhead:.0%} to that."
        if every == plan.every and overhead > len(workers) - 1:
            why += " One machine alone would be faster: this run is too short for this link."
        is_final = every == plan.every or self.revisions >= MAX_REVISIONS
        return self._publish(replace(plan, every=every, is_final=is_final), workers, why)

    def _interval(self, codec: str, step_s: float) -> int:
        """Enough steps to hide a transfer behind them, and to make its CPU cost small."""
        cpu_s = CPU_S_PER_EXCHANGE + self._size()[0] * CPU_S_PER_ELEMENT
        return math.ceil(max(self._predict_s(codec) + cpu_s, 2 * cpu_s / LOCAL_OVERHEAD) / step_s)

    def _size(self) -> tuple[int, int]:
        """The elements and the bytes of the trained parameters."""
        trained = [tensor for tensor in self.spec.tensors if tensor.group != FROZEN]
        return sum(t.numel for t in trained), sum(t.numel * ITEMSIZES[t.dtype] for t in trained)

    def _predict_s(self, codec: str) -> float:
        """The time for an upload and a download. The servers' links are taken to be as fast as the best worker's."""
        if not self.links:
            return 0.0
        elements, nbytes = self._size()
        rates = [link.bytes_per_s for link in self.links.values()]
        rate = min(*rates, max(rates) * self.servers / len(rates))
        latency_s = max(link.round_trip_s for link in self.links.values()) * min(self.servers, 2)
        return latency_s + 2 * (nbytes if codec == "none" else elements * ELEMENT_BYTES[codec]) / rate

    def _evidence(self, step_s: float, exchange_s: float) -> str:
        text = f"A step takes {Seconds(step_s)}, and exchanging {Bytes(self._size()[1])} takes {Seconds(exchange_s)}"
        if not self.links:
            return f"{text}."
        link = min(self.links.values(), key=lambda link: link.bytes_per_s)
        return f"{text} (bandwidth {BitsPerSecond(8 * link.bytes_per_s)}, round trip {Seconds(link.round_trip_s)})."

    def _publish(self, plan: m.SyncPlan, workers: Collection[int], why: str) -> list[Action]:
        self.plan = plan
        self.timings.clear()
        return [LogEvent("plan", asdict(plan)), notice(f"auto: {_choice(plan)}. {why}"), *broadcast(workers, plan)]


def _limited(every: float, run_steps: int) -> int:
    return max(2, min(math.ceil(every), MAX_INTERVAL, run_steps // MIN_EXCHANGES if run_steps else MAX_INTERVAL))


def _choice(plan: m.SyncPlan) -> str:
    if not plan.is_local:
        return "synchronous training without compression" if plan.is_final else "timing a few synchronous steps"
    codec = "no" if plan.codec == "none" else plan.codec
    return f"local steps, with an exchange every {plan.every} steps that overlaps compute, and {codec} compression"
