"""What workers that average have of each other's values, where these travel as what has changed in them."""

from __future__ import annotations

from collections.abc import Iterator

import torch
from torch import Tensor

from paceline.codecs import Codec
from paceline.codecs.feedback import Kept, encode
from paceline.errors import FrameError
from paceline.exchange.gossip.mixture import Mixture
from paceline.state.tensors import dtype_name, same_bytes


class Copies:
    """Of each path, one of the values at either end, alike to the last bit on both. Two workers that average move by
    what these differ in, the one as far as the other: so the mean stays as it is, and what coding leaves out of a
    change is in the next one (CHOCO-SGD: Koloskova et al. 2019, arXiv 1902.00340).

    Large buffers are left out while they do not change: a payload then starts with one flag for each tensor. If all
    members hold the same model now (`is_common`), that also applies to the first payload.
    """

    def __init__(self, codec: Codec, mixture: Mixture, is_common: bool = False) -> None:
        self.mixture = mixture
        self._codec = codec
        self._forms = [codec.form(shape, dtype_name(dtype), shape.numel()) for shape, dtype in mixture.shapes()]
        self.is_coded = any(self._forms)
        self._mine: dict[int, Tensor] = {}
        self._theirs: dict[int, Tensor] = {}
        self._flags = len(self._forms) if any(mixture.large_buffers) else 0
        self._common = mixture.read() if is_common and self._flags else None
        sizes = {mixture.nbytes, sum(self._sizes())}
        self.sizes = range(self._flags, self._flags + max(sizes) + 1) if self._flags else sizes
        """The bytes that may come from a peer: all at first, then what has changed."""

    def _sizes(self) -> Iterator[int]:
        for form, (shape, dtype) in zip(self._forms, self.mixture.shapes(), strict=True):
            yield shape.numel() * dtype.itemsize if form is None else self._codec.nbytes(form)

    def give(self, peer: int, values: Tensor) -> tuple[Tensor, Tensor]:
        """What travels to a peer, and the values that it has by that: about `values`, which nobody may change."""
        if not (self.is_coded or self._flags):
            return values, values
        last = self._mine.get(peer, self._common)
        if last is None:
            self._mine[peer] = values if self.is_coded else values.clone()  # uncoded rounds reuse the memory
            return values, values
        is_omitted = torch.zeros(self._flags, dtype=torch.uint8)
        chunks = [is_omitted]
        tensors = zip(self._forms, self.mixture.split(values), self.mixture.split(last), strict=True)
        for index, (form, now, before) in enumerate(tensors):
            if self.mixture.large_buffers[index] and same_bytes(now, before):
                is_omitted[index] = 1
                continue
            coded = [now] if form is None else encode(self._codec, now - before, form, Kept())[0]
            chunks += [chunk.view(torch.uint8) for chunk in coded]
        payload = torch.cat(chunks)
        self._mine[peer] = self._moved(last, payload)
        return payload, self._mine[peer]

    def take(self, peer: int, payload: Tensor) -> Tensor:
        """The values of a peer that has given this. Raises FrameError for what cannot be any."""
        if not (self.is_coded or self._flags):
            return payload
        last = self._theirs.get(peer, self._common)
        self._theirs[peer] = payload if last is None else self._moved(last, payload)
        return self._theirs[peer]

    def _moved(self, values: Tensor, payload: Tensor) -> Tensor:
        is_omitted, payload = payload[: self._flags].tolist(), payload[self._flags :]
        sizes = [0 if is_omitted and is_omitted[index] else size for index, size in enumerate(self._sizes())]
        if payload.numel() != sum(sizes):
            raise FrameError(f"{payload.numel()} bytes came where {sum(sizes)} tell of changes")
        moved = values.clone()
        for form, target, data in zip(self._forms, self.mixture.split(moved), payload.split(sizes), strict=True):
            if not data.numel():
                continue
            data = data.clone()  # at an address that every dtype can begin at
            if form is None:
                target.copy_(data.view(target.dtype))
            else:
                target += self._codec.decode(data, form).to(target.dtype)
        return moved
