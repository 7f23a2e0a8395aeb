"""Weighted sums of gradients and buffers, in a fixed order and at least in float32. Inputs may be overwritten."""

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from paceline.model.layout import Chunk

BLOCK = 65_536


@dataclass(frozen=True, slots=True)
class Packed:
    """The concatenated values of a chunk's slices at `positions`."""

    positions: tuple[int, ...]
    values: Tensor

    def split(self, chunk: Chunk) -> dict[int, Tensor]:
        """Views of each slice's values, by position."""
        lengths = [chunk.slices[i].numel for i in self.positions]
        return dict(zip(self.positions, self.values.split(lengths), strict=True))


def sum_dtype(dtype: torch.dtype) -> torch.dtype:
    """Return the accumulation dtype: float32 for narrower floats, and otherwise `dtype`."""
    return torch.float32 if dtype.is_floating_point and dtype.itemsize < 4 else dtype


def weighted_sum(terms: Sequence[tuple[float, Tensor]], scratch: Tensor | None = None) -> Tensor:
    """Sum `coefficient * tensor` in order, into `scratch` or new memory. A lone term of weight 1 is not copied."""
    (coefficient, first), *rest = terms
    if coefficient == 1.0 and not rest:
        return first
    total = (
        torch.empty(first.shape, dtype=sum_dtype(first.dtype), device="cpu")
        if scratch is None
        else scratch[: first.numel()]
    )
    if first.dtype == total.dtype:
        torch.mul(first, coefficient, out=total)
    else:
        total.copy_(first).mul_(coefficient)
    for coefficient, term in rest:
        total.add_(term.to(total.dtype) if term.dtype.itemsize == 1 else term, alpha=coefficient)
    return total


def buffer_mean(terms: Sequence[tuple[float, Tensor]]) -> Tensor:
    """Return a `weighted_sum` whose coefficients add up to 1. Elements that are equal in all terms keep their value.

    Rounding would change them otherwise, and PyTorch's pruning counts only an exact 1 in a mask as unpruned.

    >>> terms = [(0.1, torch.ones(1))] * 10
    >>> weighted_sum(terms).item(), buffer_mean(terms).item()
    (1.0000001192092896, 1.0)
    """
    (_, first), *rest = terms
    total = weighted_sum(terms)
    if not rest:
        return total
    is_common = torch.stack([term == first for _, term in rest]).all(0)
    return torch.where(is_common, first.to(total.dtype), total)


def is_binary(mask: Tensor) -> bool:
    """Return whether all elements are 0 or 1. The mean of masks that differ has other values."""
    return bool(((mask == 0) | (mask == 1)).all())


def combine(chunk: Chunk, parts: Sequence[tuple[float, Packed]], scratch: Tensor | None = None) -> list[Packed]:
    """Return the weighted sum of each slice that any term has. Missing slices count as zero."""
    if len({part.positions for _, part in parts}) == 1:
        positions = parts[0][1].positions
        return [Packed(positions, weighted_sum([(c, p.values) for c, p in parts], scratch))] if positions else []
    split = [(c, part.split(chunk)) for c, part in parts]
    sums = []
    for position, part in enumerate(chunk.slices):
        if terms := [(c, views[position]) for c, views in split if position in views]:
            out = None if scratch is None else scratch[part.offset : part.offset + part.numel]
            sums.append(Packed((position,), weighted_sum(terms, out)))
    return sums


def compensate(gradient: Tensor, now: Tensor, read: Tensor, lam: float) -> Tensor:
    """Estimate a stale gradient at the current weights as `g + lam * g * g * (now - read)` (Zheng et al. 2017, DC-ASGD,
    arXiv 1609.08326, eq. 10)."""
    g = gradient.to(sum_dtype(gradient.dtype))
    return torch.addcmul(g, g * g, now.to(g.dtype) - read.to(g.dtype), value=lam)


def squared_norm(values: Tensor) -> float:
    """The squared L2 norm of a flat tensor, added up in float64."""
    if values.is_complex():
        values = torch.view_as_real(values).view(-1)
    return sum((float(wider.dot(wider)) for wider in map(torch.Tensor.double, values.split(BLOCK))), 0.0)


def scale_and_clip(total: Tensor, dtype: torch.dtype, scale: float, clip_value: float | None) -> Tensor:
    """Scale a gradient, clamp it to ±`clip_value`, and cast it to `dtype`."""
    if scale != 1.0:
        total = total.to(sum_dtype(total.dtype)).mul_(scale)
    if clip_value is not None:
        parts = torch.view_as_real(total) if total.is_complex() else total
        parts.clamp_(-clip_value, clip_value)
    return total.to(dtype)
