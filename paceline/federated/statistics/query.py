"""Turn the arguments of `worker.statistics` and `worker.class_counts` into a `Query` and the site's values."""

import itertools
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import numpy as np
import torch

from paceline.errors import DataError
from paceline.federated import declaration
from paceline.federated.messages import Query
from paceline.federated.statistics.sums import MAX_CELLS, MAX_COLUMNS, problem_of


def of_values(name: str, values: Any, bins: Any) -> tuple[Query, Iterator[np.ndarray]]:
    """Return the query, and the values as float64 tables, which are converted only when read. Raises DataError."""
    batches = values if isinstance(values, Iterator) else iter([values])
    if (first := next(batches, None)) is None:
        raise DataError(f"statistics {name!r} got no values", "give a table, which may have zero rows")
    shape = tuple((first if hasattr(first, "shape") else _numbers(name, first)).shape)
    if len(shape) not in (1, 2) or not 0 < (shape[1:] or (1,))[0] <= MAX_COLUMNS:
        fix = f"give [rows] or [rows, columns], with up to {MAX_COLUMNS:,} columns; for images, one for each channel"
        raise DataError(f"statistics {name!r} got the shape {list(shape)}", fix)
    query = _checked(Query(name, shape[1:], _edges(name, bins, shape[1:])))

    def tables() -> Iterator[np.ndarray]:
        for batch in itertools.chain([first], batches):
            if not (table := _numbers(name, batch)).ndim or table.shape[1:] != query.shape:
                what = f"statistics {name!r} got batches of the shapes {list(shape)} and {list(table.shape)}"
                raise DataError(what, "give the same columns in each")
            yield table if query.shape else table[:, None]

    return query, tables()


def of_labels(name: str, labels: Any, classes: Any) -> tuple[Query, Iterator[np.ndarray]]:
    """Return the query, and each row's class index, which is looked up only when read. Raises DataError."""
    known = declaration.names("classes", range(classes) if isinstance(classes, int) else classes)
    if not known:
        raise DataError(f"class_counts {name!r} has no classes", "pass `classes`, or worker.declare(labels=...)")

    def indices() -> Iterator[np.ndarray]:
        yield _indices(name, labels.tolist() if hasattr(labels, "tolist") else labels, known)

    return _checked(Query(name, classes=known)), indices()


def _indices(name: str, labels: Iterable[Any], classes: Sequence[str]) -> np.ndarray:
    positions = {text: position for position, text in enumerate(classes)}
    if not any(text.lstrip("-").isdigit() for text in classes):  # Only then is a number sure to be a position.
        positions |= {str(position): position for position in range(len(classes))}
    try:
        return np.array([positions[declaration.text_of(each)] for each in labels], np.int64)
    except KeyError as error:
        what = f"class_counts {name!r} got the label {error.args[0]:.60}, which is not among {list(classes)!r:.200}"
        raise DataError(what, "give one of the classes for each row") from None


def _numbers(name: str, values: Any) -> np.ndarray:
    try:
        if isinstance(values, torch.Tensor):
            return values.detach().cpu().double().numpy()
        return np.asarray(values, np.float64)
    except (TypeError, ValueError) as error:
        fix = "give a tensor, array or data frame of numbers, or a generator of such batches"
        raise DataError(
            f"statistics {name!r} got a {type(values).__name__} that is not numeric: {error}", fix
        ) from None


def _edges(name: str, bins: Any, shape: tuple[int, ...]) -> tuple[tuple[float, ...], ...]:
    if bins is None:
        return ()
    edges = _numbers(name, bins)
    if not (edges.ndim == 1 or (edges.ndim == 2 and edges.shape[:1] == shape)):
        fix = "give edges that all sites share, such as np.linspace(0, 100, 11), or one row of edges for each column"
        raise DataError(f"statistics {name!r} got bins = {bins!r:.60}", fix)
    return tuple(map(tuple, np.atleast_2d(edges + 0.0).tolist()))


def _checked(query: Query) -> Query:
    if not isinstance(query.name, str) or not 0 < len(query.name) <= declaration.MAX_NAME:
        raise DataError(f"name = {query.name!r:.60}", "give a short text")
    if problem := problem_of(query):
        raise DataError(
            f"statistics {query.name!r} has {problem}", f"give rising edges, and up to {MAX_CELLS:,} counts"
        )
    return query
