"""Tell a real difference between two runs from the rounding noise that training spreads.

The two plain runs differ by a rounding error in every weight and gradient, and by any nondeterminism of the program.
Their distance, the *spread*, therefore shows how far a correct run may be from the first. A run differs if it is
several times as far away, and also further than a floor, which covers the noise that one pair of runs can miss.
"""

import math
import statistics
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from paceline.check.records import StepRecord, TensorRecord
from paceline.check.report import Finding
from paceline.utils.phrases import plural

Vector = NDArray[np.float64]

FLOOR = 2e-3
REPEAT_FLOOR = 1e-4
"""The floor for runs that should repeat each other's arithmetic exactly."""

FLOOR_IN_ROUNDINGS = 4
"""In half precision, the floor is so many units in the last place."""

SPREADS = 5
"""A correct run may be so many times as far from the first plain run as the second one is."""

SCALAR_SPREAD = 0.25
"""The spread of a loss or a norm counts as at least this share of the gradients'."""

MIN_SCALE = 1e-3
FEW_ELEMENTS = 4
"""A gradient below that share of the median tensor's, or with so few elements, may be a sum of terms that cancel, as
for the last bias under a ranking loss. It has their rounding errors, so it is measured against the largest gradient."""

NOISY_ELEMENT = 0.05
"""Adam gives a full update to an element whose gradient is only noise. So a weight is compared only as long as its
gradient agrees within this share, also between the plain runs. The comparison of the gradients covers the others."""

NOISY_TENSOR = 0.25
"""If a whole gradient is off by this share, the elements that agree do so by chance."""

LATER_QUANTILE = 0.95
"""Adam's first updates follow the gradients' signs, so rounding may later throw any one tensor far off. From the second
step on, every tensor therefore gets the spread of this quantile."""

FEW_TENSORS = 0.1
"""In half precision, the second plain run may flip other signs. So after the first step, a smaller share of the tensors
differs only beyond `MAX_TOLERANCE`."""

MAX_TOLERANCE = 0.9
"""A comparison that allows more could miss a doubled gradient."""


@dataclass(frozen=True)
class Distance:
    """How far one quantity is from its reference at one step, and the `scale` that makes this a share."""

    step: int
    key: str
    name: str
    error: float
    scale: float
    detail: str = ""

    @property
    def share(self) -> float:
        return self.error / self.scale if self.scale else math.inf if self.error else 0.0


def second_run_noise(rounding: float) -> float:
    """Return the noise for the second plain run. In float32, a long sum errs by many units in the last place."""
    return max(rounding / 2, 4e-6)


