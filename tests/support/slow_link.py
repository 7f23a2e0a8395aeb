"""Dictate what `preset="auto"` measures, so that its choices do not depend on the machine's speed."""

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from paceline.protocol import messages as m
from paceline.protocol.autotune import tuner
from paceline.workers.local_sgd import overlapped
from paceline.workers.servers import worker as servers

Patch = Callable[[Any, str, Any], None]


def pretend_slow_link(patch: Patch = setattr) -> None:
    """Report a round trip of days, which no codec shortens, and average the workers' deltas without outer momentum."""
    patch(servers, "measure_link", lambda *_: m.LinkSpeed(1e9, 1e6))
    patch(overlapped, "overlapped_settings", lambda *_: {"lr": 1.0, "momentum": 0.0})


def dictate_timings(patch: Patch, bytes_per_s: Callable[[int], float], slow: float = 1.0) -> None:
    """Give the link a bandwidth for each number of updates. Four examples take worker 0 0.1 s, and worker 1 `slow`
    times as long. The coordinator must run in this process."""
    report = tuner.Autotuner.report

    def dictated(self: tuner.Autotuner, rank: int, timing: m.Timing, workers: Any, updates: int) -> Any:
        codec = timing.exchange.codec if timing.exchange else "none"
        total_s = 0.001 + 2 * self.costs.nbytes(codec) / bytes_per_s(updates)
        compute_s = 0.1 * timing.steps if slow == 1 else 0.025 * slow**rank * max(timing.examples, 1)
        exchange = timing.exchange and m.ExchangeTiming(codec, total_s, 0.001, 0.0)
        blocked_s = 0.0 if timing.exchange else total_s
        timing = replace(timing, compute_s=compute_s, blocked_s=blocked_s, exchange=exchange)
        return report(self, rank, timing, workers, updates)

    patch(tuner.Autotuner, "report", dictated)
    patch(tuner, "WINDOW_S", 0.0)
    patch(servers, "measure_link", lambda *_: m.LinkSpeed(bytes_per_s(0), 0.001))
