"""Compress model deltas with paceline's codecs. A compressed tensor travels as a flat uint8 tensor."""

import functools
import math
from typing import Any

import torch
from torch import Tensor

from paceline import codecs
from paceline.codecs import error_feedback
from paceline.codecs.core import Form
from paceline.errors import FrameError
from paceline.federated.messages import Tensors
from paceline.model.tensor_bytes import as_bytes, dtype_name, flat, from_bytes

_parse = functools.lru_cache(codecs.parse)


def compress(
    codec: str, delta: Tensors, residuals: dict[str, Any], unclipped_norm: float = math.inf
) -> tuple[Tensors, dict[str, Any]]:
    """Return the tensors to send, and the next residuals for error feedback. The arguments are not modified.

    Args:
        codec: The codec's name.
        delta: The update.
        residuals: The second result of the call for the last accepted update.
        unclipped_norm: The largest norm of an update that the server is sure to apply in full.
    """
    sent = dict(delta)
    states = {}
    for name, values in delta.items():
        # A codec could hide a NaN from the server's validation, so such a tensor stays as it is.
        if (form := _form(codec, values)) is not None and values.isfinite().all():
            [state] = error_feedback.limited([error_feedback.FeedbackState(*residuals.get(name, ()))], [flat(values)])
            parts, states[name] = error_feedback.encode(_parse(codec), flat(values), form, state)
            payload = bytearray().join(map(as_bytes, parts))
            sent[name] = from_bytes(payload, torch.uint8, [len(payload)])
    share = error_feedback.applied_share(states.values(), unclipped_norm)
    remaining = {
        name: (each.error, each.codec_state, each.source_norm, share)
        for name, each in states.items()
        if each.error is not None
    }
    return sent, remaining


def decompress(codec: str, delta: Tensors, like: Tensors) -> Tensors:
    """Decode the compressed tensors to the shapes and dtypes in `like`, and pass on the others without validation.

    Raises:
        FrameError: A payload is invalid.
    """
    found = dict(delta)
    for name, payload in delta.items():
        if payload.dtype == torch.uint8 and name in like and (form := _form(codec, like[name])) is not None:
            if payload.shape != (nbytes := _parse(codec).nbytes(form),):
                raise FrameError(f"{name} has {payload.numel()} bytes, but the codec {codec} makes {nbytes}")
            try:
                values = _parse(codec).decode(payload, form)
            except ValueError as error:  # Such as a negative seed.
                raise FrameError(f"the codec {codec} cannot decode {name}: {error}") from None
            found[name] = values.to(like[name].dtype).view(like[name].shape)
    return found


def _form(codec: str, tensor: Tensor) -> Form | None:
    return _parse(codec).form(tuple(tensor.shape), dtype_name(tensor.dtype), tensor.numel())