class Comparison:
    """Judges runs by the spread of two plain ones. Each method compares `found` with `expected`."""

    def __init__(self, first: Sequence[StepRecord], second: Sequence[StepRecord], floor: float = FLOOR) -> None:
        self._first = first
        self._second = second
        self._floor = max(floor, FLOOR_IN_ROUNDINGS * max(each.rounding for each in first))
        self._initial = _initial_values(first)
        self._gradient_spread = list(_gradient_distances(first, second))
        self._noisy_in_plain_runs = {
            (step, one.key): _noisy_elements(one, other)
            for step, pairs in _tensor_pairs(first, second)
            for one, other in pairs
        }
        """Machines may repeat the first run's noise almost exactly, and the spread says nothing of such elements."""
        self._usual_spread = {
            record.step: _median([each.share for each in self._gradient_spread if each.step == record.step])
            for record in first
        }
        """By step, the spread of the median tensor's gradient."""
        too_wide = (step for step, each in self._usual_spread.items() if self._floor + SPREADS * each > MAX_TOLERANCE)
        self._last_step = min(too_wide, default=max((each.step for each in second), default=0) + 1) - 1
        """After this step, the plain runs are too far apart for any judgement."""

    def findings(self, expected: Sequence[StepRecord], found: Sequence[StepRecord]) -> dict[str, Finding]:
        """Return the results of all three comparisons."""
        return {each.__name__: each(expected, found) for each in (self.gradients, self.losses, self.weights)}

    def gradients(self, expected: Sequence[StepRecord], found: Sequence[StepRecord]) -> Finding:
        spread = self._gradient_spread
        finding = self._judge(list(_gradient_distances(expected, found)), spread, "the gradient of {}", "")
        # Clipping hides a factor that all gradients have.
        spread = list(_norm_distances(self._first, self._second))
        norms = self._judge(list(_norm_distances(expected, found)), spread, "the unclipped gradient of {}", "")
        return norms if norms.step is not None and norms.step < (finding.step or math.inf) else finding

    def losses(self, expected: Sequence[StepRecord], found: Sequence[StepRecord]) -> Finding:
        spread = list(_loss_distances(self._first, self._second))
        return self._judge(list(_loss_distances(expected, found)), spread, "the loss", "")

    def weights(self, expected: Sequence[StepRecord], found: Sequence[StepRecord]) -> Finding:
        offsets = {key: each - self._initial.get(key, each) for key, each in _initial_values(self._second).items()}
        spread = list(self._weight_distances(self._first, self._second, offsets))
        return self._judge(list(self._weight_distances(expected, found, {})), spread, "{}", " of its change")

    def _judge(self, distances: list[Distance], spread: list[Distance], subject: str, unit: str) -> Finding:
        if not distances:
            return Finding("not checked", "the runs have recorded none")
        steps = sorted({each.step for each in distances})
        errors = []
        tolerances = []
        for step in (each for each in steps if each <= self._last_step):
            at_step = [each for each in distances if each.step == step]
            limits = self._limits(step, at_step, spread)
            wrong = [(each, limit) for each, limit in zip(at_step, limits, strict=True) if each.share > limit]
            if step > 1 and self._floor > FLOOR and len(wrong) < FEW_TENSORS * len(at_step):
                wrong = [(each, limit) for each, limit in wrong if each.share > MAX_TOLERANCE]
            if wrong:
                return _difference(wrong, len({each.key for each in at_step}), subject, unit)
            tolerance = statistics.median_low(limits)  # Half of LoRA's first gradients are 0.
            if tolerance <= MAX_TOLERANCE:
                errors.append(_median([each.share for each in at_step]))
                tolerances.append(tolerance)
        if not errors:
            share = self._usual_spread.get(steps[0], 0.0)
            by = f" by {_percent(share)}" if share else ""
            return Finding("not checked", f"two plain runs already differ{by} at step {steps[0]}", UNREPEATABLE)
        detail = f"{plural(len(errors), 'step')}, off by {_percent(max(errors))}{unit}"
        detail += f", where rounding allows {_percent(max(tolerances))}"
        return Finding("agrees", detail + ". In the others, two plain runs differ too" * (len(errors) < len(steps)))

    def _limits(self, step: int, distances: list[Distance], spread: list[Distance]) -> list[float]:
        """Return the share by which each may be off. A single spread may be tiny by chance, so several count."""
        largest: dict[str, Distance] = {}
        for each in (each for each in spread if each.step <= min(step + 1, self._last_step)):
            if each.key not in largest or each.error > largest[each.key].error:
                largest[each.key] = each
        # A loss or a norm sums over many elements, and is steadier than a gradient.
        of_gradients = self._usual_spread[step] * (1.0 if distances[0].key else SCALAR_SPREAD)
        shares = [each.share for each in largest.values()] or [0.0]
        usual = max(of_gradients, float(np.quantile(shares, LATER_QUANTILE if step > 1 else 0.5, method="nearest")))
        limits = []
        for each in distances:
            own = largest[each.key].error / each.scale if each.key in largest and each.scale else 0.0
            limits.append(self._floor + SPREADS * max(own, usual))
        return limits

    def _weight_distances(
        self, expected: Sequence[StepRecord], found: Sequence[StepRecord], offsets: dict[str, Vector]
    ) -> Iterator[Distance]:
        """`offsets` are the differences with which the runs have started."""
        noisy: dict[str, NDArray[np.bool_]] = {}
        for step, pairs in _tensor_pairs(expected, found):
            for one, other in pairs:
                values = _vector(one.values)
                others = _vector(other.values)
                if values.shape != others.shape:
                    yield Distance(step, one.key, other.name, math.inf, 1.0)
                    continue
                is_noisy = _noisy_elements(one, other)
                if (also := self._noisy_in_plain_runs.get((step, one.key))) is not None and len(also) == len(values):
                    is_noisy |= also
                noisy[one.key] = is_noisy | noisy.get(one.key, False)
                # Each update may round the stored weight the other way.
                rounding = (1 + math.sqrt(step)) * one.rounding * np.abs(values)
                excess = np.maximum(np.abs(others - offsets.get(one.key, 0.0) - values) - rounding, 0)
                change = values - self._initial.get(one.key, 0.0)
                scale = max(_length(change), _length(rounding))
                yield Distance(step, one.key, other.name, _length(excess[~noisy[one.key]]), scale)


