"""Decide whether the machines watch a whole step before they choose, and combine the profiles of its passes."""

import math
from collections.abc import Mapping

from msgspec.structs import replace

from paceline.machines.choice import prediction
from paceline.machines.choice.kinds.table import KINDS
from paceline.machines.choice.timing import SHORT_PASS_S
from paceline.machines.choice.ways import STAGES, Profile, Way
from paceline.machines.divided.cost import DivisionCost

MANY_PASSES = 16
MAX_WATCHED_SLOWDOWN = 5.0
"""The machines watch the first step if so many passes would use more of them, and if none is so much slower."""


def can_watch(profile: Profile) -> bool:
    """Return whether every machine has the speed and the memory to compute a whole step."""
    passes_s = [each.pass_s(profile.rows) for each in profile.machines]
    everywhere = Way("everywhere", tuple(range(len(passes_s))))
    return (
        max(passes_s) <= max(MAX_WATCHED_SLOWDOWN * min(passes_s), SHORT_PASS_S)
        and prediction.predict(profile, everywhere).load <= 1
    )


def cannot_be_repeated(profile: Profile, way: Way) -> bool:
    """Return whether a pass in this way might end the run, should the script differentiate it in an unusual way."""
    kind = KINDS[way.kind]
    if profile.is_loss or profile.is_library_loss or not (kind.has_stages or kind.divides_rows):
        return False
    return profile.is_random or (kind.divides_rows and profile.division != DivisionCost())


def depends_on_step(profile: Profile) -> bool:
    """Return whether there are several models, or one pass would leave machines idle that the whole step might use.

    The step shows how many passes it has, which other models they call, and how the script differentiates them.
    """
    if profile.has_other_models:
        return True
    if profile.is_library_loss and profile.called_share > 0.5:
        return False
    single = replace(profile, passes=profile.passes / profile.passes_per_sum, passes_per_sum=1)
    most = replace(profile, passes=MANY_PASSES, passes_per_sum=MANY_PASSES) if profile.may_accumulate else profile
    if profile.called_share <= 0.5:
        most = replace(most, machines=[each.scaled(1 / profile.called_share) for each in most.machines])
    return len(prediction.candidates(single)[0].way.ranks) < len(prediction.candidates(most)[0].way.ranks)


def combine(measured: Mapping[object, Profile], calls: Mapping[object, int], obstacles: dict[str, str]) -> Profile:
    """Return the profile of the call that takes most of a step, with the time and the gradients of all calls."""

    def total_s(caller: object, rank: int) -> float:
        return calls[caller] * measured[caller].pass_s(rank)

    main = max(measured, key=lambda caller: total_s(caller, 0))
    profile = measured[main]
    passes = sum(calls.values())
    machines = [
        machine.scaled(sum(total_s(each, rank) for each in measured) / (passes * machine.pass_s(profile.rows)))
        for rank, machine in enumerate(profile.machines)
    ]
    others = [each for each in measured.values() if each is not profile]
    trained_bytes = sum(layer.trained_bytes for each in others for layer in each.layers)
    kept_bytes = sum(each.total("kept_bytes") * each.rows / profile.rows for each in others)
    outer = profile.outer
    outer = replace(outer, trained_bytes=outer.trained_bytes + trained_bytes, kept_bytes=outer.kept_bytes + kept_bytes)
    obstacles = {kind: why for each in (*others, profile) for kind, why in each.obstacles.items()} | obstacles
    if len(calls) > 1:
        obstacles[STAGES] = "the script calls several models"
    per_sum = passes if profile.may_accumulate else profile.passes_per_sum
    return replace(
        profile,
        machines=machines,
        outer=outer,
        obstacles=obstacles,
        passes=passes,
        passes_per_sum=per_sum,
        may_accumulate=False,
        size=profile.size if len(calls) == 1 else 0.0,  # No single timed pass stands for those of several models.
    )


def mean_cost(
    costs: Mapping[object, DivisionCost], measured: Mapping[object, Profile], calls: Mapping[object, int]
) -> DivisionCost:
    """Return the cost of an average pass of a step that calls several models."""
    times_s = {each: calls[each] * measured[each].pass_s(0) for each in costs}
    whole_s = {each: times_s[each] * cost.whole_share for each, cost in costs.items()}

    def mean(name: str) -> float:
        return float(sum(calls[each] * getattr(cost, name) for each, cost in costs.items()) / sum(calls.values()))

    return DivisionCost(
        sum(whole_s.values()) / (sum(times_s.values()) or 1),
        mean("joined_bytes"),
        math.ceil(mean("joins")),
        math.ceil(mean("norm_exchanges")),
        costs[max(costs, key=lambda each: (bool(costs[each].reason), whole_s[each]))].reason,
    )
