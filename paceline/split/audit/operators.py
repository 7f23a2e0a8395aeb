"""Watch the operators of an audit's forward and backward passes."""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from paceline.model import trees
from paceline.model.passes import kernels
from paceline.model.passes.model_state import is_plain
from paceline.split.sharing.constant_draws import ConstantDraws

PRODUCTS = ("mm", "mv", "convolution", "linear", "attention", "rnn", "index_add", "embedding_dense")
"""Parts of the names of the operators whose order of additions may depend on the batch's size, or on chance."""

HALF_ERROR = 0.5
FULL_ERROR = 16.0
"""The largest imitated error of a product, in units of the last place. Half precision adds up in float32."""

CHECKED_BYTES = 4 << 20
"""The free memory is looked up whenever the operators have allocated so much."""


class Operators(ConstantDraws):
    """Replaces random draws by constants, notes the precision, and ends the pass before the memory runs out.

    Args:
        has_room: Returns whether the pass may go on. A CPU's process would be killed without an error.
        rounds_otherwise: Whether to change the last bits of all products at random, as other kernels would.

    Attributes:
        epsilon: That of the coarsest floating-point type among the results.
    """

    def __init__(self, has_room: Callable[[], bool], rounds_otherwise: bool) -> None:
        super().__init__()
        self.epsilon = 0.0
        self._has_room = has_room
        self._generator = torch.Generator().manual_seed(0) if rounds_otherwise else None
        self._allocated_bytes = 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if kernels.is_higher_order(func):
            return func(*args, **(kwargs or {}))
        result, _ = self.call(func, args, kwargs or {})
        if func.is_view:
            return result
        for tensor in filter(is_plain, trees.tensors(result)):
            self._count(tensor.nbytes)
            if not tensor.is_floating_point() or tensor.itemsize < 2:
                continue
            if tensor.ndim:  # A Python number may become a float32 scalar, also in a float64 model.
                self.epsilon = max(self.epsilon, torch.finfo(tensor.dtype).eps)
            if self._generator is not None and any(part in func.overloadpacket.__name__ for part in PRODUCTS):
                self._round_otherwise(tensor)
        return result

    def _count(self, nbytes: int) -> None:
        self._allocated_bytes += nbytes
        if self._allocated_bytes >= CHECKED_BYTES:
            self._allocated_bytes = 0
            if not self._has_room():
                raise MemoryError("an audit leaves too little room")

    def _round_otherwise(self, product: Tensor) -> None:
        precise = torch.promote_types(product.dtype, torch.float32)
        largest = torch.finfo(product.dtype).eps * (HALF_ERROR if product.itemsize == 2 else FULL_ERROR)
        errors = torch.empty(product.shape, dtype=precise, device="cpu")
        errors.uniform_(1 - largest, 1 + largest, generator=self._generator)
        product.copy_(errors.to(product.device).mul_(product))
