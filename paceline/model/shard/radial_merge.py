"""Radial-directional averaging: average the directions and the norms of model deltas separately, per tensor.

With local SGD, a worker sends a *model delta*, the change of its weights over many steps, in place of a gradient. The
deltas of M workers are nearly orthogonal. Their plain mean is shorter by sqrt(M), which would make the learning rate of
the servers' optimizer depend on the number of workers.

With `merge = "radial"`, a parameter server therefore calls `RadialMerge.combine` in each update, instead of taking the
mean. For deltas `v` with coefficients `c`, the result is `sum(c * norm(v)) * u / norm(u)` with
`u = sum(c * v / norm(v))` (Douillard et al., "Decoupled DiLoCo", 2026, arXiv 2604.21428).
"""

from collections.abc import Iterator, Sequence

from torch import Tensor

from paceline.model import weighted_sums
from paceline.model.layout import Chunk
from paceline.model.spec import ModelSpec
from paceline.model.weighted_sums import Packed

EMBEDDINGS = ("emb", "wte", "wpe")
"""Tensors with these names use the plain mean, as in the paper, because each worker updates different rows."""


class RadialMerge:
    """Merges deltas radially, one chunk of the model at a time. A chunk must hold whole tensors, for their norms."""

    def __init__(self, spec: ModelSpec) -> None:
        self._radial_tensors = {
            index
            for index, tensor in enumerate(spec.tensors)
            if not any(name in tensor.name.lower() for name in EMBEDDINGS)
        }

    def combine(
        self, chunk: Chunk, terms: Sequence[tuple[float, Packed]], scratch: Tensor | None = None
    ) -> list[Packed]:
        """Stand in for `weighted_sums.combine`. The coefficients must sum to 1. The terms are overwritten."""
        if len(terms) <= 1:
            return weighted_sums.combine(chunk, terms, scratch)
        # Scale each delta to a unit vector, and average the norms that this removes.
        mean_norms: dict[int, float] = {}
        for coefficient, delta in terms:
            for position, values, norm in self._norms(chunk, delta):
                mean_norms[position] = mean_norms.get(position, 0.0) + coefficient * norm
                values.div_(norm)
        combined = weighted_sums.combine(chunk, terms, scratch)
        if not mean_norms:
            return combined
        # Give the mean direction the mean norm.
        for direction in combined:
            for position, values, norm in self._norms(chunk, direction):
                values.mul_(mean_norms[position] / norm)
        return combined

    def _norms(self, chunk: Chunk, packed: Packed) -> Iterator[tuple[int, Tensor, float]]:
        """Yield the position in the chunk, values and L2 norm of each nonzero tensor that is merged radially."""
        for position, values in packed.split(chunk).items():
            if chunk.slices[position].tensor not in self._radial_tensors:
                continue
            squared_norm = weighted_sums.squared_norm(values)
            if squared_norm > 0:
                yield position, values, squared_norm**0.5
