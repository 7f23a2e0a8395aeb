"""Detect workers that load their own data but train on identical batches."""

from dataclasses import dataclass, field

from paceline.protocol import messages as m

STEPS_COMPARED = 10
"""This many identical steps rule out a coincidence."""

DUPLICATE_DATA_WARNING = (
    "all workers train on the same data, so the extra workers add nothing. Pass the loader to prepare(), sample with "
    "worker.seed instead of a fixed seed, or shard the data: data[worker.rank :: worker.world]"
)


@dataclass(slots=True)
class DuplicateDataDetector:
    """Compares the input fingerprints and gradient sums of all workers' first steps."""

    fingerprints: dict[tuple[int, int], dict[int, tuple[str, float]]] = field(default_factory=dict)
    """By (optimizer index, step) and rank, for steps that some worker has yet to take."""
    workers: int = 0
    """The peak worker count. A fast worker may leave before another takes its first step."""
    equal_steps: int = 0
    is_decided: bool = False

    def observe(self, worker: int, announce: m.Announce, workers: int) -> bool:
        """Record a step. Return True once, when all the compared steps were identical on all workers."""
        self.workers = max(self.workers, workers)
        if self.is_decided or self.workers < 2 or announce.step >= STEPS_COMPARED:
            return False
        at = announce.optimizer_index, announce.step
        step = self.fingerprints.setdefault(at, {})
        step[worker] = announce.given, announce.total
        if len(step) < self.workers:
            return False
        del self.fingerprints[at]
        is_equal = any(values[0] and len(set(values)) == 1 for values in zip(*step.values(), strict=True))
        self.equal_steps += is_equal
        self.is_decided = not is_equal or self.equal_steps == STEPS_COMPARED
        return self.equal_steps == STEPS_COMPARED
