"""A worker's copy of the model where that is on a device which copies beside what it computes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor, nn

from paceline.state.layout import Layout, Piece
from paceline.state.replica import Replica, unseen
from paceline.state.spec import FROZEN, ModelSpec
from paceline.state.staging import Fetched, is_streamed, pinned_copy
from paceline.state.tensors import Bytes, as_bytes, dtype_of, flat, from_bytes, same_bytes


class StagedReplica(Replica):
    """Gradients are fetched before they are wanted. New values are on their way when `load` returns; the device takes
    them in before it does what it is given next, and this process does not wait for it.

    Of each piece that may change, host memory holds what was loaded last.
    """

    def __init__(self, model: nn.Module, layout: Layout, spec: ModelSpec, remember: bool = False) -> None:
        super().__init__(model, layout, spec, remember)
        self._held: dict[int, Tensor] = {}
        self._loaded = self._held if remember else None

    def fetch(
        self, piece: Piece, instead: Mapping[str, Tensor] | None = None
    ) -> tuple[tuple[int, ...] | None, Fetched]:
        """What `gradients` gives, on its way."""
        found = [(i, self.contributed(piece, part.tensor, instead)) for i, part in enumerate(piece.slices)]
        parts = [(t, piece.slices[i].start, piece.slices[i].stop) for i, t in found if t is not None]
        present = None if len(parts) == len(found) else tuple(i for i, t in found if t is not None)
        return present, Fetched(parts, dtype_of(piece.dtype))

    def values(self, piece: Piece) -> list[memoryview]:
        return [as_bytes(part) for part in self._now(piece).split([part.numel for part in piece.slices])]

    def _now(self, piece: Piece) -> Tensor:
        parts = [(self.tensor(piece, part.tensor), part.start, part.stop) for part in piece.slices]
        return Fetched(parts, dtype_of(piece.dtype)).wait()

    @torch.no_grad()
    def load(self, piece: Piece, payload: Bytes) -> None:
        new = from_bytes(payload, dtype_of(piece.dtype), (piece.numel,))
        held = self._held.get(piece.index)
        if held is None or not same_bytes(held, new) or self._may_have_changed(piece):
            held = pinned_copy(new)
            self._put(piece, held)
            if piece.kind != "frozen":
                self._held[piece.index] = held
        self._note(piece, None)

    def _may_have_changed(self, piece: Piece) -> bool:
        """Whether the model may have other values than those that were loaded last."""
        return piece.kind == "buffer" or any(self._traces.changed(part.tensor) for part in piece.slices)

    def _put(self, piece: Piece, values: Tensor) -> None:
        targets, sources = [], []
        for part, new in zip(piece.slices, values.split([part.numel for part in piece.slices]), strict=True):
            target = self.tensor(piece, part.tensor)
            target = unseen(target) if piece.kind == "buffer" else target.detach()
            if part.numel == target.numel():
                targets.append(target)
                sources.append(new.view(target.shape))
            elif target.is_contiguous():
                targets.append(target.view(-1)[part.start : part.stop])
                sources.append(new)
            else:
                whole = flat(target)
                whole[part.start : part.stop].copy_(new, non_blocking=True)
                target.copy_(whole.view(target.shape))
        if targets:
            torch._foreach_copy_(targets, sources, non_blocking=True)

    def keep(self, pieces: Sequence[Piece]) -> None:
        for piece in pieces:
            if piece.kind != "frozen":
                self._held[piece.index] = self._now(piece)
            self._note(piece, None)
        if pieces:
            self.came()


def replica_of(model: nn.Module, layout: Layout, spec: ModelSpec, remember: bool = False) -> Replica:
    """The kind of replica that suits where the model is."""
    named = dict(model.named_parameters())
    tensors = [*(named[tensor.name] for tensor in spec.tensors if tensor.group != FROZEN), *model.buffers()]
    kind = StagedReplica if any(is_streamed(tensor.device) for tensor in tensors) else Replica
    return kind(model, layout, spec, remember)
