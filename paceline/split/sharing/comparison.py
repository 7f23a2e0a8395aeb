"""Compare trial passes over a whole batch and over its parts, within what rounding can explain."""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from paceline.errors import ModelError
from paceline.model.float32 import has_full_precision
from paceline.split.pass_observer import Term
from paceline.split.shards import to_local
from paceline.split.sharing.dataflow import Dataflow

WEIGHT_FIX = "return a mean, and pass weight= a function that counts its tokens"


WEIGHT_TOLERANCE = 1e-5
"""Normalizing a weight a second time may change its norm by this share."""


OUTPUT_TOLERANCE = 1e-3
LOSS_TOLERANCE = 2e-5
HALF_TOLERANCE = 5e-2
"""Relative differences that rounding can explain. The last applies to half precision."""


COUNT_TOLERANCE = 1e-2
"""The share of a loss that may be weighted otherwise than in one process. Counts in bfloat16 are rounded by less."""


CHUNK_ELEMENTS = 2**20
"""Tensors are compared in parts of this size, because float32 copies of the logits may not fit."""


class Loss(NamedTuple):
    """A trial's loss, and the means of which it is the sum."""

    value: float
    terms: Sequence[Term]


def tolerance(is_coarse: bool, is_loss: bool = False) -> float:
    """Return the relative difference that rounding explains in an output or a loss."""
    if is_coarse:
        return HALF_TOLERANCE
    return LOSS_TOLERANCE if is_loss else OUTPUT_TOLERANCE


def is_coarse(flow: Dataflow, device: torch.device) -> bool:
    """Return whether a trial pass has computed with fewer bits than those of float32."""
    return flow.has_half_precision or not has_full_precision(device)


def weight_norms(model: nn.Module) -> dict[str, float]:
    weights = {name: to_local(each.detach()) for name, each in model.named_parameters()}
    return {name: float(each.norm()) for name, each in weights.items() if each.dtype in (torch.float32, torch.float64)}


def find_changed_weight(model: nn.Module, before: dict[str, float]) -> str:
    """Say so if every pass changes a weight further, because trials and micro-batches are further passes."""
    for name, norm in weight_norms(model).items():
        if abs(norm - before[name]) > WEIGHT_TOLERANCE * norm:
            return f"every forward pass changes parameter {name}, and a split model makes more of them than one process"
    return ""


def check_weights(model: nn.Module, before: dict[str, float]) -> None:
    """Raise ModelError for what `find_changed_weight` finds."""
    if problem := find_changed_weight(model, before):
        raise ModelError(problem, "change it in the training loop instead")


def compare_losses(whole: Loss, parts: Sequence[Loss], weights: Sequence[float], tolerance: float) -> None:
    """Raise ModelError unless the loss of some rows is the weighted mean of their parts' losses."""
    terms = [part.value * weight / sum(weights) for part, weight in zip(parts, weights, strict=True) if weight]
    if terms and abs(sum(terms) - whole.value) > tolerance * max(sum(map(abs, terms)), 0.1):
        raise ModelError(
            f"loss_fn returns {whole.value:.7g} for two micro-batches together, but their weighted mean is "
            f"{sum(terms):.7g}",
            f"{WEIGHT_FIX}. If the loss compares examples, as a contrastive loss does, use loss.backward()",
        )
    _compare_counts(whole.terms, [part.terms for part in parts], weights)


def _compare_counts(whole: Sequence[Term], parts: Sequence[Sequence[Term]], weights: Sequence[float]) -> None:
    """Raise ModelError if the means in a loss have counted other things than the parts' weights have.

    The losses' values do not show that while all tokens have nearly the same loss, above all in half precision.
    """
    if not sum(weights) or any(len(terms) != len(whole) for terms in parts):
        return
    sizes = [abs(float(term.mean) * term.factor) for term in whole]
    for term, size, *own in zip(whole, sizes, *parts, strict=True):
        counts = [float(each.size) for each in own]
        if not (size > 0 and term.size and math.isclose(sum(counts), term.size, rel_tol=COUNT_TOLERANCE)):
            continue  # It does not count examples, as a penalty on weights does not.
        shares = [weight / sum(weights) * each.factor / term.factor for weight, each in zip(weights, own, strict=True)]
        error = sum(abs(share - count / sum(counts)) for share, count in zip(shares, counts, strict=True))
        if error * size > COUNT_TOLERANCE * sum(sizes):
            found, given = (" and ".join(f"{each:g}" for each in numbers) for numbers in (counts, weights))
            what = f"loss_fn takes a mean over {found} elements in parts of the batch whose weights are {given}"
            raise ModelError(f"{what}, so their weighted mean is not the batch's loss", WEIGHT_FIX)


def is_close(expected: Any, found: Any, tolerance: float) -> bool:
    if not isinstance(expected, Tensor):
        return bool(expected == found)
    if expected.shape != found.shape:
        return False
    dtype = torch.promote_types(expected.dtype, torch.float32)
    error = size = 0.0
    for pair in zip(*(each.to_dense().reshape(-1).split(CHUNK_ELEMENTS) for each in (expected, found)), strict=True):
        one, other = (each.detach().to(dtype).nan_to_num(0, 0, 0) for each in pair)
        error = math.hypot(error, (one - other).norm())
        size = math.hypot(size, one.norm())
    return not error > tolerance * size
