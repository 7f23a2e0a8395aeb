"""The leader alone as a choice."""

from collections.abc import Iterable, Sequence

from paceline.machines.choice.kinds.base import MIN_GAIN, Group
from paceline.machines.choice.kinds.divided import Divided, variants
from paceline.machines.choice.ways import Profile, Way


class Alone(Divided):
    """The model runs as it is. Only `worker.backward` may divide a batch, into micro-batches that save memory."""

    name = "alone"
    noun = "one machine"
    label = "machine {names} alone"
    sentence = "machine {names} trains alone"
    advantage = MIN_GAIN
    divides_rows = False

    def families(self, profile: Profile, groups: Sequence[Group]) -> list[Iterable[Way]]:
        return [variants(profile, Way("alone"))]

    def own_rows(self, profile: Profile, way: Way) -> list[int]:
        return [profile.rows]
