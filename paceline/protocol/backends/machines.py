"""The coordinator's side of `machines`: the run's only worker holds the model, and reports each of its steps.

A step is complete when it is reported, and its `Release` is a receipt. No other process has the weights, so the run
admits no worker but the one that has them.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import ClassVar

from paceline.protocol import messages as m
from paceline.protocol.actions import Action, broadcast, send_each
from paceline.protocol.backends.base import CoordinatorBackend, model_lost_error


@dataclass(slots=True)
class MachinesBackend(CoordinatorBackend):
    """Tracks where the model is: with the connected `holder`, with a worker that is `rejoining`, or nowhere."""

    needs_finished_workers: ClassVar[bool] = True
    holder: int | None = None
    rejoining: dict[int, float] = field(default_factory=dict)
    has_begun: bool = False
    receipts: list[Action] = field(default_factory=list)

    def release(self, releases: Mapping[int, m.Release]) -> list[Action]:
        self.receipts += send_each(releases)
        return []

    def end_turn(self, version: int) -> list[Action]:
        """Send a receipt last, so that a worker that has it also knows whether its step has made a checkpoint due."""
        receipts = self.receipts
        self.receipts = []
        return receipts

    def admit(self, newcomers: Mapping[int, m.GroupMember], release: m.Release) -> list[Action]:
        """Raises WorkerLost for a worker that would continue the run without its weights."""
        (rank,) = newcomers
        if self.has_begun and self.rejoining.pop(rank, None) is None:
            raise model_lost_error()
        self.holder = rank
        self.has_begun = True
        return broadcast(newcomers, release)

    def expect_back(self, rank: int, until_s: float) -> None:
        if rank == self.holder:
            self.rejoining[rank] = until_s

    @property
    def absent(self) -> Mapping[int, float]:
        return self.rejoining

    def give_up_on(self, rank: int) -> None:
        del self.rejoining[rank]
        raise model_lost_error()

    def leave(self, rank: int) -> list[Action]:
        self.holder = None
        return []

    def checkpoint_writers(self, workers: Iterable[int]) -> set[int]:
        """Include a worker that has finished, because it still holds the model."""
        return set(workers) if self.holder is None else {self.holder}
