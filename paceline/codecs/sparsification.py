"""Sparsification codecs, which send a subset of the elements: top-k, random-k, and top-k with 2-bit values."""

import math
from dataclasses import dataclass
from typing import Any, ClassVar, Literal

import numpy as np
import torch
from torch import Tensor

from paceline.codecs import kernels
from paceline.codecs.core import BLOCK, Codec, Form, register
from paceline.codecs.half import DTYPES
from paceline.codecs.quantization import add_error, block_rows
from paceline.errors import FrameError, JobError


class Sparse(Codec):
    """A codec that sends the fraction `share` of each block, and at least one element."""

    share: float
    rough: ClassVar[bool] = True
    can_sum: ClassVar[bool] = False

    def __post_init__(self) -> None:
        if not 0 < self.share <= 1:
            raise JobError(f"codec {self.kind} with share = {self.share}", 'use a fraction in (0, 1], such as "1%"')

    def kept(self, numel: int) -> int:
        """Return the number of elements sent from one block of `numel`."""
        return math.ceil(numel * self.share * (1 - 1e-12))  # 7% of 100 is 7, despite rounding error

    def count(self, numel: int) -> int:
        """Return the number of elements sent from a tensor of `numel`."""
        return numel // BLOCK * self.kept(BLOCK) + self.kept(numel % BLOCK)


@register
@dataclass(frozen=True)
class TopK(Sparse):
    """Send the `share` of elements with the largest magnitude in each block of 65,536, with 16-bit indices (Aji &
    Heafield 2017, arXiv 1704.05021). `values` may be "fp16"."""

    share: float = 0.01
    values: Literal["fp32", "fp16"] = "fp32"
    kind: ClassVar[str] = "topk"

    @property
    def dtype(self) -> torch.dtype:
        return DTYPES.get(self.values, torch.float32)

    def nbytes(self, form: Form) -> int:
        return self.count(form.numel) * (self.dtype.itemsize + 2)

    def encode(
        self, values: Tensor, error: Tensor | None, left: Tensor, form: Form, own: Any
    ) -> tuple[list[Tensor], Any]:
        count = self.count(form.numel)
        top, indices = (torch.empty(count, dtype=dtype, device="cpu") for dtype in (left.dtype, torch.int16))
        if not kernels.top_k(values, error, left, self.kept(BLOCK), self.kept(form.numel % BLOCK), top, indices):
            residual = add_error(values, error, left)
            at = 0
            for blocks in block_rows(residual, BLOCK):
                k = self.kept(blocks.shape[1])
                found = blocks.abs().topk(k, dim=1, sorted=False).indices.sort(dim=1).values
                here = slice(at, at + found.numel())
                top[here] = blocks.gather(1, found).view(-1)
                indices[here] = found.view(-1)
                blocks.scatter_(1, found, 0.0)
                at = here.stop
        if self.dtype == left.dtype:
            return [top, indices], None
        limit = torch.finfo(self.dtype).max
        sent = top.clamp(-limit, limit).to(self.dtype)
        left[self._flat_indices(indices, form.numel)] = top - sent
        return [sent, indices], None

    def decode(self, payload: Tensor, form: Form) -> Tensor:
        count = self.count(form.numel)
        values = payload[: -2 * count].view(self.dtype).float()
        where = self._flat_indices(payload[-2 * count :].view(torch.int16), form.numel)
        if int(where[-self.kept(BLOCK) :].max()) >= form.numel:
            raise FrameError(f"a top-k index is beyond the tensor's {form.numel} elements")
        return torch.zeros(form.numel, device="cpu").index_put_((where,), values)

    def _flat_indices(self, indices: Tensor, numel: int) -> Tensor:
        """Convert indices within blocks to indices in the tensor."""
        blocks = torch.arange(indices.numel(), device="cpu").div_(self.kept(BLOCK), rounding_mode="floor")
        return (indices.long() & (BLOCK - 1)).add_(blocks, alpha=BLOCK)


