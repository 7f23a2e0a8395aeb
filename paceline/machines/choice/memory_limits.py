"""Decide what follows when a way is predicted to exceed the machines' memory, or has run out of it."""

from collections.abc import Sequence

from msgspec.structs import replace

from paceline.costs.units import Bytes
from paceline.errors import ModelError
from paceline.machines.choice import peak_memory, prediction, report
from paceline.machines.choice.kinds.table import KINDS
from paceline.machines.choice.ways import Prediction, Profile, Way
from paceline.model.out_of_memory import MAX_RESTARTS, REMEDIES
from paceline.split.sharing import memory
from paceline.split.sharing.memory import MARGINS

MIN_OVERCOMMIT = 2
"""If no way fits an estimate of the free memory, one that needs so many times as much is still tried.

Machines on one host count only a share of its memory each, so with more machines the factor is their number.
"""

UNKNOWN_BYTES = 1e15

FIX = "; or ".join(["use smaller batches with gradient accumulation, or worker.backward()", *REMEDIES])


def may_fit(profile: Profile, way: Prediction) -> bool:
    """Return whether a way keeps the limits that the user has set, and is not far beyond the estimated ones."""
    factor = max(MIN_OVERCOMMIT, len(profile.machines))
    machines = profile.machines_of(way.way)
    pairs = zip(way.memory_bytes, machines, strict=True)
    return all(need <= each.memory_bytes * (1 if each.is_memory_given else factor) for need, each in pairs)


def worth_trying(profile: Profile, ranked: Sequence[Prediction]) -> list[Prediction]:
    """Return the ways to try although none fits. A predicted peak may be too high, so only the lower bound refuses."""
    bound = peak_memory.lower_bound(profile)
    found = [each for each in ranked if may_fit(bound, prediction.predict(bound, each.way))]
    return found or [prediction.predict(profile, x.way) for x in prediction.candidates(bound) if may_fit(bound, x)]


def may_keep(profile: Profile, way: Prediction) -> bool:
    """Return whether a checkpoint's way can continue, because it fits, or may do so while no other does."""
    if way.load <= 1:
        return True
    bound = prediction.predict(peak_memory.lower_bound(profile), way.way)
    return bound.load <= 1 and prediction.candidates(profile)[0].load > 1


def shortage(profile: Profile, way: Prediction, machines: Sequence[int]) -> tuple[Bytes, str]:
    """Return the memory that a way lacks, and a text with what each machine needs and has."""
    limits = [each.memory_bytes for each in profile.machines_of(way.way)]
    return memory.shortage([machines[rank] for rank in way.way.ranks], way.memory_bytes, limits)


def memory_error(profile: Profile, machines: Sequence[int]) -> ModelError:
    missing, needs = shortage(profile, best := prediction.candidates(profile)[0], machines)
    excluded = [
        f"no {report.obstacle_name(kind).removeprefix('a ')}, because {why}" for kind, why in profile.obstacles.items()
    ]
    return ModelError(
        f"the machines lack {missing} of memory for the weights, gradients, optimizer state and activations, "
        f"even as {report.describe(best.way, machines)}: {'; '.join([needs, *excluded])}",
        FIX,
    )


def halve_rows(profile: Profile, way: Way) -> bool:
    """Ask for smaller passes, because a trial of this way has run out of memory. Return False if there are none."""
    pairs = list(zip(profile.machines_of(way), KINDS[way.kind].pass_rows(profile, way), strict=True))
    if all(rows == 1 for _, rows in pairs) or any(rows > machine.max_rows for machine, rows in pairs):
        return False
    for machine, rows in pairs:
        machine.max_rows = max(1, rows // 2)
    return True


def after_restarts(profile: Profile, restarts: int) -> Profile:
    """Lower the limits, because so many first steps have run out of memory. The last try takes the smallest way."""
    if not restarts:
        return profile
    first = _share(profile, prediction.candidates(profile)[0].way)
    least = _least_share(profile)
    share = (1 + peak_memory.MIN_SAVING / 4) * (first + (least - first) * restarts / MAX_RESTARTS)
    limits = [(x.overhead_bytes + share * min(x.memory_bytes, UNKNOWN_BYTES)) / MARGINS[0] for x in profile.machines]
    pairs = zip(profile.machines, limits, strict=True)
    return replace(profile, machines=[replace(x, memory_bytes=min(x.memory_bytes, limit)) for x, limit in pairs])


def has_smaller_way(profile: Profile, way: Way) -> bool:
    return _least_share(profile) < (1 - peak_memory.MIN_SAVING) * _share(profile, way)


def _share(profile: Profile, way: Way) -> float:
    """Return the largest share of a machine's memory that a way's tensors need."""
    pairs = zip(KINDS[way.kind].needs(profile, way), profile.machines_of(way), strict=True)
    return max((need - each.overhead_bytes) / min(each.memory_bytes, UNKNOWN_BYTES) for need, each in pairs)


def _least_share(profile: Profile) -> float:
    """Shrink all machines alike for as long as the best way then needs less."""
    least = float("inf")
    found = _share(profile, prediction.candidates(profile)[0].way)
    while 0 < found < least:
        least = found
        loads = []
        for scale in (0.5 * least, least):
            machines = [
                replace(each, memory_bytes=scale * min(each.memory_bytes, UNKNOWN_BYTES), overhead_bytes=0.0)
                for each in profile.machines
            ]
            loads += [_share(profile, each.way) for each in prediction.candidates(replace(profile, machines=machines))]
        found = min(loads)
    return min(least, found)
