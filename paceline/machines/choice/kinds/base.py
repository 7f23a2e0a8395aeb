"""What a kind of way implements: its words, its candidates, its time and memory, and how it starts."""

import functools
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from paceline.errors import ModelError
from paceline.job import Job
from paceline.machines.choice import peak_memory
from paceline.machines.choice.ways import DIVIDED_ROWS, STAGES, WHOLE_PASSES, Prediction, Profile, SideCall, Way
from paceline.machines.divided.cost import DivisionCost
from paceline.machines.divided.divided_batch import Draws
from paceline.model.passes.micro_batches import Workload
from paceline.split.sharing.memory import MemoryPlan
from paceline.split.sharing.placement import Placement
from paceline.split.sharing.shared_model import Call, SharedModel, WayRunner

MIN_GAIN = 0.05
"""More machines must save this share of a step, because they add ways to fail, and predictions have errors."""

Group = tuple[int, ...]
"""The ranks of the leader and of its fastest partners."""


class Drawback(ModelError):
    """A way has passed its trial, but may change the result. Its kind is used only if the leader lacks the memory."""


@dataclass(frozen=True)
class Setting:
    """What the runners of all ways are built from.

    Attributes:
        on_body: See `DividedBatch.on_body`.
    """

    shared: SharedModel
    job: Job
    memory: MemoryPlan
    on_body: Callable[[Call, Draws | None], Callable[[Any], Any] | None]


class WayKind[Runner: WayRunner](ABC):
    """One kind of way. It has no state, and its defaults suit a way in which every machine holds the whole model.

    A subclass sets `name` and the three texts, and implements `families`, `passes_s` and `build`. The texts may use
    `{names}`, `{shares}` and `{cuts}`. The methods that take a runner are collective.

    The flags below tell other code how to treat the kind, and which of a script's obstacles rule it out.

    Attributes:
        name: Its `Way.kind`. Checkpoints store it, so it must not change.
        noun: Its name in "not considered: ..., because".
        label: A way's line in the table of candidates.
        sentence: Announces the choice.
        advantage: The share of a step by which another kind must be faster to be preferred.
        has_stages: Whether each machine holds only a part of the model.
        divides_rows: Whether each machine computes some rows of every call.
        takes_whole_passes: Whether one machine computes each pass as the script has written it. That needs no trial.
        intercepts_units: Whether it must see the calls of the blocks, which keeps `torch.compile` out of them.
    """

    name: str
    noun: str
    label: str
    sentence: str
    advantage = 0.0
    has_stages = False
    divides_rows = False
    takes_whole_passes = False
    intercepts_units = False

    def flags(self, way: Way) -> list[str]:
        """Return the flags that select this way, apart from the number of machines and recomputation."""
        return []

    # Predicting -------------------------------------------------------------------------------------------------------

    def find_obstacle(self, obstacles: Mapping[str, str]) -> str | None:
        """Return the reason that rules out this kind or a technique that it uses, if there is one."""
        applies = {
            WHOLE_PASSES: self.takes_whole_passes,
            DIVIDED_ROWS: self.divides_rows,
            STAGES: self.has_stages,
            self.name: True,
        }
        return next((reason for key, reason in obstacles.items() if applies.get(key)), None)

    @abstractmethod
    def families(self, profile: Profile, groups: Sequence[Group]) -> list[Iterable[Way]]:
        """Return the possible ways for these groups. The best one of each family becomes a candidate."""

    @abstractmethod
    def passes_s(self, profile: Profile, way: Way) -> tuple[float, list[float]]:
        """Return the time of the passes up to a sum of the gradients, and by rank the part that it computes."""

    def own_rows(self, profile: Profile, way: Way) -> list[int]:
        """Return the rows of a batch that each of the way's ranks computes."""
        return [profile.rows] * len(way.ranks)

    def holders(self, profile: Profile, way: Way) -> list[set[int]]:
        """Return the ranks that hold each layer."""
        return [set(way.ranks)] * len(profile.layers)

    def needs(self, profile: Profile, way: Way) -> list[float]:
        """Return the bytes without which each of the way's ranks cannot train."""
        return self.peaks(profile, way, is_single=False)

    def peaks(self, profile: Profile, way: Way, is_single: bool) -> list[float]:
        """Return each rank's expected peak. A step's only pass `is_single`, and finds the last gradients freed."""
        pairs = zip(way.ranks, self.own_rows(profile, way), strict=True)
        return [peak_memory.unsplit_bytes(profile, way, *pair, self.divides_rows, is_single) for pair in pairs]

    def pass_rows(self, profile: Profile, way: Way) -> list[int]:
        """Return the rows that each of the way's ranks computes at once."""
        return [math.ceil(rows / way.micro_batches) for rows in self.own_rows(profile, way)]

    def load(self, profile: Profile, way: Way, needed: Sequence[float]) -> float:
        """Return the largest share of a machine's memory that is needed, or of its `max_rows` if a pass has more."""
        machines = profile.machines_of(way)
        by_rows = max(rows / each.max_rows for rows, each in zip(self.pass_rows(profile, way), machines, strict=True))
        by_bytes = max(need / each.memory_bytes for need, each in zip(needed, machines, strict=True))
        return max(by_rows, by_bytes) if by_rows > 1 else by_bytes

    def can_divide(self, profile: Profile, call: SideCall) -> bool:
        """Return whether the machines may divide the rows of a call that trains nothing, for which they must meet."""
        return self.divides_rows

    def side_share(self, way: Way, rank: int) -> float:
        """Return the share that a rank computes of a prepared model's call that trains nothing."""
        return 1.0

    # Running ----------------------------------------------------------------------------------------------------------

    @abstractmethod
    def build(self, setting: Setting) -> Runner:
        """Create what computes the calls. That happens once, when a way of this kind is first tried or used."""

    def assign(self, placement: Placement, way: Way) -> None:
        """Record which ranks hold the weights. This moves no tensors."""
        placement.sharers = way.ranks
        placement.cuts = ()

    def is_placed(self, placement: Placement, way: Way) -> bool:
        return placement.sharers == way.ranks

    def place(self, shared: SharedModel, way: Way) -> None:
        """Move the weights to where the way needs them. This is collective."""
        if not self.is_placed(shared.placement, way):
            shared.moves.move(functools.partial(self.assign, shared.placement, way))

    def configure(self, runner: Runner, way: Way) -> None:  # noqa: B027
        """Give the runner the way's figures."""

    def try_out(
        self, runner: Runner, way: Way, work: Workload, caller: object, shared: SharedModel
    ) -> DivisionCost | None:
        """Raise ModelError unless the way keeps this call's result. Return the cost of a divided batch."""
        return None

    def obstacle(self, way: Way) -> str:
        """Return the key of `Profile.obstacles` that a failed trial of this way sets."""
        return way.kind

    def on_chosen(self, runner: Runner, chosen: Prediction, profile: Profile) -> None:  # noqa: B027
        """Use what the prediction and the profile say, such as how much memory is spare."""


def recompute_options(profile: Profile) -> tuple[bool, ...]:
    if not profile.can_recompute or profile.blocks < 2:
        return (False,)
    return (True,) if profile.is_recomputed else (False, True)


def as_flag(name: str, numbers: Sequence[float]) -> str:
    return f"--{name} {','.join(format(each, 'g') for each in numbers)}"
