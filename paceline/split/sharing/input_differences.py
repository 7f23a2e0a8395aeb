"""Tell model inputs that ranks have only rounded differently from inputs that really differ, and name the cause."""

import math
import zlib
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch
from msgspec import Struct
from torch import Tensor

from paceline.errors import DataError
from paceline.model.device_identity import describe_hardware
from paceline.model.tensor_bytes import as_bytes, dtype_name

SEED_FIX = "seed all generators with worker.seed, and select data by worker.data_rank, not worker.process_rank"

DATASET_FIX = "compute it in the dataset or its collate_fn, because the first rank's batch is sent to the others"

BLOCKS = 64
SUMS = 4
"""A tensor is summarized in so many parts, so that a change in one example stands out, each by so many sums."""

ROUNDING = 2e-5
"""The relative difference that rounding explains on any hardware. With 16 bits, that is two units in the last place."""

AMPLIFIED = 1e-3
LOW_PRECISION = 5e-2
"""What unlike hardware explains after a long computation: in float32, and with TF32 or 16 bits."""

UNRELATED = 0.25
"""Tensors that differ by more were not computed from the same numbers."""


class Summary(Struct, array_like=True):
    """A tensor's description. `digest` covers what must be equal: integers, and the places of NaNs and infinities.

    Attributes:
        sums: For each block, sums with random weights. Two such sums differ by about the distance of their blocks.
    """

    kind: str
    digest: int
    tolerance: float = 0.0
    sums: list[list[float]] = []
    norms: list[float] = []

    @classmethod
    def of(cls, tensor: Tensor) -> Summary:
        kind = f"{dtype_name(tensor.dtype)} {list(tensor.shape)}"
        tensor = tensor.detach().cpu()
        tensor = torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor
        if not tensor.is_floating_point() or not tensor.numel():
            return cls(kind, zlib.crc32(as_bytes(tensor)))
        summary = cls(kind, 0, max(ROUNDING, 2 * torch.finfo(tensor.dtype).eps))
        blocks = tensor.reshape(-1).chunk(BLOCKS)
        weights = np.random.RandomState(0).standard_normal((SUMS, len(blocks[0])))
        limit = torch.finfo(torch.float32).max  # The square of a float64 mask would overflow.
        for block in blocks:
            values = block.double().numpy()
            places = np.packbits([np.isnan(values), values == math.inf, values == -math.inf])
            summary.digest = zlib.crc32(places.tobytes(), summary.digest)
            values = np.nan_to_num(values, posinf=0, neginf=0).clip(-limit, limit)
            summary.sums.append((values * weights[:, : len(values)]).sum(1).tolist())
            summary.norms.append(math.sqrt((values * values).sum()))
        return summary

    def distance(self, other: Summary) -> float:
        """Estimate the largest difference in a block, relative to that block or to the mean block if that is larger."""
        if (self.kind, self.digest) != (other.kind, other.digest):
            return math.inf
        if not self.sums:
            return 0.0
        distances = np.sqrt(np.square(np.subtract(self.sums, other.sums)).mean(1))
        norms = np.maximum(self.norms, other.norms)
        return float((distances / np.maximum(norms, norms.mean() or 1.0)).max())


class Inputs(Struct):
    """What one rank gave the model, and the hardware that has computed it."""

    hardware: str
    is_accelerator: bool
    tensors: list[Summary]

    @classmethod
    def summarize(cls, tensors: Sequence[Tensor], device: torch.device) -> Inputs:
        return cls(describe_hardware(device), device.type != "cpu", [Summary.of(each) for each in tensors])


def is_rounding(tensors: Sequence[Tensor], others: Sequence[Tensor]) -> bool:
    pairs = zip(map(Summary.of, tensors), map(Summary.of, others), strict=True)
    return all(one.distance(other) <= one.tolerance for one, other in pairs)


class Difference(NamedTuple):
    """How two ranks' inputs differ, and what would make them equal."""

    detail: str
    fix: str


def compare(one: Inputs, other: Inputs, ranks: tuple[int, int], unlike_draws: str) -> None:
    """Raise DataError if `find_difference` finds one between these `ranks`."""
    if (found := find_difference(one, other, unlike_draws)) is not None:
        what = f"ranks {ranks[0]} and {ranks[1]} of a worker share one batch, but gave the model different inputs"
        raise DataError(f"{what}: {found.detail}", found.fix)


def find_difference(one: Inputs, other: Inputs, unlike_draws: str) -> Difference | None:
    """Return how the inputs differ, unless rounding on the two ranks' hardware explains it.

    Args:
        unlike_draws: A clause that names ranks whose generators differ, if any do.
    """
    if len(one.tensors) != len(other.tensors):
        return Difference(f"{len(one.tensors)} and {len(other.tensors)} tensors", SEED_FIX)
    hardware = f"their hardware differs ({one.hardware}, and {other.hardware})" * (one.hardware != other.hardware)
    for ours, theirs in zip(one.tensors, other.tensors, strict=True):
        if ours.kind != theirs.kind:
            return Difference(f"a tensor is {ours.kind} on one and {theirs.kind} on the other", SEED_FIX)
        if (distance := ours.distance(theirs)) <= ours.tolerance:
            continue
        detail = f"a tensor of {ours.kind} differs" + f" by about {100 * distance:.3g}%" * math.isfinite(distance)
        is_low_precision = one.is_accelerator or other.is_accelerator or ours.tolerance > ROUNDING
        if not hardware or distance > (LOW_PRECISION if is_low_precision else AMPLIFIED):
            may_be_rounded = distance < UNRELATED or not ours.sums
            return Difference(detail, _fix(hardware * may_be_rounded, unlike_draws))
    return None


def _fix(hardware: str, unlike_draws: str) -> str:
    fixes = [f"{hardware}. If rounding may change this tensor so much, {DATASET_FIX}"] if hardware else []
    if unlike_draws:
        fixes.append(f"{unlike_draws}, so draw them after prepare() and outside torch.compile, or with NumPy")
    return ". Otherwise, ".join([*fixes, SEED_FIX])
