"""Predict this machine's next call of the model from another machine's call, for `early_forward.py`.

If that call has the tensors of the current batch, this machine's will have those of a later batch in the same places.
"""

import copy
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor

from paceline.machines.turns.rotation import Rotation, size_of
from paceline.model import trees
from paceline.model.passes.model_state import is_plain

Preview = Callable[[int], Any]
"""Returns the batch that comes so many after the current one, or None if that is not known."""

MAX_CREDIT = 4
"""A right guess earns one credit, and a wrong one costs one. A machine without credit stops guessing."""


class Guess(NamedTuple):
    """The `arguments` of this machine's next pass, which comes `distance` passes after the current one."""

    arguments: Any
    distance: int


class Guesser:
    """Predicts this machine's next call of the model. Call `on_pass` for every pass, and `end_step` after the last."""

    def __init__(self, rotation: Rotation) -> None:
        self._rotation = rotation
        self._round: set[int] = set()
        """The owners of the current round's passes so far."""
        self._credit = MAX_CREDIT

    def on_pass(self, owner: int) -> None:
        if owner in self._round:
            self._round.clear()
        self._round.add(owner)

    def end_step(self) -> None:
        self._round.clear()

    def on_outcome(self, was_right: bool) -> None:
        self._credit = min(self._credit + 1, MAX_CREDIT) if was_right else self._credit - 1

    def guess(self, arguments: Any, preview: Preview, rank: int, passes_left: int) -> Guess | None:
        """Return the next call of `rank` within this step, given the `arguments` of another machine's call.

        Later in a round, the other machines are past their forward passes. They would then wait for this one.
        """
        if len(self._round) > 1 or self._credit <= 0 or not self._rotation.has_more(rank, passes_left):
            return None
        places = _find_places(trees.tensors(arguments), trees.tensors(preview(0)))
        if places is None:
            return None
        rotation = copy.deepcopy(self._rotation)
        for distance in range(1, passes_left + 1):
            coming = _with_batch(arguments, places, trees.tensors(preview(distance)))
            if coming is None:
                break
            if rotation.take(size_of(coming)) == rank:
                return Guess(coming, distance)
        return None


def with_later_batch(arguments: Any, preview: Preview, distance: int) -> Any:
    """Return a call's arguments for the batch that comes `distance` after the current one, or None if not known."""
    places = _find_places(trees.tensors(arguments), trees.tensors(preview(0)))
    return None if places is None else _with_batch(arguments, places, trees.tensors(preview(distance)))


def _find_places(given: list[Tensor], batch: list[Tensor]) -> list[int | None] | None:
    """Return each given tensor's index in the batch. A scalar, such as a step's number of tokens, may have none."""
    places = []
    for tensor in given:
        same = (index for index, each in enumerate(batch) if each is tensor)
        moved = (index for index, each in enumerate(batch) if _is_converted(each, tensor))
        place = next(same, next(moved, None))
        if place is None and tensor.ndim:  # The script computes this input, as when it adds noise.
            return None
        places.append(place)
    return places


def _is_converted(original: Tensor, tensor: Tensor) -> bool:
    """Return whether `tensor` is `original` on another device, or in another dtype."""
    if original.shape != tensor.shape or (original.device, original.dtype) == (tensor.device, tensor.dtype):
        return False
    return _is_equal(original.to(tensor.dtype), tensor)


def _with_batch(arguments: Any, places: list[int | None], batch: list[Tensor]) -> Any:
    """Return a copy of the arguments with another batch's tensors, or None if it lacks some."""
    if len(batch) <= max((place for place in places if place is not None), default=len(batch)):
        return None
    remaining = iter(places)

    def replace(tensor: Tensor) -> Tensor:
        place = next(remaining)
        return (tensor if place is None else batch[place]).to(tensor.device, tensor.dtype, copy=True)

    return trees.map_tensors(replace, arguments)


def are_equal(guessed: Any, real: Any) -> bool:
    """Return whether two calls' arguments have the same values. The caller has compared their `signature`."""
    ours = trees.leaves(guessed)
    theirs = trees.leaves(real)
    return len(ours) == len(theirs) and all(map(_is_equal, ours, theirs))


def _is_equal(one: Any, other: Any) -> bool:
    if not isinstance(one, Tensor):
        # Any other object may have changed inside.
        is_constant = one is None or isinstance(one, bool | int | float | str)
        return is_constant and type(one) is type(other) and bool(one == other)
    if not (is_plain(one) and is_plain(other)) or (one.shape, one.dtype) != (other.shape, other.dtype):
        return False
    return torch.equal(one.to(other.device), other)
