"""Encode a site's statistics as int64 words that add up over the sites, with or without masks.

The words are a flag for withheld values, each column's count, sum and sum of squares, and the counts of bins or
classes. The two sums are fixed-point integers of 384 bits in 32-bit digits. The server subtracts them exactly, so a
large mean costs the variance no precision, no range has to be set, and the order of the sites does not matter.
"""

import hashlib
import math
from collections.abc import Iterable
from fractions import Fraction

import msgspec
import numpy as np

from paceline.errors import DataError, FrameError
from paceline.federated.messages import Pooled, Query

MAX_COLUMNS = 100_000
MAX_CELLS = 1_000_000
MAX_VALUE = 1e25
MAX_COUNT = 2**53
DIGITS = 12
SCALE = 2**160
COLUMN_WORDS = 1 + 2 * DIGITS


def columns_of(query: Query) -> int:
    return 0 if query.classes else math.prod(query.shape)


def cells_of(query: Query) -> int:
    return len(query.classes) or (columns_of(query) * (len(query.edges[0]) - 1) if query.edges else 0)


def size_of(query: Query) -> int:
    return 1 + columns_of(query) * COLUMN_WORDS + cells_of(query)


def problem_of(query: Query) -> str:
    """Return what makes a query invalid, or ""."""
    if len(query.shape) > 1 or not 0 < math.prod(query.shape) <= MAX_COLUMNS:
        return "an invalid number of columns"
    if query.classes and (query.shape or query.edges):
        return "both classes and columns"
    if query.edges:
        if len(query.edges) not in (1, columns_of(query)) or len({*map(len, query.edges)}) > 1:
            return "edges that do not fit its columns"
        edges = np.array(query.edges)
        if edges.shape[1] < 2 or not np.isfinite(edges).all() or (edges[:, 1:] <= edges[:, :-1]).any():
            return "edges that are not two or more finite, rising numbers"
    return f"{cells_of(query):,} counts" if cells_of(query) > MAX_CELLS else ""


def concealed(query: Query) -> Query:
    """Replace the edges with their hash. Until all sites have the same, they may be one site's extreme values."""
    if not query.edges:
        return query
    digest = hashlib.sha256(msgspec.msgpack.encode(query.edges)).hexdigest()[:16]
    return msgspec.structs.replace(
        query, edges=tuple(tuple(map(float, range(len(row)))) for row in query.edges), digest=digest
    )


def encode(query: Query, batches: Iterable[np.ndarray], min_count: int) -> np.ndarray:
    """Return a site's words, without any value that rests on fewer than `min_count` rows. Raises DataError."""
    if query.classes:
        counts = sum(np.bincount(batch, minlength=len(query.classes)) for batch in batches)
        shown = _without_small_cells(np.asarray(counts), 0, min_count)
        return np.concatenate([[(shown != counts).any()], shown], dtype=np.int64)
    columns = [
        _Column(query.edges[index % len(query.edges)] if query.edges else ()) for index in range(columns_of(query))
    ]
    for batch in batches:
        if (np.abs(batch) > MAX_VALUE).any():
            what = f"statistics {query.name!r} got a value that is infinite or beyond ±{MAX_VALUE:g}"
            raise DataError(what, "mark missing values with NaN, which is left out")
        for column, values in zip(columns, batch.T, strict=True):
            column.add(values[~np.isnan(values)])
    moments = []
    cells = []
    is_withheld = False
    for column in columns:
        shown = _without_small_cells(column.cells, column.count - int(column.cells.sum()), min_count)
        is_shown = column.count >= min_count
        is_withheld |= bool((shown != column.cells).any() or (column.count and not is_shown))
        moments.append(np.concatenate([[column.count], _digits(column.sum), _digits(column.squares)]) * is_shown)
        cells.append(shown)
    return np.concatenate([[is_withheld], *moments, *cells], dtype=np.int64)


def decode(query: Query, words: np.ndarray, clients: int) -> Pooled:
    """Return the statistics behind the sum of `clients` sites' words. Raises FrameError if they are impossible."""
    if words.shape != (size_of(query),) or words.dtype != np.int64:
        raise FrameError(f"the statistics are not {size_of(query)} integers")
    end = 1 + columns_of(query) * COLUMN_WORDS
    moments = words[1:end].reshape(-1, COLUMN_WORDS)
    cells = words[end:]
    if words.min() < 0 or words.max() > MAX_COUNT or words[0] > clients:
        raise FrameError("the statistics have an impossible count")
    means = []
    variances = []
    for count, *digits in moments.tolist():
        mean, squares = (_number(part) / (count or 1) for part in (digits[:DIGITS], digits[DIGITS:]))
        means.append(float(mean))
        variances.append(max(float(squares - mean**2), 0.0))
    return Pooled(query, clients, int(words[0]), moments[:, 0].tolist(), means, variances, cells.tolist())


class _Column:
    def __init__(self, edges: tuple[float, ...]) -> None:
        self.count = 0
        self.sum = Fraction()
        self.squares = Fraction()
        self.cells = np.zeros(max(len(edges) - 1, 0), np.int64)
        self._edges = edges

    def add(self, values: np.ndarray) -> None:
        if not len(values):
            return
        # Deviations from a value near the mean keep their precision, and the shift is undone exactly.
        deviations = values - (shift := values[0] + (values - values[0]).mean())
        centre = Fraction(shift)
        total = Fraction(deviations.sum())
        self.count += len(values)
        self.sum += len(values) * centre + total
        self.squares += len(values) * centre**2 + 2 * centre * total + Fraction(np.square(deviations).sum())
        if self._edges:
            self.cells += np.histogram(values, self._edges)[0]


def _without_small_cells(cells: np.ndarray, hidden: int, min_count: int) -> np.ndarray:
    """Zero the small counts. Their sum follows from the total, so hide the next count too if that sum is small."""
    shown = np.where(cells < min_count, 0, cells)
    if 0 < hidden + cells.sum() - shown.sum() < min_count and shown.any():
        shown[np.where(shown > 0, shown, MAX_COUNT).argmin()] = 0
    return shown


def _digits(number: Fraction) -> np.ndarray:
    return np.frombuffer(round(number * SCALE).to_bytes(4 * DIGITS, "little", signed=True), "<u4").astype(np.int64)


def _number(digits: list[int]) -> Fraction:
    half = 2 ** (32 * DIGITS - 1)
    return Fraction((sum(digit << 32 * place for place, digit in enumerate(digits)) + half) % (2 * half) - half, SCALE)
