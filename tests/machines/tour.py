"""Make machines change their way at every other step, in a given order, whatever they measure."""

from paceline.machines.choice import prediction, real_steps, step_watch, whole_step
from paceline.machines.choice.links import Link
from paceline.machines.choice.ways import Way

EVERY_WAY = [
    Way("divided", (0, 1), shares=(2, 1)),
    Way("pipeline", (0, 1), cuts=(1,), micro_batches=2),
    Way("turns", (0, 1), shares=(1, 1)),
    Way("pipeline", (1,)),
    Way("alone"),
]
SHRINKING = [
    Way("divided", (0, 1, 2), shares=(1, 2, 1)),
    Way("pipeline", (0, 1, 2), cuts=(1, 3), micro_batches=4),
    Way("pipeline", (0, 2), cuts=(2,), micro_batches=2, recomputes=True),
    Way("divided", (0, 1), shares=(1, 1)),
    Way("alone"),
]
"""The ranks of a way are those of the machines that are left."""
ALONE = [Way("alone")]
PERMUTED = [Way("pipeline", (2, 0, 1), cuts=(1, 3), micro_batches=2)]


def equal_links(latency_s, bits_per_s):
    """Return a replacement for `measure_links`."""
    return lambda mesh: [[Link(latency_s, bits_per_s)] * mesh.size] * mesh.size


def follow(ways, reviews=True):
    """Call this on every machine, before `prepare`. A way that cannot keep the script's result is skipped."""
    remaining = list(ways)

    def candidates(profile):
        def is_possible(way):
            has_parts = way.kind == "pipeline" and way.micro_batches > 1
            return way.kind not in profile.obstacles and not (has_parts and "micro-batches" in profile.obstacles)

        found = [way for way in remaining if is_possible(way) and max(way.ranks) < len(profile.machines)]
        return [prediction.predict(profile, way) for way in found[:1] or [Way("alone")]]

    def improvements(profile, way, *_):
        del remaining[: 1 + next((i for i, each in enumerate(remaining) if each.among_members() == way), -1)]
        return [prediction.replace(each, step_s=0.0) for each in candidates(profile) if remaining]

    prediction.candidates, step_watch.improvements = candidates, improvements
    real_steps.can_start = lambda _: False
    whole_step.cannot_be_repeated = lambda *_: False  # The first way starts with the first step.
    step_watch.WARM_UP_STEPS = step_watch.FIRST_STEPS = 1 if reviews else 1000
    step_watch.LONG_STEP_S = float("inf")
