"""Blockwise quantization codecs: 16, 8, 4, 2 or 1 bits per element, plus a scale per block.

They work on any device without waiting for it. A NaN or an infinity decodes as a value that is not finite either.
"""

import math
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
import torch
from torch import Tensor

from paceline.codecs import kernels
from paceline.codecs.core import Codec, Form, register

TINY = 1e-30
"""A block with no larger magnitude is sent as zeros, because dividing by its scale would overflow."""


def block_rows(values: Tensor, length: int) -> list[Tensor]:
    """View flat values as a matrix with one full block per row, followed by a one-row matrix for the remainder."""
    even = values.numel() // length * length
    views = [values[:even].view(-1, length), values[even:].view(1, -1)]
    return [blocks for blocks in views if blocks.numel()]


def add_error(values: Tensor, error: Tensor | None, out: Tensor) -> Tensor:
    return out.copy_(values) if error is None else torch.add(values, error, out=out)


def pack_bits(codes: Tensor, bits: int, is_big_endian: bool = False) -> Tensor:
    """Pack uint8 codes of so many bits into bytes. The first code takes the lowest bits, unless it `is_big_endian`."""
    shifts = _shifts(bits, is_big_endian, codes.device)
    rows = torch.nn.functional.pad(codes, (0, -len(codes) % len(shifts))).view(-1, len(shifts))
    return (rows << shifts).sum(1, dtype=torch.uint8)


def unpack_bits(packed: Tensor, bits: int, is_big_endian: bool = False) -> Tensor:
    """Invert `pack_bits`. The result includes the codes that fill the last byte."""
    shifted = packed[:, None] >> _shifts(bits, is_big_endian, packed.device)
    return shifted.bitwise_and_(2**bits - 1).view(-1)


def _shifts(bits: int, is_big_endian: bool, device: torch.device) -> Tensor:
    if 8 % bits:
        raise ValueError(f"codes of {bits} bits do not fill a byte; pack 1, 2, 4 or 8 bits")
    shifts = torch.arange(0, 8, bits, dtype=torch.uint8, device=device)
    return shifts.flip(0) if is_big_endian else shifts


class Blockwise(Codec):
    """A codec with `bits` per element and one scale per `size` elements. `size` must divide `block`."""

    size: ClassVar[int]
    bits: ClassVar[int]

    def nbytes(self, form: Form) -> int:
        return 4 * math.ceil(form.numel / self.size) + math.ceil(form.numel * self.bits / 8)

    def packed(self, payload: Tensor, form: Form) -> Tensor:
        """Return the part of a payload that follows the scales."""
        return payload[-math.ceil(form.numel * self.bits / 8) :]

    def scaled(self, payload: Tensor, signs: Tensor) -> Tensor:
        """Multiply `signs` in place by the scales at the start of the payload."""
        scales = payload[: 4 * math.ceil(signs.numel() / self.size)].view(torch.float32)
        for blocks in block_rows(signs, self.size):
            blocks.mul_(scales[: len(blocks), None])
            scales = scales[len(blocks) :]
        return signs


class Quantized(Blockwise):
    """Symmetric absmax quantization to integers from `-levels` to `levels`, in 4, 8 or 16 bits."""

    levels: ClassVar[int]

    def __init_subclass__(cls) -> None:
        if cls.bits not in (4, 8, 16):  # The kernels in C would write past the end of the payload.
            raise TypeError(f"Quantized has no format for {cls.bits} bits; subclass Blockwise, and pack them yourself")

    def encode(
        self, values: Tensor, error: Tensor | None, left: Tensor, form: Form, own: Any
    ) -> tuple[list[Tensor], Any]:
        if payload := kernels.quantize(values, error, left, self.size, self.bits, self.levels, TINY):
            return payload, None
        scales, steps = self.quantize(values, error, left)
        return [scales, pack_bits(steps.view(torch.uint8) & 0x0F, 4) if self.bits == 4 else steps], None

    def decode(self, payload: Tensor, form: Form) -> Tensor:
        if (values := kernels.dequantize(payload, form.numel, self.size, self.bits)) is not None:
            return values
        steps = self.packed(payload, form).view(self._step_dtype)
        if self.bits == 4:  # The arithmetic shifts restore the signs.
            steps = torch.stack([steps << 4 >> 4, steps >> 4], dim=1).view(-1)[: form.numel]
        return self.scaled(payload, steps.float())

    @property
    def _step_dtype(self) -> torch.dtype:
        return torch.int16 if self.bits > 8 else torch.int8

    def quantize(self, values: Tensor, error: Tensor | None, left: Tensor) -> tuple[Tensor, Tensor]:
        """Return the scales and one integer per element, with PyTorch's operations."""
        residual = add_error(values, error, left)
        steps = torch.empty_like(left, dtype=self._step_dtype)
        scales = []
        for blocks, out in zip(block_rows(residual, self.size), block_rows(steps, self.size), strict=True):
            absmax = blocks.abs().amax(1, keepdim=True).float()
            # A NaN fails these comparisons, and so becomes the scale.
            scale = torch.where(absmax <= TINY, 0.0, absmax / self.levels)
            inverse = torch.where(absmax <= TINY, 0.0, torch.full_like(absmax, self.levels) / absmax)
            rounded = (blocks * inverse).round_()
            out.copy_(rounded)
            blocks.sub_(rounded.mul_(scale))
            scales.append(scale[:, 0])
        return torch.cat(scales), steps


