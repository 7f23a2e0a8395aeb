"""Follow a module's forward passes, to see whether a buffer is a running mean over the batch.

The workers' average of such a buffer is one process's value, which does not hold for a sum, a count or a maximum. An
operation that is not known to keep a mean counts against it.
"""

import enum
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils.weak import WeakIdKeyDictionary

from paceline.model import trees
from paceline.train.patches import forward_hooks
from paceline.utils.torch_private import is_compiled_in_place

ADDITIONS = {"add", "sub", "radd", "rsub", "iadd", "isub", "copy", "neg", "mean"}
COPIES = {"detach", "clone", "to", "float", "double", "type_as", "contiguous", "get", "set", "squeeze", "unsqueeze"}
RESHAPES = {"view", "view_as", "reshape", "flatten"}
PRODUCTS = {"mul", "rmul", "imul"}
DIVISIONS = {"div", "truediv", "itruediv", "idiv"}
REDUCTIONS = {"sum", "nansum", "prod", "max", "min", "amax", "amin", "var", "std", "norm", "median", "logsumexp"}
MIXING = {"bincount", "histc", "unique", "count_nonzero", "quantile", "cov", "batch_norm", "index_add", "scatter_add"}


class Kind(enum.Enum):
    """What a tensor depends on. One without a kind is the same on all workers."""

    ROWS = "each row follows from one example"
    MEAN = "it is linear in means over the batch"
    OTHER = "it depends on the batch in another way"


def can_trace(model: nn.Module, owner: nn.Module) -> bool:
    """Return whether hooks can follow the forward pass of a module of the model without disturbing it."""
    is_compiled = any(
        type(each).__name__ == "OptimizedModule" or is_compiled_in_place(each) for each in model.modules()
    )
    return not is_compiled and type(owner).forward is not nn.Module.forward


class MeanTrace(TorchFunctionMode):
    """Follows the training calls of `owner` until `close`. `is_mean` tells whether all of them kept `buffer` a mean."""

    def __init__(self, owner: nn.Module, buffer: str) -> None:
        super().__init__()
        self._buffer = buffer
        self._kinds = WeakIdKeyDictionary()
        """The kind of each storage."""
        self._rows = self._depth = 0
        self._verdicts: set[bool] = set()
        self._hooks = forward_hooks.surround([owner], self._before, self._after, always_call=True)

    @property
    def is_mean(self) -> bool:
        return self._verdicts == {True}

    def close(self) -> None:
        self._hooks.close()

    def _before(self, module: nn.Module, args: Any, kwargs: Any) -> None:
        if torch.compiler.is_compiling() or not module.training:
            return
        self._depth += 1
        if self._depth == 1:
            inputs = [each for each in trees.dense_tensors((args, kwargs)) if each.ndim]
            self._rows = len(inputs[0]) if inputs else 0
            self._kinds = WeakIdKeyDictionary()
            for each in inputs:
                self._set(each, Kind.ROWS if len(each) == self._rows else Kind.OTHER)
            self.__enter__()

    def _after(self, module: nn.Module, *_: Any) -> None:
        if torch.compiler.is_compiling() or not self._depth:
            return
        self._depth -= 1
        if not self._depth:
            self.__exit__(None, None, None)
            self._verdicts.add(self._kind(getattr(module, self._buffer)) is Kind.MEAN)

    def __torch_function__(self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        kinds = [self._kind(each) for each in trees.dense_tensors((args, kwargs))]
        result = func(*args, **kwargs)
        name = getattr(func, "__name__", "").strip("_")
        outputs = trees.dense_tensors(args[0] if name in ("set", "setitem") else result)
        if any(kinds):
            if Kind.MEAN in kinds and Kind.ROWS in kinds and outputs:  # The examples see this worker's own mean.
                self._verdicts.add(False)
            for each in outputs:
                self._set(each, self._result_kind(name, kinds, each, args, kwargs))
        return result

    def _result_kind(self, name: str, kinds: list[Kind | None], result: Tensor, args: Any, kwargs: Any) -> Kind:
        if (found := set(kinds) - {None}) == {Kind.MEAN}:
            is_linear = name in ADDITIONS | COPIES | RESHAPES or (name in PRODUCTS and kinds.count(Kind.MEAN) == 1)
            is_linear |= name in DIVISIONS and not any(kinds[1:])
            is_linear |= name == "lerp" and not any(kinds[2:])
            return Kind.MEAN if is_linear else Kind.OTHER
        if found != {Kind.ROWS} or name in MIXING:
            return Kind.OTHER
        if name == "mean" or name in REDUCTIONS:
            dims = kwargs.get("dim", kwargs.get("axis", args[1] if args[1:] and name != "norm" else None))
            dims = dims if isinstance(dims, list | tuple) else [dims]
            if any(type(dim) is not int or dim % max(1, args[0].ndim) == 0 for dim in dims):
                return Kind.MEAN if name == "mean" else Kind.OTHER
        if name in ("matmul", "mm") and result.ndim <= 2 and kinds[1:] == [Kind.ROWS]:
            return Kind.OTHER
        has_rows = result.ndim and self._rows and len(result) % self._rows == 0
        return Kind.ROWS if has_rows else Kind.OTHER

    def _kind(self, tensor: Tensor) -> Kind | None:
        return self._kinds.get(_storage(tensor))

    def _set(self, tensor: Tensor, kind: Kind) -> None:
        self._kinds[_storage(tensor)] = kind


def _storage(tensor: Tensor) -> object:
    """Views share their kind, so that a write through `.data` reaches the buffer."""
    try:
        return tensor.untyped_storage()
    except RuntimeError, NotImplementedError:  # as inside torch.vmap
        return tensor
