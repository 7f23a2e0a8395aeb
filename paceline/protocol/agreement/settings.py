"""Compare workers' hyperparameters, although the workers may be at different places in their schedules.

A script may derive a value from its own steps, from the run's updates, or from its position in the data. Workers report
the span of all three clocks over which a value was constant. If two spans overlap on every clock and their values
differ, then the value follows none of the clocks, but something that only one worker has, such as its own loss.
"""

import math
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Any

from paceline.errors import ModelError, OptimizerError, PacelineError
from paceline.protocol import messages as m
from paceline.protocol.agreement.mismatch import Difference

KEPT_SPANS = 24
NEIGHBOURS = 2
"""A worker is compared with this many others, those that have reported last."""
MAX_REPORTS = 10
ROUNDING = 1e-6

MODE = "training mode"
STEP_COUNT = "step count"
EDIT = "edit"

UNEQUAL_EDIT = (
    "workers {} and {} change {} differently in each step, as Embedding(max_norm) does in its forward pass, and only "
    "one's change is kept",
    "change it alike on all workers, after optimizer.step()",
)

OWN_VALUE = (
    "probably it follows a worker's own loss, as with ReduceLROnPlateau. Derive it from worker.all_gather('loss', loss)"
)


class SettingComparison:
    """Holds each worker's latest spans. Each kind of setting is reported once, whatever its param group."""

    def __init__(self) -> None:
        self._spans: dict[int, deque[m.Span]] = {}
        self._reported: set[str] = set()

    def add(self, rank: int, spans: Sequence[m.Span]) -> Iterator[Difference]:
        own = self._spans.pop(rank, None) or deque(maxlen=KEPT_SPANS)
        others = list(self._spans.items())[-NEIGHBOURS:]
        own.extend(spans)
        self._spans[rank] = own
        for other, theirs in others:
            for span in spans:
                for match in (each for each in theirs if _overlap(span, each) and span.values != each.values):
                    yield from self._compare({rank: span, other: match})

    def _compare(self, spans: dict[int, m.Span]) -> Iterator[Difference]:
        (first, one), (second, other) = sorted(spans.items())
        for name, value in one.values.items():
            kind = name.partition(" of ")[0]
            is_new = kind not in self._reported and len(self._reported) < MAX_REPORTS
            if is_new and not _same(value, other.values.get(name, value)):
                self._reported.add(kind)
                if kind == EDIT:
                    what = UNEQUAL_EDIT[0].format(first, second, name.partition(" of ")[2])
                    yield Difference(ModelError(what, UNEQUAL_EDIT[1]), (first, second))
                    continue
                what = (
                    f"the {name} differs between workers {first} and {second} at step "
                    f"{max(one.first[0], other.first[0])}: {value!r} and {other.values[name]!r}"
                )
                yield Difference(_error(kind, what), (first, second))


def _error(kind: str, what: str) -> PacelineError:
    if kind == MODE:
        return ModelError(what, "probably only some workers evaluate, and do not call model.train() afterwards")
    if kind == STEP_COUNT:
        return OptimizerError(what, "probably a condition skips its step() on some workers. Call it on all alike")
    return OptimizerError(what, OWN_VALUE)


def _overlap(one: m.Span, other: m.Span) -> bool:
    if one.first[0] > other.last[0] or other.first[0] > one.last[0]:  # This settles most pairs quickly.
        return False
    return all(max(one.first[clock], other.first[clock]) <= min(one.last[clock], other.last[clock]) for clock in (1, 2))


def _same(one: Any, other: Any) -> bool:
    if isinstance(one, list) and isinstance(other, list):
        return len(one) == len(other) and all(map(_same, one, other))
    if isinstance(one, float) and isinstance(other, float):
        return math.isclose(one, other, rel_tol=ROUNDING, abs_tol=1e-15) or (math.isnan(one) and math.isnan(other))
    return bool(one == other)
