"""Radial-directional averaging: average the directions and the norms of model deltas separately, per tensor.

The result is `sum(c * norm(v)) * u / norm(u)` with `u = sum(c * v / norm(v))` (Douillard et al., "Decoupled DiLoCo",
2026, arXiv 2604.21428). After many local steps, the deltas of M workers are nearly orthogonal. Their plain mean is
shorter by sqrt(M), which would make the outer learning rate depend on the number of workers.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from torch import Tensor

from paceline.model import weighted_sums
from paceline.model.layout import Chunk
from paceline.model.spec import ModelSpec
from paceline.model.weighted_sums import Packed

EMBEDDINGS = ("emb", "wte", "wpe")
"""Tensors with these names use the plain mean, as in the paper, because each worker updates different rows."""


class RadialMerge:
    """Merges contributions radially. Tensors must not be split across chunks."""

    def __init__(self, spec: ModelSpec) -> None:
        self._radial = {
            index
            for index, tensor in enumerate(spec.tensors)
            if not any(name in tensor.name.lower() for name in EMBEDDINGS)
        }

    def combine(
        self, chunk: Chunk, terms: Sequence[tuple[float, Packed]], scratch: Tensor | None = None
    ) -> list[Packed]:
        """Replace `weighted_sums.combine`. The coefficients must sum to 1."""
        norms: dict[int, float] = {}
        for coefficient, term in terms if len(terms) > 1 else ():
            for position, values, norm in self._norms(chunk, term):
                norms[position] = norms.get(position, 0.0) + coefficient * norm
                values.div_(norm)
        combined = weighted_sums.combine(chunk, terms, scratch)
        for total in combined if norms else ():
            for position, values, norm in self._norms(chunk, total):
                values.mul_(norms[position] / norm)
        return combined

    def _norms(self, chunk: Chunk, packed: Packed) -> Iterator[tuple[int, Tensor, float]]:
        """Yield the position, values and L2 norm of each nonzero tensor that is merged radially."""
        for position, values in packed.split(chunk).items():
            if chunk.slices[position].tensor in self._radial and (squared := weighted_sums.squared_norm(values)) > 0:
                yield position, values, squared**0.5
