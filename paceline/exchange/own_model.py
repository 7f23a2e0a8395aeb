"""The model that a worker steps on alone, beside the anchor: the values that all had at the last exchange."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from paceline.exchange.anchor import anchor_of
from paceline.state.digests import digest_of, last_digest
from paceline.state.edits import merged
from paceline.state.replica import Replica, unseen
from paceline.state.spec import FROZEN


class OwnModel:
    """`ahead` are the parameters, by name, that hold more than the anchor has: this worker has stepped."""

    def __init__(self, model: nn.Module, replica: Replica, widen: bool = True) -> None:
        self._trained = {tensor.name for tensor in replica.spec.tensors if tensor.group != FROZEN}
        self.anchor = anchor_of(model, self._trained, widen)
        self.ahead: set[str] = set()
        self._anchors = dict(self.anchor.named_parameters())
        self._kept = {buffer.name: self.anchor.get_buffer(buffer.name) for buffer in replica.spec.buffers}
        self._parameters = dict(model.named_parameters())
        self._replica = replica
        self._edited: set[str] = set()
        self._left: dict[str, Tensor] = {}
        """What parameters held when they left, of those whose new values are to come later."""
        self._has_stepped = False
        """Whether the buffers tell of steps that others have not heard of."""

    def _buffers(self) -> dict[str, Tensor]:
        """Those of the model, as they are now."""
        return {name: unseen(self._replica.buffer(index)) for index, name in enumerate(self._kept)}

    # To the others ----------------------------------------------------------------------------------------------------

    def step(self, names: Iterable[str]) -> None:
        """This worker has made a step on parameters."""
        self.ahead.update(names)
        self._has_stepped = True

    @torch.no_grad()
    def give(self, names: Iterable[str], goes_on: bool = False) -> dict[str, Tensor]:
        """How far parameters are from where they began, as gradients of the anchor's; that has the buffers then.
        `goes_on`: this worker makes steps before it takes in what follows."""
        gradients = {}
        for name in names:
            mine, anchor = self._parameters[name], self._anchors[name]
            if goes_on:
                self._left[name] = mine.detach().clone()
            began = anchor.to(mine.dtype).to(anchor.dtype)  # which may have had fewer digits
            gradients[name] = began - mine.to(anchor.device, anchor.dtype)
        self._give_buffers()
        return gradients

    def _look(self) -> set[str]:
        """The parameters that the script has changed since this was asked last."""
        tensors = self._replica.spec.tensors
        edits = self._replica.edits(buffers=False)
        if edited := {tensors[part.tensor].name for piece, *_ in edits for part in piece.slices}:
            self._replica.note()
        for name in [name for name in edited if self._is_shared(name)]:
            if last_digest(self._anchors[name]) == digest_of(self._parameters[name]):
                edited.remove(name)
            else:
                self._separate(name)
        self._edited |= edited - self.ahead
        return edited

    def find_edits(self) -> None:
        """Show the backend the script's writes to shared frozen parameters, so that it can undo them."""
        self._look()

    def _is_shared(self, name: str) -> bool:
        """Return whether the anchor uses the model's own memory for a frozen parameter."""
        return name not in self._trained and self._anchors[name].data_ptr() == self._parameters[name].data_ptr()

    def _separate(self, name: str) -> None:
        """Give the anchor its own copy of a frozen parameter that the script changes, such as a moving average."""
        self._anchors[name].data = self._anchors[name].detach().clone()

    @torch.no_grad()
    def hand_over(self, frozen: bool = False) -> bool:
        """What the script has changed where this worker is not ahead is the anchor's from now on, and so everybody's;
        with `frozen`, also what no optimizer trains, as a moving average, which each worker has its own of meanwhile.
        Whether it has changed anything else, which goes to the others with what steps do."""
        edited = self._look()
        now = self._edited if frozen else self._edited & self._trained
        for name in sorted(now):
            if not self._is_common(name):
                self._anchors[name].copy_(self._parameters[name])
        self._edited -= now
        return not edited.isdisjoint(self.ahead)

    def _is_common(self, name: str) -> bool:
        """Whether a parameter is as in the anchor."""
        mine, anchor = self._parameters[name], self._anchors[name]
        return torch.equal(anchor.to(mine.device, mine.dtype), mine)

    def hand_over_buffers(self) -> None:
        """So are the buffers, where this worker has made no step since they came."""
        if not self._has_stepped:
            self._give_buffers()

    @torch.no_grad()
    def _give_buffers(self) -> None:
        for name, buffer in self._buffers().items():
            self._kept[name].copy_(buffer)

    # From the others --------------------------------------------------------------------------------------------------

    @torch.no_grad()
    def take(self, names: Collection[str], mix: float = 1.0) -> None:
        """Take the anchor's values in, with this weight. Steps that were made since parameters left are on top."""
        for name in names:
            mine, new = self._parameters[name], self._anchors[name].to(self._parameters[name])
            left = self._left.pop(name, None)
            if mix != 1:
                new = (mine if left is None else left).lerp(new, mix)
            if left is None:
                mine.copy_(new)
            else:
                _rebase(mine, left, new)
            is_taken = (left is None and mix == 1) or self._is_common(name)
            self.ahead = self.ahead - {name} if is_taken else self.ahead | {name}
        self._replica.note()

    def take_buffers(self) -> None:
        """The model's buffers are the anchor's."""
        for name, buffer in self._buffers().items():
            buffer.copy_(self._kept[name])
        self._has_stepped = False

    def take_all(self) -> None:
        """The model holds what the anchor does."""
        self._left.clear()
        self.take([name for name in self._parameters if not self._is_shared(name)])
        self.take_buffers()
        self._edited.clear()

    @contextmanager
    def on_top(self, but: Collection[str] = ()) -> Iterator[None]:
        """The anchor may move meanwhile, as others have gone on, and all parameters `but` these follow: what this
        worker's steps have brought is on top of that then."""
        before = {name: self._anchors[name].detach().clone() for name in self.ahead.difference(but)}
        yield
        with torch.no_grad():
            for name, old in before.items():
                mine, now = self._parameters[name], self._anchors[name]
                if not torch.equal(now, old):
                    for own in (mine, self._left.get(name)):
                        if own is not None:
                            own.copy_(merged(now.to(own), own, old.to(own)))
            for name in self._trained.difference(before, but):
                if not self._is_common(name):  # else a graph may need it that waits for its backward pass
                    self._parameters[name].copy_(self._anchors[name])
        self._replica.note()

    @contextmanager
    def lent(self) -> Iterator[None]:
        """Meanwhile the model shows what all have in common. What the script changes in that holds."""
        own = {name: unseen(self._parameters[name]) for name in self.ahead}
        own |= self._buffers() if self._has_stepped else {}
        before = {name: tensor.clone() for name, tensor in own.items()}
        ahead, has_stepped = self.ahead, self._has_stepped
        for name in ahead:
            own[name].copy_(self._anchors[name].detach())
        self.take_buffers()
        self.ahead = set()
        self._replica.note()
        try:
            yield
        finally:
            edited = self._look()
            for name in before.keys() - edited:
                own[name].copy_(before[name])
            self._replica.note()
            self.ahead, self._has_stepped = ahead, has_stepped
            self._edited -= ahead

    # Cuts -------------------------------------------------------------------------------------------------------------

    def differing(self) -> dict[str, Tensor]:
        """What the model has otherwise than the anchor, by name."""
        anchors = self._anchors | self._kept
        return {
            name: mine.detach()
            for name, mine in (self._parameters | self._buffers()).items()
            if (name in self._kept or not self._is_shared(name))
            and not torch.equal(anchors[name].to(mine.device, mine.dtype), mine)
        }

    @property
    def left(self) -> dict[str, Tensor]:
        """What parameters held when they left, of those whose new values are to come."""
        return dict(self._left)

    def differ(self, values: Mapping[str, Tensor], left: Mapping[str, Tensor], ahead: Iterable[str]) -> None:
        """Have these again."""
        self._put(values)
        self._left = {name: value.to(self._parameters[name]) for name, value in left.items()}
        self.ahead = set(ahead)
        self._edited = values.keys() - self._trained - self._kept.keys()

    @torch.no_grad()
    def _put(self, values: Mapping[str, Tensor]) -> None:
        own = self._parameters | self._buffers()
        for name, value in values.items():
            if name in self._parameters and self._is_shared(name):
                self._separate(name)
            own[name].copy_(value)
        self._replica.note()


def _rebase(weights: Tensor, old: Tensor, new: Tensor) -> None:
    """Move the steps that led from `old` to `weights` on top of `new`, in place."""
    if old.sum().isfinite():
        weights.sub_(old).add_(new)
    else:  # for example a mask of -inf, for which the difference is NaN
        weights.copy_(merged(new, weights, old))
