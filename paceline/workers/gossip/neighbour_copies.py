"""Compress gossip by sending deltas against reference copies that both ends of a link hold."""

from collections.abc import Iterator

import torch
from torch import Tensor

from paceline.codecs import Codec
from paceline.codecs.error_feedback import FeedbackState, encode
from paceline.errors import FrameError
from paceline.model.tensor_bytes import dtype_name, same_bytes
from paceline.workers.gossip.flat_weights import FlatWeights


class NeighbourCopies:
    """Bitwise identical reference copies of both workers' weights, for each link.

    Both workers move equally far, by the difference of the copies, so the mean is preserved. The compression error
    becomes part of the next delta (CHOCO-SGD: Koloskova et al. 2019, arXiv 1902.00340).

    Large buffers are left out while they do not change: a payload then starts with one flag for each tensor. If all
    members hold the same model now (`is_common`), that also applies to the first payload.
    """

    def __init__(self, codec: Codec, weights: FlatWeights, is_common: bool = False) -> None:
        self.weights = weights
        self._codec = codec
        self._forms = [codec.form(shape, dtype_name(dtype), shape.numel()) for shape, dtype in weights.shapes()]
        self.is_compressed = any(self._forms)
        self._mine: dict[int, Tensor] = {}
        self._theirs: dict[int, Tensor] = {}
        self._flags = len(self._forms) if any(weights.large_buffers) else 0
        self._common = weights.read() if is_common and self._flags else None
        sizes = {weights.nbytes, sum(self._sizes())}
        """The valid payload sizes: full weights at first, then deltas."""
        self.sizes = range(self._flags, self._flags + max(sizes) + 1) if self._flags else sizes
        """The bytes that may come from a peer: all at first, then what has changed."""

    def _sizes(self) -> Iterator[int]:
        for form, (shape, dtype) in zip(self._forms, self.weights.shapes(), strict=True):
            yield shape.numel() * dtype.itemsize if form is None else self._codec.nbytes(form)

    def encode(self, peer: int, values: Tensor) -> tuple[Tensor, Tensor]:
        """Return the payload for a peer and the weights it will decode. The caller must not modify `values` later."""
        if not (self.is_compressed or self._flags):
            return values, values
        last = self._mine.get(peer, self._common)
        if last is None:
            self._mine[peer] = values if self.is_compressed else values.clone()  # uncoded rounds reuse the memory
            return values, values
        is_omitted = torch.zeros(self._flags, dtype=torch.uint8, device="cpu")
        chunks = [is_omitted]
        tensors = zip(self._forms, self.weights.split(values), self.weights.split(last), strict=True)
        for index, (form, now, before) in enumerate(tensors):
            if self.weights.large_buffers[index] and same_bytes(now, before):
                is_omitted[index] = 1
                continue
            coded = [now] if form is None else encode(self._codec, now - before, form, FeedbackState())[0]
            chunks += [chunk.view(torch.uint8) for chunk in coded]
        payload = torch.cat(chunks)
        self._mine[peer] = self._apply_delta(last, payload)
        return payload, self._mine[peer]

    def decode(self, peer: int, payload: Tensor) -> Tensor:
        """Return a peer's weights. Raises FrameError if the payload is malformed."""
        if not (self.is_compressed or self._flags):
            return payload
        last = self._theirs.get(peer, self._common)
        self._theirs[peer] = payload if last is None else self._apply_delta(last, payload)
        return self._theirs[peer]

    def _apply_delta(self, values: Tensor, payload: Tensor) -> Tensor:
        is_omitted = payload[: self._flags].tolist()
        payload = payload[self._flags :]
        sizes = [0 if is_omitted and is_omitted[index] else size for index, size in enumerate(self._sizes())]
        if payload.numel() != sum(sizes):
            raise FrameError(f"received a delta of {payload.numel()} bytes, expected {sum(sizes)}")
        moved = values.clone()
        for form, target, data in zip(self._forms, self.weights.split(moved), payload.split(sizes), strict=True):
            if not data.numel():
                continue
            data = data.clone()  # aligns the data for any dtype
            if form is None:
                target.copy_(data.view(target.dtype))
            else:
                target += self._codec.decode(data, form).to(target.dtype)
        return moved