@register
@dataclass(frozen=True)
class Int16(Quantized):
    """Quantize linearly to 16 bits, with one scale per 1,024 elements. It is also called `16bit`."""

    kind: ClassVar[str] = "int16"
    size: ClassVar[int] = 1024
    bits: ClassVar[int] = 16
    levels: ClassVar[int] = 32767


@register
@dataclass(frozen=True)
class Int8(Quantized):
    """Quantize linearly to 8 bits, with one scale per 256 elements (Dettmers 2016, arXiv 1511.04561). It is also
    called `8bit`."""

    kind: ClassVar[str] = "int8"
    size: ClassVar[int] = 256
    bits: ClassVar[int] = 8
    levels: ClassVar[int] = 127


@register
@dataclass(frozen=True)
class Int4(Quantized):
    """Quantize linearly to 4 bits, with one scale per 64 elements. It is also called `4bit`."""

    kind: ClassVar[str] = "int4"
    size: ClassVar[int] = 64
    bits: ClassVar[int] = 4
    levels: ClassVar[int] = 7


@register
@dataclass(frozen=True)
class Int2(Blockwise):
    """Send each element's sign, and the nearer of two magnitudes that are fitted to its block of 128 elements. It is
    also called `2bit`."""

    kind: ClassVar[str] = "int2"
    rough: ClassVar[bool] = True
    size: ClassVar[int] = kernels.TWO_BIT_SIZE
    bits: ClassVar[int] = 2

    def encode(
        self, values: Tensor, error: Tensor | None, left: Tensor, form: Form, own: Any
    ) -> tuple[list[Tensor], Any]:
        if payload := kernels.quantize_two_bits(values, error, left, TINY):
            return payload, None
        magnitudes = []
        codes = []
        for blocks in block_rows(add_error(values, error, left), self.size):
            sizes = blocks.abs().float()
            pairs = self.magnitudes(sizes)
            low, high = pairs.float().split(1, dim=1)
            is_high = sizes > (low + high) / 2
            is_negative = blocks < 0
            blocks.sub_(_signed_magnitudes(low, high, is_high, is_negative))
            magnitudes.append(pairs.view(-1))
            codes.append((is_high.to(torch.uint8) | is_negative.to(torch.uint8) << 1).view(-1))
        return [torch.cat(magnitudes), pack_bits(torch.cat(codes), self.bits)], None

    def decode(self, payload: Tensor, form: Form) -> Tensor:
        if (values := kernels.dequantize(payload, form.numel, self.size, self.bits)) is not None:
            return values
        count = math.ceil(form.numel / self.size)
        low, high = payload[: 4 * count].view(torch.bfloat16).view(count, 2).float().split(1, dim=1)
        codes = unpack_bits(self.packed(payload, form), self.bits)
        codes = torch.nn.functional.pad(codes, (0, count * self.size - len(codes))).view(count, self.size)
        return _signed_magnitudes(low, high, (codes & 1).bool(), (codes & 2).bool()).view(-1)[: form.numel]

    def magnitudes(self, sizes: Tensor) -> Tensor:
        """Return a low and a high bfloat16 magnitude for each row of absolute values, by two rounds of k-means.

        Evenly spaced levels would cut off an outlier, whose growing residual then drowns the rest of its block.
        """
        threshold = sizes.square().mean(1, keepdim=True).sqrt()
        for _ in range(2):
            is_above = sizes > threshold
            large = is_above.sum(1, keepdim=True)
            low = sizes.masked_fill(is_above, 0).sum(1, keepdim=True) / (sizes.shape[1] - large).clamp(min=1)
            high = torch.where(large > 0, sizes.masked_fill(~is_above, 0).sum(1, keepdim=True) / large, low)
            threshold = (low + high) / 2
        pairs = torch.cat([low, high], dim=1)
        return pairs.masked_fill(pairs <= TINY, 0).to(torch.bfloat16)


def _signed_magnitudes(low: Tensor, high: Tensor, is_high: Tensor, is_negative: Tensor) -> Tensor:
    sizes = torch.where(is_high, high, low)
    return torch.where(is_negative, -sizes, sizes)


@register
@dataclass(frozen=True)
class Sign(Blockwise):
    """Send only signs, and one mean magnitude per 1,024 elements (Karimireddy et al. 2019, arXiv 1901.09847). It is
    also called `1bit`."""

    kind: ClassVar[str] = "sign"
    rough: ClassVar[bool] = True
    size: ClassVar[int] = 1024
    bits: ClassVar[int] = 1

    def encode(
        self, values: Tensor, error: Tensor | None, left: Tensor, form: Form, own: Any
    ) -> tuple[list[Tensor], Any]:
        residual = add_error(values, error, left)
        signs = torch.signbit(residual)
        if signs.is_cpu:
            bits = torch.from_numpy(np.packbits(signs.numpy()))
        else:
            bits = pack_bits(signs.to(torch.uint8), 1, is_big_endian=True)
        scales = []
        for blocks in block_rows(residual, self.size):
            scale = blocks.abs().mean(1, keepdim=True).float()
            blocks.sub_(torch.copysign(scale.to(blocks.dtype), blocks))
            scales.append(scale[:, 0])
        return [torch.cat(scales), bits], None

    def decode(self, payload: Tensor, form: Form) -> Tensor:
        packed = self.packed(payload, form)
        if packed.is_cpu:
            bits = torch.from_numpy(np.unpackbits(packed.numpy()))
        else:
            bits = unpack_bits(packed, 1, is_big_endian=True)
        return self.scaled(payload, bits[: form.numel].float().mul_(-2).add_(1))
