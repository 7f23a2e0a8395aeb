"""Average the logged values of a worker's fsdp ranks."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence

from msgspec import Struct

from paceline.artifacts.events.event_log import EventLog


class LogCall(Struct, array_like=True):
    """One rank's call of `worker.log`. `weight` is None until its batch's weight is known."""

    step: int
    epoch: int
    values: dict[str, float]
    weight: float | None = None


def write_means(log: EventLog, calls_by_rank: Iterable[Sequence[LogCall]]) -> None:
    """Write one event for each set of matching calls. A call that only some ranks made is averaged over those."""
    matched: dict[object, list[LogCall]] = {}
    for calls in calls_by_rank:
        seen: Counter[object] = Counter()
        for call in calls:
            key = call.step, frozenset(call.values)
            seen[key] += 1
            matched.setdefault((key, seen[key]), []).append(call)
    for calls in matched.values():
        counted = [call for call in calls if call.weight] or calls  # a loss of weight 0 may be NaN
        values = {name: _mean(counted, name) for name in calls[0].values}
        log.write("log", step=calls[0].step, epoch=calls[0].epoch, values=values)


def _mean(calls: Sequence[LogCall], name: str) -> float:
    values, weights = [call.values[name] for call in calls], [call.weight or 1.0 for call in calls]
    if len(set(values)) == 1:  # such as a learning rate, which must not be rounded
        return values[0]
    return sum(value * weight for value, weight in zip(values, weights, strict=True)) / sum(weights)
