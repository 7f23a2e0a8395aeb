"""Record batches without pickling, concatenate those of two workers, and replay them as a loader."""

import copy
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor

from paceline.model.serialization.state_dicts import is_storable
from paceline.train import rng_state
from paceline.train.data.epoch_order import digest

MAX_DEPTH = 8


class NotComparable(Exception):
    """Says why one process cannot repeat the workers' steps."""


def to_plain(batch: Any, depth: int = 0) -> Any:
    """Copy a batch into lists, dicts and tensors. Raises NotComparable for other content."""
    if batch is None or type(batch) in (bool, int, float, str, bytes):
        return batch
    if isinstance(batch, Tensor | np.ndarray | np.generic):
        if is_storable(batch):
            return batch.detach().clone() if isinstance(batch, Tensor) else batch.copy()
    elif isinstance(batch, list | tuple):
        return [to_plain(item, depth + 1) for item in batch]
    elif depth < MAX_DEPTH and (isinstance(batch, Mapping) or hasattr(batch, "__dict__")):
        members = batch if isinstance(batch, Mapping) else vars(batch)
        return {key: to_plain(item, depth + 1) for key, item in members.items()}
    raise NotComparable(f"a batch contains a {type(batch).__name__}, which cannot be recorded")


def from_plain(plain: Any, like: Any) -> Any:
    """Give a recorded batch the container types and devices of the real batch `like`."""
    if isinstance(plain, Tensor) and isinstance(like, Tensor):
        return plain.to(like.device)
    if isinstance(plain, list) and isinstance(like, list | tuple) and like:
        items = [from_plain(item, like[min(index, len(like) - 1)]) for index, item in enumerate(plain)]
        return getattr(like, "_make", type(like))(items)
    if isinstance(plain, dict) and like is not None:
        batch = copy.copy(like)
        members: Any = batch if isinstance(batch, Mapping) else vars(batch)
        members.update({key: from_plain(item, members.get(key)) for key, item in plain.items()})
        return batch
    return plain


def concatenate(first: Any, second: Any, batch_size: int) -> Any:
    """Join two recorded batches. Raises NotComparable unless their first dimension clearly counts examples."""
    lengths = set()
    may_be_time_major = []

    def join(one: Any, other: Any) -> Any:
        if isinstance(one, Tensor | np.ndarray) and one.ndim and one.shape[1:] == other.shape[1:]:
            lengths.add(len(one))
            may_be_time_major.append(one.ndim > 1 and not torch.as_tensor(one).is_floating_point())
            return torch.cat([one, other]) if isinstance(one, Tensor) else np.concatenate([one, other])
        if isinstance(one, dict) and one.keys() == other.keys():
            return {key: join(one[key], other[key]) for key in one}
        if isinstance(one, list) and all(isinstance(item, str) for item in one):
            return one + other
        if isinstance(one, list) and len(one) == len(other):
            return list(map(join, one, other))
        if one is None and other is None:
            return None
        raise NotComparable("the workers' batches are not tensors of matching shapes, so they cannot be concatenated")

    joined = join(first, second)
    if len(lengths) != 1 or (max(lengths) > batch_size if batch_size else all(may_be_time_major)):
        raise NotComparable("the first dimension of a batch may not count its examples")
    return joined


class ReplayedLoader:
    """Yields recorded batches with their random states, pass by pass. Other attributes are those of `loader`.

    `end` is called if the script asks for a pass beyond the recorded ones.
    """

    def __init__(
        self, loader: Any, batches: list[dict[str, Any]], length: int | None, end: Callable[[], object]
    ) -> None:
        self._end = end
        self._loader = loader
        self._batches = deque(batches)
        self._length = length
        self._like = next(iter(loader), None)
        self._single = self._training_pass()
        self._random = ""
        self._drew_random = self._is_evaluating = False

    def drew_random(self) -> bool:
        """Return whether the script has used a global random generator while it held a batch."""
        self._drew_random |= self._random not in ("", digest(rng_state.states()))
        return self._drew_random

    def __iter__(self) -> Iterator[Any]:
        self._is_evaluating = not torch.is_grad_enabled()
        return iter(self._loader) if self._is_evaluating else self._training_pass()

    def __next__(self) -> Any:
        return next(self._single)

    def __bool__(self) -> bool:
        return True

    def __len__(self) -> int:
        is_whole = self._is_evaluating or not torch.is_grad_enabled()
        return len(self._loader) if is_whole or self._length is None else self._length

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def _training_pass(self) -> Iterator[Any]:
        if not self._batches:
            self._end()
        number = self._batches[0]["pass"]
        while self._batches and self._batches[0]["pass"] == number:
            batch = self._batches.popleft()
            rng_state.restore(batch["random"])
            self._random = digest(rng_state.states())
            yield from_plain(batch["data"], self._like)
            self.drew_random()
