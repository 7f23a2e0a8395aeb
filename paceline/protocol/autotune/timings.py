"""Summarize the workers' recent timings with medians, so that one slow step changes nothing."""

from collections.abc import Mapping, Sequence
from statistics import median, median_low

from paceline.protocol import messages as m
from paceline.utils.records import Record


class Pace(Record):
    """One worker's typical step: its computation, its whole duration, its examples, and the examples that would fit."""

    compute_s: float
    period_s: float
    examples: float
    max_examples: float


class Window:
    """The timings of all workers over the same exchanges. Each of the `rounds` has one timing of each worker."""

    def __init__(self, timings: Mapping[int, Sequence[m.Timing]]) -> None:
        newest_first = zip(*map(reversed, timings.values()), strict=False)
        self.rounds = [dict(zip(timings, each, strict=True)) for each in newest_first]
        self.paces = {rank: _pace([each[rank] for each in self.rounds]) for rank in timings}
        self.newest = list(self.rounds[0].values())

    @property
    def step_s(self) -> float:
        """The slowest worker's computation in one step."""
        return max(pace.compute_s for pace in self.paces.values())

    @property
    def run_steps(self) -> int:
        return max(timing.run_steps for timing in self.newest)

    @property
    def blocked_s(self) -> float:
        """The time that a synchronous exchange takes. The last worker to arrive waits for nothing else."""
        return median(min(timing.blocked_s for timing in each.values()) for each in self.rounds)

    def exchange(self, latency_s: float) -> m.ExchangeTiming | None:
        """Return a typical exchange of model deltas with the newest codec, or None if none was timed.

        The shortest total excludes waiting for other workers, but may be that of a worker beside the server. So the
        slowest download, taken for both directions, is a second estimate.
        """
        codec = next((timing.exchange.codec for timing in self.newest if timing.exchange), None)
        timed = [
            [t.exchange for t in each.values() if t.exchange and t.exchange.codec == codec] for each in self.rounds
        ]
        timed = [each for each in timed if len(each) == len(self.paces)]
        if codec is None or not timed:
            return None
        total_s = median_low(min(one.total_s for one in each) for each in timed)
        send_s = median_low(max(one.send_s for one in each) for each in timed)
        download_s = median_low(max(one.download_s for one in each) for each in timed)
        return m.ExchangeTiming(codec, max(total_s, latency_s + 2 * download_s), send_s, download_s)


def _pace(timings: Sequence[m.Timing]) -> Pace:
    return Pace(
        median(t.compute_s / t.steps for t in timings),
        median((t.compute_s + t.blocked_s) / t.steps for t in timings),
        median(t.examples / t.steps for t in timings),
        min(t.max_examples for t in timings),
    )