@register
@dataclass(frozen=True)
class RandK(Sparse):
    """Send a random `share` of the elements, with a seed instead of indices (Stich et al. 2018, arXiv 1809.07599). The
    values are not rescaled, because error feedback sends the rest later."""

    share: float = 0.01
    kind: ClassVar[str] = "randk"

    def nbytes(self, form: Form) -> int:
        return 8 + 4 * self.count(form.numel)

    def encode(
        self, values: Tensor, error: Tensor | None, left: Tensor, form: Form, own: Any
    ) -> tuple[list[Tensor], Any]:
        seed = own or 0
        residual = add_error(values, error, left)
        sent = [torch.tensor([seed], device="cpu")]
        for blocks, indices in self._sample(seed, residual):
            found = blocks[:, indices].float()
            blocks[:, indices] -= found
            sent.append(found.view(-1))
        return sent, seed + 1

    def decode(self, payload: Tensor, form: Form) -> Tensor:
        seed = int(payload[:8].view(torch.int64))
        values = payload[8:].view(torch.float32)
        found = torch.zeros(form.numel, device="cpu")
        for blocks, indices in self._sample(seed, found):
            blocks[:, indices] = values[: len(blocks) * len(indices)].view(len(blocks), -1)
            values = values[len(blocks) * len(indices) :]
        return found

    def _sample(self, seed: int, values: Tensor) -> list[tuple[Tensor, Tensor]]:
        """Return the blocks as rows, with their sampled indices: one from each of k equal intervals."""
        drawn = []
        for blocks in block_rows(values, BLOCK):
            length = blocks.shape[1]
            count = self.kept(blocks.shape[1])
            ends = np.arange(count + 1, dtype=np.uint64) * np.uint64(length) // np.uint64(count)
            raw = np.random.PCG64(seed).random_raw(count)
            indices = ends[:-1] + raw % np.diff(ends)
            drawn.append((blocks, torch.from_numpy(indices.astype(np.int64))))
        return drawn


@register
@dataclass(frozen=True)
class SparseTwoBit(Codec):
    """Send the 64 largest of each 4,096 elements as a sign and one of two magnitudes, and keep `decay` of the error
    (after SparseLoCo). It is meant for model deltas that are exchanged every few steps."""

    decay: float = 0.95
    kind: ClassVar[str] = "sparse"
    rough: ClassVar[bool] = True
    can_sum: ClassVar[bool] = False
    size: ClassVar[int] = 4096
    stride: ClassVar[int] = 64
    """One element in this many is sent, as 16 bits: its index, then its magnitude's number and its sign."""

    def __post_init__(self) -> None:
        if not 0 <= self.decay <= 1:
            raise JobError(f"codec sparse with decay = {self.decay}", "use a factor from 0 to 1, such as 0.95")

    def nbytes(self, form: Form) -> int:
        return 8 * math.ceil(form.numel / self.size) + 2 * math.ceil(form.numel / self.stride)

    def encode(
        self, values: Tensor, error: Tensor | None, left: Tensor, form: Form, own: Any
    ) -> tuple[list[Tensor], Any]:
        levels = []
        codes = []
        for blocks in block_rows(add_error(values, error, left), self.size):
            count = math.ceil(blocks.shape[1] / self.stride)
            magnitudes, indices = blocks.abs().topk(count, dim=1)
            halves = magnitudes.float().tensor_split(2, dim=1)
            means = torch.stack([half.sum(1) / max(half.shape[1], 1) for half in halves], dim=1)
            symbols = 2 * (blocks.gather(1, indices) < 0)
            symbols[:, halves[0].shape[1] :] += 1
            blocks.scatter_add_(1, indices, -_signed(means).gather(1, symbols).to(blocks.dtype))
            levels.append(means.view(-1))
            codes.append((indices + self.size * symbols).to(torch.int16).view(-1))
        left.mul_(self.decay)
        return [*levels, *codes], None

    def decode(self, payload: Tensor, form: Form) -> Tensor:
        start = 8 * math.ceil(form.numel / self.size)
        levels = _signed(payload[:start].view(torch.float32).view(-1, 2))
        codes = payload[start:].view(torch.int16).long()
        blocks = torch.arange(codes.numel(), device="cpu") // (self.size // self.stride)
        where = blocks * self.size + codes % self.size
        if int(where.max()) >= form.numel:
            raise FrameError(f"a sparse index is beyond the tensor's {form.numel} elements")
        return torch.zeros(form.numel, device="cpu").index_put_((where,), levels[blocks, codes // self.size % 4])


def _signed(magnitudes: Tensor) -> Tensor:
    """Return each block's four values: its two magnitudes, and then their negatives."""
    return torch.cat([magnitudes, -magnitudes], dim=1)
