"""Compare the observed steps with one machine's, and name the largest loss of time."""

from collections.abc import Sequence

from paceline.costs.units import Seconds
from paceline.machines.choice import prediction, step_watch
from paceline.machines.choice.kinds.table import KINDS
from paceline.machines.choice.measurement import NOISE
from paceline.machines.choice.step_watch import StepTimes
from paceline.machines.choice.ways import Profile, Way

MIN_LOSS = 0.02
"""A smaller share of a step is not worth a line."""

MAX_DISTURBANCE = 0.1
"""If other work competes with a larger share of a machine's step, its times do not stand for one process's."""


def fastest_alone_s(profile: Profile, way: Way, observed: Sequence[StepTimes]) -> float | None:
    """Return the step of the fastest machine that fits the model alone.

    Returns:
        None if the model fits on no machine, and 0 if no undisturbed pass has been timed.
    """
    fitting = [rank for rank in range(len(observed)) if prediction.candidates(profile.of_ranks([rank]))[0].load <= 1]
    if not fitting:
        return None
    estimates = [(step_s, rank) for rank in fitting if (step_s := step_watch.alone_s(profile, way, observed, rank))]
    step_s, rank = min(estimates, default=(0.0, 0))
    times = observed[rank]
    # Other threads receive gradients during a pass in turn, which takes about as long as sending them.
    disturbed_s = times.delayed_s + (times.sharing_s if times.all_passes_s else 0.0)
    # Much bookkeeping between the passes shows that Python sets their pace, and paceline's hooks then slow them too.
    disturbed_s = max(disturbed_s, times.overhead_s)
    return step_s if disturbed_s <= MAX_DISTURBANCE * (times.step_s - times.waited_s) else 0.0


def largest_loss(profile: Profile, way: Way, observed: Sequence[StepTimes], machines: Sequence[int]) -> str:
    """Return a sentence on what keeps N machines from being N times as fast as the fastest one, if much does."""
    count = len(way.ranks)
    own = [observed[rank] for rank in way.ranks]
    busiest = max(own, key=lambda each: each.model_s)
    passes_s = [
        each.all_passes_s or each.passes * profile.pass_s(rank) for rank, each in zip(way.ranks, own, strict=True)
    ]
    mean_s = sum(each.model_s for each in own) / count
    balanced_s = 1 / sum(1 / (each or 1) for each in passes_s)  # if the work could be divided at will, and for free
    # For each frozen call that a machine computes, it skips one of each other machine's.
    repeated_s = max(0.0, busiest.script_s - busiest.skipped_s / max(1, count - 1))

    link = (
        "the stages wait for each other and for the link"
        if KINDS[way.kind].has_stages
        else "the machines wait for the link"
    )
    losses_s = {
        link: min(each.waited_s for each in own),
        "every machine repeats some work, such as loading batches, frozen models and the optimizer's step": (
            repeated_s * (1 - 1 / count) + busiest.overhead_s + max(0.0, mean_s - balanced_s)
        ),
    }
    if max(passes_s) > NOISE * min(passes_s) > 0:
        slowest = machines[way.ranks[passes_s.index(max(passes_s))]]
        cause = f"machine {slowest} needs {max(passes_s) / min(passes_s):.1f} times as long for a pass"
        losses_s[cause] = busiest.model_s - mean_s + balanced_s - min(passes_s) / count
    else:
        losses_s["the work does not divide evenly"] = busiest.model_s - mean_s
    cause = max(losses_s, key=losses_s.__getitem__)
    if losses_s[cause] < MIN_LOSS * observed[0].step_s:
        return ""
    return f"The most time, {Seconds(losses_s[cause])} a step, is lost because {cause}."
