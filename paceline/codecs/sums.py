"""Compress the terms of a gradient sum, a bucket at a time, on the gradients' device and without waiting for it.

Every member decodes every payload, its own included, and adds the decoded values. Decoding is bitwise identical on all
devices, so the members get the same sum although their encoders may round differently.
"""

from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

from paceline.codecs import kernels
from paceline.codecs.core import Codec, Form, parse
from paceline.codecs.half import DTYPES, Half
from paceline.codecs.quantization import TINY, Blockwise, Int2, Quantized
from paceline.errors import FrameError
from paceline.utils.torch_private import foreach_copy_

RESIDUAL_DTYPE = torch.bfloat16
"""It has the range of float32, and rounds a residual by far less than a codec rounds the gradient."""


def compresses(codec: Codec, tensor: Tensor) -> bool:
    """Return whether a codec applies to a gradient. Short vectors, such as biases, and complex values stay exact."""
    dtype = str(tensor.dtype).removeprefix("torch.")
    if codec.form(tensor.shape, dtype, tensor.numel()) is None:
        return False
    return bucket_bytes(codec, [tensor]) < bucket_bytes(None, [tensor])


def padded(codec: Codec, numel: int) -> int:
    """Return the elements that a tensor takes in a bucket. It fills its last block, so that no scale spans two."""
    return numel + -numel % codec.size if isinstance(codec, Blockwise) else numel


def bucket_bytes(codec: Codec | None, tensors: Iterable[Tensor]) -> int:
    """Return the size of the payload of `encode_terms` for these tensors. Without a codec, it is their own size."""
    if codec is None:
        return sum([each.numel() * each.itemsize for each in tensors])
    return codec.nbytes(Form(sum([padded(codec, each.numel()) for each in tensors])))


def sent_bytes(codec: str, tensors: Iterable[Tensor]) -> int:
    """Return the size of these tensors' gradients under the codec with this name, which may be "none"."""
    parsed = parse(codec)
    return sum(bucket_bytes(parsed if compresses(parsed, each) else None, [each]) for each in tensors)


def join(codec: Codec, tensors: Sequence[Tensor], residuals: Sequence[Tensor | None]) -> Tensor:
    """Return a new float32 bucket, which holds each flat tensor plus its residual, if it has one."""
    values = _concatenate(codec, tensors).float()
    if any(each is not None for each in residuals):
        filled = [
            torch.zeros_like(tensor, dtype=RESIDUAL_DTYPE) if residual is None else residual
            for tensor, residual in zip(tensors, residuals, strict=True)
        ]
        values.add_(_concatenate(codec, filled))
    return values


def _concatenate(codec: Codec, tensors: Sequence[Tensor]) -> Tensor:
    gaps = [padded(codec, len(each)) - len(each) for each in tensors]
    zeros = tensors[0].new_zeros(max(gaps))
    parts = []
    for tensor, gap in zip(tensors, gaps, strict=True):
        parts += [tensor, zeros[:gap]] if gap else [tensor]
    return torch.cat(parts)


def split(codec: Codec, bucket: Tensor, lengths: Sequence[int]) -> list[Tensor]:
    """Invert `join`: return views of the tensors with these lengths, without their padding."""
    parts = bucket.split([padded(codec, length) for length in lengths])
    return [part if len(part) == length else part[:length] for part, length in zip(parts, lengths, strict=True)]


def encode(codec: Codec, values: Tensor) -> Tensor:
    """Compress a flat float32 bucket, and overwrite it with its residual.

    Returns:
        The payload, as bytes on the same device. It keeps any NaN or overflow, while the residual is 0 there.
    """
    if isinstance(codec, Half):  # Its own `encode` clamps, which would hide an overflow from a loss scaler.
        parts = [values.to(DTYPES[codec.dtype])]
    else:
        parts, _ = codec.encode(values, None, values, Form(len(values)), None)
    payload = torch.cat([part.view(torch.uint8) for part in parts])
    if not codec.feedback:  # It has left no residual, but a sum always keeps one.
        values.sub_(parts[0] if isinstance(codec, Half) else decode(codec, payload, len(values)))
    values.nan_to_num_(0.0, 0.0, 0.0)
    return payload


def decode(codec: Codec, payload: Tensor, numel: int) -> Tensor:
    """Return the `numel` float32 values of a payload from `encode`, on the payload's device."""
    return codec.decode(payload, Form(numel))


def encode_terms(
    codec: Codec, terms: Sequence[Tensor], residuals: Sequence[Tensor | None]
) -> tuple[Tensor, list[Tensor]]:
    """Do `join` and `encode` for flat tensors of one dtype and device. On a CPU, it reads each of them only once.

    Returns:
        The payload, and each tensor's new residual.
    """
    lengths = [len(each) for each in terms]
    if _has_kernel(codec, terms):
        assert isinstance(codec, Blockwise)
        numel = sum(padded(codec, length) for length in lengths)
        payload = terms[0].new_empty(codec.nbytes(Form(numel)), dtype=torch.uint8)
        left = terms[0].new_empty(numel, dtype=RESIDUAL_DTYPE)
        levels = codec.levels if isinstance(codec, Quantized) else 0
        kernels.encode_terms(terms, residuals, codec.size, codec.bits, levels, TINY, payload, left)
    else:
        values = join(codec, terms, residuals)
        payload = encode(codec, values)
        left = values.to(RESIDUAL_DTYPE)
    return payload, split(codec, left, lengths)


def decode_terms(codec: Codec, payload: Tensor, terms: Sequence[Tensor]) -> None:
    """Overwrite tensors of one dtype, on the payload's device, with the values of a payload from `encode_terms`.

    Raises:
        FrameError: The payload has another size than these tensors need.
    """
    lengths = [each.numel() for each in terms]
    numel = sum(padded(codec, length) for length in lengths)
    if len(payload) != codec.nbytes(Form(numel)):
        raise FrameError(f"a payload of {len(payload)} bytes came for {numel} values of {codec.kind}")
    if _has_kernel(codec, terms):
        assert isinstance(codec, Blockwise)
        kernels.decode_terms(payload, numel // codec.size, codec.size, codec.bits, terms)
    else:
        decoded = split(codec, decode(codec, payload, numel), lengths)
        foreach_copy_(list(terms), list(map(Tensor.view_as, decoded, terms)))


def _has_kernel(codec: Codec, terms: Sequence[Tensor]) -> bool:
    return isinstance(codec, Quantized | Int2) and kernels.takes_terms(terms)
