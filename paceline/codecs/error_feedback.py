"""Error feedback: add each tensor's compression error to its next gradient."""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from paceline.codecs import feedback_limit
from paceline.codecs.core import Codec, Form


@dataclass(frozen=True, slots=True)
class FeedbackState:
    """A tensor's residual and codec state between contributions.

    Attributes:
        error: The residual.
        codec_state: What the codec keeps for this tensor.
        source_norm: The norm of the values that the residual was rounded off. See `feedback_limit`.
        applied_share: The least share of those values that clipping has let through.
        spare: A buffer for the next residual.
    """

    error: Tensor | None = None
    codec_state: Any = None
    source_norm: float = 0.0
    applied_share: float = 1.0
    spare: Tensor | None = None


def limited(states: Sequence[FeedbackState], tensors: Sequence[Tensor]) -> list[FeedbackState]:
    """Return the states with which to encode flat CPU tensors of one dtype, with residuals in proportion to them."""
    if not tensors:
        return []
    norms = feedback_limit.norms(tensors)
    previous_norms = norms.new_tensor([each.source_norm for each in states])
    applied_shares = norms.new_tensor([each.applied_share for each in states])
    factors, source_norms = feedback_limit.limit(previous_norms, norms, applied_shares)
    found = []
    for state, factor, source_norm in zip(states, factors.tolist(), source_norms.tolist(), strict=True):
        error = state.error if state.error is None or factor == 1 else state.error * factor
        found.append(FeedbackState(error, state.codec_state, source_norm, spare=state.spare))
    return found


def applied_share(states: Iterable[FeedbackState], max_norm: float) -> float:
    """Return the share that clipping to `max_norm` lets through of the contribution that has left these states.

    A sparse codec's residual holds the values of many steps, so it should not shrink further than clipping requires.
    """
    norm = math.hypot(*(each.source_norm for each in states))
    return max_norm / norm if norm > max_norm else 1.0


def encode(codec: Codec, values: Tensor, form: Form, state: FeedbackState) -> tuple[list[Tensor], FeedbackState]:
    """Compress flat `values`, and return the payload and the next state. The old state stays valid until the caller
    adopts the new one, so a discarded contribution has no effect."""
    if not codec.feedback:
        return codec.encode(values, None, values, form, None)[0], state
    values = values.to(torch.float64 if values.dtype == torch.float64 else torch.float32)
    residual = torch.empty_like(values) if state.spare is None else state.spare
    payload, codec_state = codec.encode(values, state.error, residual, form, state.codec_state)
    return payload, FeedbackState(residual, codec_state, state.source_norm, spare=state.error)
