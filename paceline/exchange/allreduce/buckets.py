"""Assign an optimizer's gradients to buckets, which are all-reduced in a fixed order."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import torch

from paceline.model.spec import FROZEN, ModelSpec
from paceline.model.tensor_bytes import dtype_of
from paceline.model.weighted_sums import sum_dtype

FIRST_BUCKET_BYTES = 1_000_000
"""The first bucket is small, so that communication starts early in the backward pass."""

BUCKET_BYTES = 25_000_000


@dataclass(frozen=True, slots=True)
class Bucket:
    """A flat buffer of `numel` elements. The gradient of `spec.tensors[tensors[i]]` begins at `starts[i]`."""

    tensors: tuple[int, ...]
    starts: tuple[int, ...]
    numel: int
    dtype: torch.dtype


def plan_buckets(spec: ModelSpec, part: int) -> list[Bucket]:
    """Return buckets in reverse parameter order, as backward fills them. Half precision is summed in float32."""
    return list(_split(spec, part))


def _split(spec: ModelSpec, part: int) -> Iterator[Bucket]:
    tensors: list[int] = []
    starts: list[int] = []
    numel, dtype, buffer = 0, torch.float32, FIRST_BUCKET_BYTES
    for index in reversed(range(len(spec.tensors))):
        tensor = spec.tensors[index]
        if tensor.part != part or tensor.group == FROZEN:
            continue
        own = sum_dtype(dtype_of(tensor.dtype))
        if tensors and (own != dtype or (numel + tensor.numel) * own.itemsize > buffer):
            yield Bucket(tuple(tensors), tuple(starts), numel, dtype)
            tensors, starts, numel, buffer = [], [], 0, BUCKET_BYTES
        tensors.append(index)
        starts.append(numel)
        numel, dtype = numel + tensor.numel, own
    if tensors:
        yield Bucket(tuple(tensors), tuple(starts), numel, dtype)
