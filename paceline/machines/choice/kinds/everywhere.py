"""Every machine computes every call, as the machines do before a choice and after a way has failed."""

from collections.abc import Iterable, Sequence
from typing import Any

from torch import Tensor

from paceline.machines.choice.kinds.base import Group, Setting, WayKind
from paceline.machines.choice.ways import Profile, Way
from paceline.model.passes.micro_batches import Workload
from paceline.split.sharing.shared_model import Call, Scale, SharedModel, WayRunner


class WholeCalls(WayRunner):
    """Runs each call as one process does."""

    def __init__(self, shared: SharedModel) -> None:
        self._shared = shared

    def forward(self, call: Call) -> Any:
        return self._shared.whole(call)

    def run_loss(self, work: Workload, caller: object, scale: Scale) -> Tensor:
        return self._shared.whole_backward(work, scale)


class Everywhere(WayKind[WholeCalls]):
    """It is right for any script and gains nothing, so it is never a candidate."""

    name = "everywhere"
    noun = "repeating all work"
    label = "machines {names} with all of the work each"
    sentence = "machines {names} each compute everything"
    intercepts_units = True  # The script may call the blocks itself.

    def families(self, profile: Profile, groups: Sequence[Group]) -> list[Iterable[Way]]:
        return []

    def passes_s(self, profile: Profile, way: Way) -> tuple[float, list[float]]:
        busy_s = [profile.passes_per_sum * profile.pass_s(rank) for rank in way.ranks]
        return max(busy_s), busy_s

    def build(self, setting: Setting) -> WholeCalls:
        return WholeCalls(setting.shared)
