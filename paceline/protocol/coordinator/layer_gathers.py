"""Match the all-gathers that layers make inside a step, such as those of `SyncBatchNorm`."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from paceline.protocol import messages as m
from paceline.protocol.actions import Action, broadcast
from paceline.protocol.messages.gather import OPTIMIZER_STEP


@dataclass(slots=True)
class LayerGathers:
    """The workers that wait in a `Gather` with an `order`. Unlike a script's calls, these need not be the same on all.

    `stepping` has the workers that are past `OPTIMIZER_STEP`, until their release. `requested_s` is the time of the
    last request, or None if that was long ago.
    """

    requests: dict[int, m.Gather] = field(default_factory=dict)
    stepping: set[int] = field(default_factory=set)
    requested_s: float | None = None

    def add(self, rank: int, request: m.Gather, now_s: float) -> None:
        self.requests[rank] = request
        self.requested_s = now_s
        self.stepping.discard(rank)

    def remove(self, rank: int) -> None:
        self.requests.pop(rank, None)
        self.stepping.discard(rank)

    def complete(self, active: set[int], elsewhere: Mapping[int, str]) -> list[Action]:
        """Once no `active` worker still computes, answer those in the call of the lowest order. The others wait on.

        `elsewhere` names the calls of workers that wait for something else. The answer names all other calls too.
        """
        names = {**elsewhere, **dict.fromkeys(self.stepping, OPTIMIZER_STEP)}
        names |= {rank: request.name for rank, request in self.requests.items()}
        if not self.requests or not active <= names.keys():
            return []
        _, first = min((request.order, request.name) for request in self.requests.values())
        met = {rank: self.requests.pop(rank) for rank in sorted(self.requests) if names[rank] == first}
        if first == OPTIMIZER_STEP:
            self.stepping.update(met)
        return broadcast(met, m.Gathered({rank: m.Gather(name) for rank, name in names.items()} | met))
