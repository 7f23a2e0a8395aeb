"""Validate Arrow columns and decode them to dense arrays. A struct column holds Spark ML vectors."""

import math
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from paceline.errors import DataError

BLOCK_VALUES = 2**15
"""A block of rows has at most this many values once it is dense, unless one row has more."""

SAME_SHAPE = "pad or truncate all rows to one shape"


def row_shape(column: Any, name: str) -> tuple[int, ...]:
    """Return the shape of each row. Raises DataError for nulls and for rows of different shapes."""
    if column.null_count:
        raise DataError(f"column {name!r} contains nulls", "remove them with dropna(), or replace them")
    if pa.types.is_struct(column.type):
        return (_common(pc.coalesce(column.field("size"), column.field("values").value_lengths()), name),)
    if pa.types.is_list(column.type):
        return (_common(column.value_lengths(), name), *row_shape(column.flatten(), name))
    return ()


def _common(lengths: Any, name: str) -> int:
    low = pc.min(lengths).as_py()
    high = pc.max(lengths).as_py()
    if low != high:
        raise DataError(f"column {name!r} has rows of lengths {low} and {high}", SAME_SHAPE)
    return low or 0


def block_rows(shapes: Any) -> int:
    """Return the number of rows in a block of columns with these row shapes."""
    return max(1, BLOCK_VALUES // max(1, sum(map(math.prod, shapes))))


def to_numpy(column: Any, shape: tuple[int, ...]) -> np.ndarray:
    """Return a validated column as an array, which may be read-only."""
    rows = len(column)
    if pa.types.is_struct(column.type):
        return _vectors(column, shape[0])
    for _ in shape:
        column = column.flatten()
    return column.to_numpy(zero_copy_only=False).reshape(rows, *shape)


def _vectors(column: Any, size: int) -> np.ndarray:
    values = column.field("values")
    is_dense = column.field("type").to_numpy() == 1
    if is_dense.all():
        return to_numpy(values, (size,))
    result = np.zeros((len(column), size))
    result[is_dense] = to_numpy(values.filter(is_dense), (size,))
    indices = column.field("indices").filter(~is_dense)
    rows = np.repeat(np.flatnonzero(~is_dense), indices.value_lengths().to_numpy())
    result[rows, indices.flatten().to_numpy()] = values.filter(~is_dense).flatten().to_numpy()
    return result