DRAWS_NOISE = "the program draws noise"

UNREPEATABLE = (
    "the program uses an unseeded generator or the time, or it amplifies rounding. Seed each generator that it "
    "creates, or check it in float32 or with a lower learning rate"
)


def other_randomness(plain: Sequence[StepRecord], shared: Sequence[StepRecord], step: int) -> str:
    """Return how the runs' random numbers have differed up to `step`, which would explain a difference, or ""."""
    batches = [each for record in plain[:step] for each in record.batches]
    known = {each for record in shared for each in record.batches}
    latest = plain[step - 1].batches
    is_foreign = [2 * sum(each not in known for each in group) > len(group) for group in (batches, latest[:-1])]
    if known and any(is_foreign):
        return "the machines read other batches, as they do if NumPy, `random` or a stream shuffles or changes the data"
    for name, state in plain[step - 1].random.items():
        states = [each.random[name] for each in plain]
        # A generator that only shuffles each epoch matters only through the batches.
        draws_in_steps = 2 * (len(set(states)) - 1) > len(states) - 1
        if draws_in_steps and shared[step - 1].random.get(name) != state:
            return f"{DRAWS_NOISE} from {name}, and machines draw other numbers than one process"
    return ""


def changed_setting(one: Mapping[str, float], other: Mapping[str, float], here: str, there: str) -> str:
    """Describe the first hyperparameter that differs, or return ""."""
    for key, value in one.items():
        if abs(value - other.get(key, value)) > 1e-6 * abs(value):
            return f"{key} is {value:g} {here}, but {other[key]:g} {there}"
    return ""


def _difference(wrong: list[tuple[Distance, float]], total: int, subject: str, unit: str) -> Finding:
    first, limit = wrong[0]
    detail = f"at step {first.step}, {subject.format(first.name)} is off by {_percent(first.share)}{unit}{first.detail}"
    detail += f", where rounding allows {_percent(limit)}"
    if total > 1:
        detail += f" ({len({each.key for each, _ in wrong})} of {total} tensors differ)"
    return Finding("differs", detail, "", first.step, first.name or None)


def _gradient_distances(expected: Sequence[StepRecord], found: Sequence[StepRecord]) -> Iterator[Distance]:
    scales: dict[str, float] = {}
    for step, pairs in _tensor_pairs(expected, found):
        lengths = [_length(_vector(one.sketch)) for one, _ in pairs if one.sketch]
        least = MIN_SCALE * _median(lengths)
        for one, other in pairs:
            if not (one.sketch or other.sketch):
                continue
            sketch, others = _vectors(one.sketch, other.sketch, len(_vector(one.sketch or other.sketch)))
            # A gradient that happens to cancel in one step keeps the rounding errors of its terms.
            scales[one.key] = max(_length(sketch), least, scales.get(one.key, 0.0) / 2)
            error = _length(sketch - others) if sketch.shape == others.shape else math.inf
            ratio = f" and {_length(others) / _length(sketch):.3g} times as large" if sketch.any() else ""
            may_cancel = _length(sketch) <= least or len(sketch) <= FEW_ELEMENTS
            scale = max([scales[one.key], *lengths]) if may_cancel else scales[one.key]
            yield Distance(step, one.key, other.name, error, scale, ratio)


def _noisy_elements(one: TensorRecord, other: TensorRecord) -> NDArray[np.bool_]:
    """Return for each element of a weight's sample whether its two gradients disagree."""
    size = len(_vector(one.values))
    gradient, other_gradient = _vectors(one.gradient, other.gradient, size)
    if gradient.shape != other_gradient.shape:
        return np.zeros(size, np.bool_)
    is_noisy: NDArray[np.bool_] = np.abs(gradient - other_gradient) > NOISY_ELEMENT * np.abs(gradient)
    return is_noisy | (_length(gradient - other_gradient) > NOISY_TENSOR * _length(gradient))


