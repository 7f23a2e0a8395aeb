"""Error feedback: add each tensor's compression error to its next gradient."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from paceline.codecs.core import Codec, Form


@dataclass(frozen=True, slots=True)
class FeedbackState:
    """A tensor's residual and codec state between contributions. `spare` is a buffer for the next residual."""

    error: Tensor | None = None
    codec_state: Any = None
    spare: Tensor | None = None


def encode(codec: Codec, values: Tensor, form: Form, state: FeedbackState) -> tuple[list[Tensor], FeedbackState]:
    """Compress flat `values`, and return the payload and the next state. The old state stays valid until the caller
    adopts the new one, so a discarded contribution has no effect."""
    if not codec.feedback:
        return codec.encode(values, None, values, form, None)[0], state
    values = values.to(torch.float64 if values.dtype == torch.float64 else torch.float32)
    residual = torch.empty_like(values) if state.spare is None else state.spare
    payload, codec_state = codec.encode(values, state.error, residual, form, state.codec_state)
    return payload, FeedbackState(residual, codec_state, state.error)
