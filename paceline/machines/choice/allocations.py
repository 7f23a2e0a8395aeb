"""Record the tensors that some code allocates and frees, and derive its peak memory for any number of rows.

The allocators' own statistics cannot replace this. A CPU has none, resetting an accelerator's would disturb the script,
and neither tells a weight's temporary copy from an activation that grows with the batch.
"""

import weakref
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, UntypedStorage

from paceline.machines.choice.ways import Size
from paceline.model import trees
from paceline.split.sharing.delays import is_dense
from paceline.utils.torch_private import (
    DispatchKey,
    DispatchKeySet,
    TorchDispatchMode,
    dispatch_key_for_device,
    schema_of,
    tensor_has_storage,
)

ENTERED_LIBRARIES = ("bitsandbytes",)
"""Their operators are Python functions, which dequantize a whole weight inside."""


@dataclass(eq=False)
class _Block:
    """One storage. `source` is the only tensor that it was computed from, if there is just one."""

    nbytes: int
    has_rows: bool
    source: _Block | None = None


class Allocations(TorchDispatchMode):
    """A tensor grows with the rows if it is computed from one of `add_rows`, or if it is made with their number.

    Attributes:
        is_paused: Whether new tensors belong to other code.
    """

    supports_higher_order_operators = True

    def __init__(self, device: torch.device, rows: int = 1) -> None:
        super().__init__()
        self.is_paused = False
        self._device = device
        self._rows = rows
        self._blocks = weakref.WeakKeyDictionary[UntypedStorage, _Block]()
        self._changes: list[tuple[_Block, int]] = []
        self._watchers: list[weakref.ref[UntypedStorage]] = []

    @classmethod
    def ignore_compile_internals(cls) -> bool:
        return True

    def add_rows(self, tree: Any) -> None:
        """Name tensors that grow with the batch. Those from elsewhere do not count towards the peak."""
        for storage in self._storages(tree):
            self._blocks.setdefault(storage, _Block(0, True)).has_rows = True

    def leave_out(self, gradients: Any) -> None:
        """Name the weights' gradients, which are counted elsewhere. What they were cast from does not grow either."""
        for storage in self._storages(gradients):
            if (block := self._blocks.get(storage)) is not None:
                if block.source is not None and block.source.nbytes <= block.nbytes:
                    block.source.has_rows = False
                block.nbytes = 0

    def size(self, tensors: Iterable[Tensor], with_inputs: bool) -> Size:
        """Return the memory of those among these tensors that were allocated here, or are inputs."""
        totals = [0, 0]
        for storage in self._storages(list(tensors)):
            if (block := self._blocks.get(storage)) is not None:
                totals[block.has_rows] += storage.nbytes() if with_inputs else block.nbytes
        return Size(totals[0], totals[1] / self._rows)

    def peak(self, most_rows: int = 1) -> Size:
        """Return the peak so far. It is exact for one row and for `most_rows`, and an upper bound between them."""
        totals = [0, 0]
        least = 0.0
        most = 0.0
        most_rows = max(2, most_rows)
        for block, sign in self._changes:
            totals[block.has_rows] += sign * block.nbytes
            least = max(least, totals[0] + totals[1] / self._rows)
            most = max(most, totals[0] + totals[1] / self._rows * most_rows)
        return Size(least - (slope := (most - least) / (most_rows - 1)), slope)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if self.is_paused:
            return func(*args, **kwargs)
        inputs = self._storages((args, kwargs))
        sources = [self._blocks.get(each) for each in inputs]
        has_rows = any(each is not None and each.has_rows for each in sources)
        if func.namespace in ENTERED_LIBRARIES and inputs and not types and not schema_of(func).is_mutable:
            key = getattr(DispatchKey, dispatch_key_for_device(self._device.type))
            with self:
                result = func.redispatch(DispatchKeySet(key), *args, **kwargs)
        else:
            result = func(*args, **kwargs)
        for storage, tensor in self._storages(result).items():
            if storage in self._blocks:
                self._blocks[storage].has_rows |= has_rows
            elif storage not in inputs:
                is_batch = not inputs and tensor.shape[:1] == (self._rows,)
                self._add(storage, _Block(storage.nbytes(), has_rows or is_batch, *sources * (len(sources) == 1)))
        return result

    def _add(self, storage: UntypedStorage, block: _Block) -> None:
        changes = self._changes
        self._blocks[storage] = block
        changes.append((block, 1))
        self._watchers.append(weakref.ref(storage, lambda _: changes.append((block, -1))))

    def _storages(self, tree: Any) -> dict[UntypedStorage, Tensor]:
        found = (each for each in trees.tensors(tree) if each.device.type == self._device.type and has_storage(each))
        return {each.untyped_storage(): each for each in found}


def has_storage(tensor: Tensor) -> bool:
    """Return whether a tensor has one block of memory, and does not only wrap other tensors."""
    return is_dense(tensor) and tensor_has_storage(tensor)
