"""Average the logged values of a worker's fsdp ranks."""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any

from msgspec import Struct
from torch import Tensor

from paceline.split.sharing.lazy_tensor import LazyTensor
from paceline.store.events.event_log import EventLog


class LogCall(Struct, array_like=True):
    """One rank's call of `worker.log`. `weight` is None until its batch's weight is known."""

    step: int
    epoch: int
    values: dict[str, Any]
    weight: float | None = None

    def read(self) -> None:
        """Turn the values into numbers, which may wait for another machine."""
        self.values = {name: float(value) for name, value in self.values.items()}


def number_or_later(value: Any) -> float | Tensor:
    """Return a float, or a copy of a loss that another machine has yet to send."""
    if isinstance(value, LazyTensor) and value.is_pending and not value.elements.is_fetched and value.numel() == 1:
        return value.detach().clone()
    return float(value.detach() if isinstance(value, Tensor) else value)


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
    values = [call.values[name] for call in calls]
    weights = [call.weight or 1.0 for call in calls]
    if len(set(values)) == 1:  # such as a learning rate, which must not be rounded
        return values[0]
    return sum(value * weight for value, weight in zip(values, weights, strict=True)) / sum(weights)
