"""Reduce each gradient to a few numbers, from which the distance between two gradients can be estimated.

A sketch is a fixed random projection. It is linear, so the sketches of the machines' terms add up to that of their sum.
An audit therefore sends no gradient, and keeps none in memory.
"""

import functools
import math
from collections.abc import Iterable, Mapping

import numpy as np
import torch
from msgspec import Struct
from torch import Tensor
from torch.nn import functional

PROJECTIONS = 4
COLUMNS = 16
"""A sketch has `PROJECTIONS` times `COLUMNS` numbers."""

CHUNK_ROWS = 2**16
"""A gradient is projected in parts of so many rows, because a float32 copy of it may not fit."""

FLOOR = 0.05
"""A gradient counts as at least this share of a typical one. That of a bias before batch norm is rounding noise."""


class Sketch(Struct, array_like=True):
    """The sum of some terms of one gradient.

    Attributes:
        size: The sum of the terms' norms, on which their rounding errors depend.
        elements: The number of the gradient's elements.
    """

    values: list[float]
    size: float
    elements: int

    @staticmethod
    def of(gradient: Tensor) -> Sketch:
        """Return the sketch of one term. Call it without autocast."""
        dense = gradient.detach().to_dense()
        flat = (torch.view_as_real(dense.resolve_conj()) if dense.is_complex() else dense).reshape(-1)
        dtype = torch.promote_types(flat.dtype, torch.float32)
        used_rows = math.ceil(len(flat) / COLUMNS)
        projection = _projection(dtype)[:, :used_rows].to(flat.device)
        values = torch.zeros(PROJECTIONS, COLUMNS, dtype=dtype, device=flat.device)
        squares = values.new_zeros(1)
        for chunk in flat.split(CHUNK_ROWS * COLUMNS):
            rows = functional.pad(chunk.to(dtype), (0, -len(chunk) % COLUMNS)).view(-1, COLUMNS)
            values += projection[:, : len(rows)] @ rows
            squares += rows.norm().square()
        *numbers, size = torch.cat((values.view(-1), squares.sqrt())).tolist()
        return Sketch(numbers, size, flat.numel())

    def __add__(self, other: Sketch) -> Sketch:
        values = [one + another for one, another in zip(self.values, other.values, strict=True)]
        return Sketch(values, self.size + other.size, self.elements)


Sketches = Mapping[str, Sketch]
"""By the name of a weight or an input."""

NO_GRADIENT = Sketch([0.0] * (PROJECTIONS * COLUMNS), 0.0, 0)


@functools.cache
def _projection(dtype: torch.dtype) -> Tensor:
    """Return the projection on the CPU, where it takes no room from the steps after an audit.

    NumPy draws the same numbers on every machine. Their variance makes a sketch as long as its gradient.
    """
    numbers = np.random.default_rng(0).standard_normal((PROJECTIONS, CHUNK_ROWS)) / math.sqrt(PROJECTIONS)
    return torch.from_numpy(numbers).to(dtype)


def add_term(totals: dict[str, Sketch], name: str, term: Sketch) -> None:
    totals[name] = totals[name] + term if name in totals else term


def add_up(by_rank: Iterable[Sketches]) -> dict[str, Sketch]:
    """Return the sketches of the sums of the machines' terms."""
    totals: dict[str, Sketch] = {}
    for sketches in by_rank:
        for name, sketch in sketches.items():
            add_term(totals, name, sketch)
    return totals


def relative_distances(one: Sketches, other: Sketches) -> dict[str, float]:
    """Return how far apart the two versions of each gradient are, as a share of its size.

    A gradient that is not finite in either version is left out, because an audit's large scale may have caused that.

    >>> once, twice = ({"weight": Sketch.of(torch.full((64, 64), value))} for value in (1.0, 2.0))
    >>> relative_distances(once, once), 0.1 < relative_distances(once, twice)["weight"] < 1
    ({'weight': 0.0}, True)
    """
    pairs = {name: (one.get(name, NO_GRADIENT), other.get(name, NO_GRADIENT)) for name in {**one, **other}}
    pairs = {name: pair for name, pair in pairs.items() if math.isfinite(pair[0].size + pair[1].size)}
    sizes = {name: max(each.size for each in pair) for name, pair in pairs.items()}
    elements = {name: max(each.elements for each in pair) for name, pair in pairs.items()}
    typical = math.hypot(*sizes.values()) / math.sqrt(sum(elements.values()) or 1)
    distances = {}
    for name, (first, second) in pairs.items():
        size = sizes[name] + FLOOR * typical * math.sqrt(elements[name])
        distances[name] = math.dist(first.values, second.values) / size if size else 0.0
    return distances
