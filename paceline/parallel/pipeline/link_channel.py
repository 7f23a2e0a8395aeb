"""Messages between the stages of joined machines: each is one frame, which is sent without waiting."""

from __future__ import annotations

from typing import Any

import msgspec
import torch
from torch import Tensor

from paceline.model.tensor_bytes import as_bytes, from_bytes
from paceline.parallel.link_mesh import TENSORS, LinkMesh
from paceline.parallel.pipeline.messages import Channel, decode, encode

BLOCK = 32
"""The number of neighbouring channels that share a scale. A few channels can be far larger than the rest."""

MIN_COMPRESSED_ELEMENTS = 256

MASK_MAGNITUDE = 1e8
"""A tensor with such values holds an additive mask, beside which its other values would be rounded to zero."""

_DECODER = msgspec.msgpack.Decoder(tuple[Any, list[tuple[memoryview, memoryview]]])


class LinkChannel(Channel):
    """With `uses_int8`, the messages of `post` may be quantized. All others are exact."""

    mesh: LinkMesh

    def __init__(self, mesh: LinkMesh, uses_int8: bool = False) -> None:
        self.mesh, self.device, self.rank = mesh, mesh.device, mesh.rank
        self._uses_int8 = uses_int8

    def send(self, tree: Any, peer: int) -> None:
        self.mesh.links.wait_for_room(peer)
        self.mesh.links.post(peer, TENSORS, self._pack(tree, False))

    def receive(self, peer: int, topic: str = TENSORS) -> Any:
        header, parts = _DECODER.decode(self.mesh.take(peer, topic))
        remaining = iter(parts)

        def read(shape: list[int], dtype: torch.dtype) -> Tensor:
            data, scales = next(remaining)
            # A copy is aligned like any new tensor. Some kernels round differently at other addresses.
            tensor = torch.empty(shape, dtype=dtype, device=self.device)
            if not scales:
                return tensor.copy_(from_bytes(data, dtype, shape))
            steps = from_bytes(data, torch.int8, (len(data) // BLOCK, BLOCK)).to(self.device)
            values = steps * from_bytes(scales, torch.float32, (len(steps), 1)).to(self.device)
            return tensor.copy_(values.view(-1)[: tensor.numel()].view(shape))

        return decode(header, read)

    def broadcast(self, tree: Any, source: int) -> Any:
        if source != self.rank:
            return self.receive(source)
        frame = self._pack(tree, False)
        for peer in self.mesh.peers:
            self.mesh.links.post(peer, TENSORS, frame)
        return tree

    def post(self, tree: Any, peer: int, topic: str, is_exact: bool) -> None:
        """Send activations or their gradients, for `receive` with the same topic."""
        self.mesh.links.post(peer, topic, self._pack(tree, self._uses_int8 and not is_exact))

    def _pack(self, tree: Any, quantizes: bool) -> bytes:
        tensors: list[Tensor] = []
        header = encode(tree, tensors, self.device)
        parts = [(quantizes and quantize(each)) or (each, torch.empty(0, device="cpu")) for each in tensors]
        return msgspec.msgpack.encode((header, [(as_bytes(data), as_bytes(scales)) for data, scales in parts]))


def quantize(tensor: Tensor) -> tuple[Tensor, Tensor] | None:
    """Return int8 values in rows of `BLOCK`, and each row's scale. Return None for a tensor that must stay exact.

    >>> steps, scales = quantize(torch.tensor([-254.0, 10.0] * 128))
    >>> steps[0, :2].tolist(), scales[0].item()
    ([-127, 5], 2.0)
    """
    if not tensor.is_floating_point() or tensor.numel() < MIN_COMPRESSED_ELEMENTS:
        return None
    values = tensor.detach().reshape(-1).float()
    blocks = torch.nn.functional.pad(values, (0, -len(values) % BLOCK)).view(-1, BLOCK)
    largest = blocks.abs().amax(1, keepdim=True)
    if not largest.max() < min(MASK_MAGNITUDE, torch.finfo(tensor.dtype).max / 4):  # also if it is not finite
        return None
    scales = (largest / 127).clamp_min_(torch.finfo(torch.float32).tiny)
    return (blocks / scales).round_().to(torch.int8), scales
