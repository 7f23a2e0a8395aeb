"""Few bits an element, and a scale for every few hundred."""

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
"""Blocks without any greater element are sent as zeros: their scale could not be divided by."""


def rows_of(values: Tensor, length: int) -> list[Tensor]:
    """Views of flat values: the whole blocks of this length as rows, and what is left as one more."""
    even = values.numel() // length * length
    parts = [values[:even].view(-1, length), values[even:].view(1, -1)]
    return [part for part in parts if part.numel()]


def add(values: Tensor, error: Tensor | None, out: Tensor) -> Tensor:
    """`values + error` in `out`."""
    return out.copy_(values) if error is None else torch.add(values, error, out=out)


class Blockwise(Codec):
    """`size`: elements with one scale; a whole number of them makes a block."""

    size: ClassVar[int]
    bits: ClassVar[int]

    def nbytes(self, form: Form) -> int:
        return 4 * math.ceil(form.numel / self.size) + math.ceil(form.numel * self.bits / 8)

    def scaled(self, payload: Tensor, signs: Tensor) -> Tensor:
        """Numbers times the scales that the payload begins with."""
        scales = payload[: 4 * math.ceil(signs.numel() / self.size)].view(torch.float32)
        for part in rows_of(signs, self.size):
            part.mul_(scales[: len(part), None])
            scales = scales[len(part) :]
        return signs


class Quantized(Blockwise):
    """Whole numbers from `-levels` to `levels`, times a scale: the greatest magnitude / `levels`."""

    levels: ClassVar[int]

    def quantize(self, values: Tensor, error: Tensor | None, left: Tensor) -> tuple[Tensor, Tensor]:
        """Scales, and a byte for each element."""
        scales = torch.empty(math.ceil(left.numel() / self.size), dtype=torch.float32)
        steps = torch.empty(left.numel(), dtype=torch.int8)
        if kernels.quantize(values, error, left, self.size, self.levels, TINY, scales, steps):
            return scales, steps
        rest, row = add(values, error, left), 0
        for part, out in zip(rows_of(rest, self.size), rows_of(steps, self.size), strict=True):
            most = part.abs().amax(1, keepdim=True).float()
            scale = torch.where(most > TINY, most / self.levels, 0.0)
            inverse = torch.where(most > TINY, torch.full_like(most, self.levels) / most, 0.0)
            whole = (part * inverse).round_()
            out.copy_(whole)
            part.sub_(whole.mul_(scale))
            scales[row : row + len(part)] = scale[:, 0]
            row += len(part)
        return scales, steps


@register
@dataclass(frozen=True)
class Int8(Quantized):
    """Each number in 8 bits, evenly spaced up to the greatest of 256 neighbours (Dettmers 2016, arXiv 1511.04561)."""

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
    """Each number in 4 bits, evenly spaced up to the greatest of 64 neighbours."""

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
    """Each number's sign, times the mean magnitude of 1,024 neighbours (Karimireddy et al. 2019, arXiv 1901.09847)."""

    kind: ClassVar[str] = "sign"
    rough: ClassVar[bool] = True
    size: ClassVar[int] = 1024
    bits: ClassVar[int] = 1

    def encode(
        self, values: Tensor, error: Tensor | None, left: Tensor, form: Form, own: Any
    ) -> tuple[list[Tensor], Any]:
        rest = add(values, error, left)
        bits = torch.from_numpy(np.packbits(torch.signbit(rest).numpy()))
        scales = []
        for part in rows_of(rest, self.size):
            scale = part.abs().mean(1, keepdim=True).float()
            part.sub_(torch.copysign(scale.to(part.dtype), part))
            scales.append(scale[:, 0])
        return [torch.cat(scales), bits], None

    def decode(self, payload: Tensor, form: Form) -> Tensor:
        bits = np.unpackbits(payload[-math.ceil(form.numel / 8) :].numpy(), count=form.numel)
        return self.scaled(payload, torch.from_numpy(bits).float().mul_(-2).add_(1))
