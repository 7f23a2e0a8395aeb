"""The planner's error against published runs, and rounding to match that accuracy."""

from collections.abc import Sequence

from paceline.costs.units import Quantity
from paceline.plan.estimate.task import Task

ERROR_BY_DEVICE = {"a100": 0.07, "a100-40gb": 0.07, "h100": 0.07}
"""Two thirds of the published transformer runs are within this relative error; the median is 5 to 6%."""

DEFAULT_ERROR = 0.3
"""For GPUs with published throughput but few or no published training runs."""


def relative_error(tasks: Sequence[Task]) -> float | None:
    """Return the expected step-time error, given one task per device type, or None without published data."""
    if any(task.model.shape is None or task.cluster.device.kind != "gpu" for task in tasks):
        return None
    return max(ERROR_BY_DEVICE.get(task.cluster.device.name, DEFAULT_ERROR) for task in tasks)


def accuracy_note(tasks: Sequence[Task]) -> str:
    error = relative_error(tasks)
    if error is None:
        return "No published figure to compare with: trust the ranking, not the absolute times."
    return f"Steps are within about {error:.0%} of published transformer runs; treat smaller differences as ties."


def about(value: Quantity) -> str:
    """Format a quantity with two significant digits.

    >>> from paceline.costs.units import Seconds
    >>> about(Seconds(16.734)), about(Seconds(4000))
    ('17 s', '1.1 h')
    """
    number, _, unit = str(value).partition(" ")
    return f"{rounded(float(number)):g} {unit}"


def rounded(value: float) -> float:
    """Round to two significant digits.

    >>> rounded(188014)
    190000.0
    """
    return float(f"{value:.2g}")