def _norm_distances(expected: Sequence[StepRecord], found: Sequence[StepRecord]) -> Iterator[Distance]:
    for one, other in _step_pairs(expected, found):
        norms = one.machines[0].norms
        others = other.machines[0].norms
        name = next((each.name for machine in other.machines for each in machine.tensors if each.sketch), "")
        if len(norms) == len(others):
            for norm, found_norm in zip(_finite(norms), _finite(others), strict=True):
                detail = f" (the norm is {found_norm:.4g} instead of {norm:.4g})"
                yield Distance(one.step, "", f"{name} and the other tensors", abs(norm - found_norm), norm, detail)


def _loss_distances(expected: Sequence[StepRecord], found: Sequence[StepRecord]) -> Iterator[Distance]:
    """A machine sees the losses of all passes, or only of its own. So each loss is matched with the nearest one."""
    scale = 0.0
    for one, other in _step_pairs(expected, found):
        losses, others = ([each for machine in run.machines for each in machine.losses] for run in (one, other))
        if not (losses and others):
            continue
        gaps = np.abs(_finite(losses)[:, None] - _finite(others)[None, :])
        rows = np.arange(len(losses))
        columns = np.arange(len(others))
        nearest = [*zip(rows, gaps.argmin(1), strict=True), *zip(gaps.argmin(0), columns, strict=True)]
        row, column = max(nearest, key=lambda pair: gaps[pair])
        scale = max(scale, float(np.abs(_finite(losses)).max()))
        detail = f" ({others[column]:.6g} instead of {losses[row]:.6g})"
        yield Distance(one.step, "", "", float(gaps[row, column]), scale, detail)


def _step_pairs(expected: Sequence[StepRecord], found: Sequence[StepRecord]) -> list[tuple[StepRecord, StepRecord]]:
    by_step = {each.step: each for each in expected}
    return [(by_step[each.step], each) for each in found if each.step in by_step]


def _tensor_pairs(
    expected: Sequence[StepRecord], found: Sequence[StepRecord]
) -> Iterator[tuple[int, list[tuple[TensorRecord, TensorRecord]]]]:
    """Yield for each step the pairs of an expected tensor and a machine's copy of it, in the model's order."""
    for one, other in _step_pairs(expected, found):
        tensors = [each for machine in one.machines for each in machine.tensors]
        # A resumed run may meet its optimizers in another order, so two shared runs are matched by name.
        places = {each.name or each.key: each for each in tensors}
        copies: dict[str, list[TensorRecord]] = {place: [] for place in places}
        for copy in (each for machine in other.machines for each in machine.tensors):
            copies.get(copy.name if copy.name in places else copy.key, []).append(copy)
        yield one.step, [(places[place], copy) for place in places for copy in copies[place]]


def _initial_values(run: Sequence[StepRecord]) -> dict[str, Vector]:
    return {each.key: _vector(each.initial) for record in run for each in record.machines[0].tensors if each.initial}


def _finite(values: Sequence[float] | NDArray[np.float32]) -> Vector:
    """Replace what is not finite by a number that no other value is close to."""
    return np.nan_to_num(np.asarray(values, np.float64), nan=1e60, posinf=1e60, neginf=-1e60)


def _vector(data: bytes) -> Vector:
    return _finite(np.frombuffer(data, np.float32))


def _vectors(one: bytes, other: bytes, size: int) -> tuple[Vector, Vector]:
    """A missing gradient counts as zero."""
    return _vector(one) if one else np.zeros(size), _vector(other) if other else np.zeros(size)


def _median(values: Sequence[float]) -> float:
    return float(np.median(values)) if values else 0.0


def _length(vector: Vector) -> float:
    return float(np.linalg.norm(vector))


def _percent(share: float) -> str:
    if share > 100:
        return "more than 10000%"
    return f"{np.format_float_positional(100 * share, precision=2, fractional=False, trim='-')}%"
