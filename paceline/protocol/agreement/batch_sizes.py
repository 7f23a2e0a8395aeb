"""Find workers that count equally in the average although they have sliced their data into unequal batches."""

from paceline.errors import ScriptError
from paceline.protocol.agreement.mismatch import Difference

UNEQUAL = (
    "workers {0} and {1} give the model {2} and {3} rows in their first step, but count equally in the average, "
    "unlike in one process"
)
STATE_WEIGHT = "call worker.weight(len(batch)) before optimizer.step()"


class BatchSizeComparison:
    """Reports the first worker whose rows differ from another's, once.

    >>> comparison = BatchSizeComparison()
    >>> [len(comparison.add(rank, rows)) for rank, rows in [(1, 13), (2, 13), (0, 14), (3, 12)]]
    [0, 0, 1, 0]
    """

    def __init__(self) -> None:
        self._rows: dict[int, int] = {}
        self._has_reported = False

    def add(self, rank: int, rows: int) -> list[Difference]:
        """Compare a worker's rows with those of the earlier ones."""
        self._rows[rank] = rows
        other = next((other for other, count in self._rows.items() if count != rows), None)
        if other is None or self._has_reported:
            return []
        self._has_reported = True
        first, second = sorted((other, rank))
        what = UNEQUAL.format(first, second, self._rows[first], self._rows[second])
        return [Difference(ScriptError(what, STATE_WEIGHT), (first, second))]
