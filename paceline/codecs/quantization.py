"""Blockwise quantization codecs: 8, 4 or 1 bits per element, plus a scale per block."""

from __future__ import annotations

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


class Blockwise(Codec):
    """A codec with `bits` per element and one scale per `size` elements. `size` must divide `block`."""

    size: ClassVar[int]
    bits: ClassVar[int]

    def nbytes(self, form: Form) -> int:
        return 4 * math.ceil(form.numel / self.size) + math.ceil(form.numel * self.bits / 8)

    def scaled(self, payload: Tensor, signs: Tensor) -> Tensor:
        """Multiply `signs` in place by the scales at the start of the payload."""
        scales = payload[: 4 * math.ceil(signs.numel() / self.size)].view(torch.float32)
        for blocks in block_rows(signs, self.size):
            blocks.mul_(scales[: len(blocks), None])
            scales = scales[len(blocks) :]
        return signs


class Quantized(Blockwise):
    """Symmetric absmax quantization to integers from `-levels` to `levels`."""

    levels: ClassVar[int]

    def quantize(self, values: Tensor, error: Tensor | None, left: Tensor) -> tuple[Tensor, Tensor]:
        """Return the scales and one int8 per element."""
        scales = torch.empty(math.ceil(left.numel() / self.size), dtype=torch.float32, device="cpu")
        steps = torch.empty(left.numel(), dtype=torch.int8, device="cpu")
        if kernels.quantize(values, error, left, self.size, self.levels, TINY, scales, steps):
            return scales, steps
        residual, row = add_error(values, error, left), 0
        for blocks, out in zip(block_rows(residual, self.size), block_rows(steps, self.size), strict=True):
            absmax = blocks.abs().amax(1, keepdim=True).float()
            scale = torch.where(absmax > TINY, absmax / self.levels, 0.0)
            inverse = torch.where(absmax > TINY, torch.full_like(absmax, self.levels) / absmax, 0.0)
            rounded = (blocks * inverse).round_()
            out.copy_(rounded)
            blocks.sub_(rounded.mul_(scale))
            scales[row : row + len(blocks)] = scale[:, 0]
            row += len(blocks)
        return scales, steps


@register
@dataclass(frozen=True)
class Int8(Quantized):
    """Quantize linearly to 8 bits, with one scale per 256 elements (Dettmers 2016, arXiv 1511.04561)."""

    kind: ClassVar[str] = "int8"
    size: ClassVar[int] = 256
    bits: ClassVar[int] = 8
    levels: ClassVar[int] = 127

    def encode(
        self, values: Tensor, error: Tensor | None, left: Tensor, form: Form, own: Any
    ) -> tuple[list[Tensor], Any]:
        return list(self.quantize(values, error, left)), None

    def decode(self, payload: Tensor, form: Form) -> Tensor:
        if (values := kernels.dequantize(payload, form.numel, self.size, self.bits)) is not None:
            return values
        return self.scaled(payload, payload[-form.numel :].view(torch.int8).float())


@register
@dataclass(frozen=True)
class Int4(Quantized):
    """Quantize linearly to 4 bits, with one scale per 64 elements."""

    kind: ClassVar[str] = "int4"
    size: ClassVar[int] = 64
    bits: ClassVar[int] = 4
    levels: ClassVar[int] = 7

    def encode(
        self, values: Tensor, error: Tensor | None, left: Tensor, form: Form, own: Any
    ) -> tuple[list[Tensor], Any]:
        scales, steps = self.quantize(values, error, left)
        pairs = torch.nn.functional.pad(steps, (0, steps.numel() % 2)).view(torch.int16)
        return [scales, ((pairs & 0x0F) | ((pairs >> 4) & 0xF0)).to(torch.uint8)], None

    def decode(self, payload: Tensor, form: Form) -> Tensor:
        if (values := kernels.dequantize(payload, form.numel, self.size, self.bits)) is not None:
            return values
        pairs = payload[-math.ceil(form.numel / 2) :].view(torch.int8)
        steps = torch.stack([pairs << 4 >> 4, pairs >> 4], dim=1).view(-1)[: form.numel]
        return self.scaled(payload, steps.float())


@register
@dataclass(frozen=True)
class Sign(Blockwise):
    """Send only signs, and one mean magnitude per 1,024 elements (Karimireddy et al. 2019, arXiv 1901.09847)."""

    kind: ClassVar[str] = "sign"
    rough: ClassVar[bool] = True
    size: ClassVar[int] = 1024
    bits: ClassVar[int] = 1

    def encode(
        self, values: Tensor, error: Tensor | None, left: Tensor, form: Form, own: Any
    ) -> tuple[list[Tensor], Any]:
        residual = add_error(values, error, left)
        bits = torch.from_numpy(np.packbits(torch.signbit(residual).numpy()))
        scales = []
        for blocks in block_rows(residual, self.size):
            scale = blocks.abs().mean(1, keepdim=True).float()
            blocks.sub_(torch.copysign(scale.to(blocks.dtype), blocks))
            scales.append(scale[:, 0])
        return [torch.cat(scales), bits], None

    def decode(self, payload: Tensor, form: Form) -> Tensor:
        bits = np.unpackbits(payload[-math.ceil(form.numel / 8) :].numpy(), count=form.numel)
        return self.scaled(payload, torch.from_numpy(bits).float().mul_(-2).add_(1))
