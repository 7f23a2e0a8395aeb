"""The base of the tensor subclasses that a script gets in place of a split model's outputs and weights."""

import contextlib
from abc import abstractmethod
from contextlib import AbstractContextManager
from typing import Any

from torch import Tensor


class StandIn:
    """A tensor without memory of its own, which only PyTorch's own operators can use."""

    __slots__ = ()

    @abstractmethod
    def with_memory(self) -> AbstractContextManager[Tensor]:
        """Yield an ordinary tensor for a custom kernel. This one gets its gradient, and the writes in the block."""


def with_memory(value: Any) -> AbstractContextManager[Any]:
    """Yield an ordinary tensor for a stand-in, and any other value as it is."""
    return value.with_memory() if isinstance(value, StandIn) else contextlib.nullcontext(value)
