"""See or drop the tensors that autograd saves in a trial pass, also if the model uses `torch.func`.

`torch.func.grad` and its relatives raise under saved-tensor hooks. After one has, the trials of this process do without
the hooks, and read the finished graph instead. That is second best, because some nodes hide what they have saved.
"""

import contextlib
import logging
import weakref
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch
from torch import Tensor

from paceline.model import trees
from paceline.model.passes.model_state import is_plain
from paceline.split.sharing.delays import count_nodes, saved_slots

logger = logging.getLogger(__name__)


_are_hooks_refused = False


def are_hooks_refused() -> bool:
    """Return whether the model has raised under the hooks, which activation checkpoints use too."""
    return _are_hooks_refused


def repeat_if_refused[Result](trial: Callable[[], Result]) -> Result:
    """Return the result of a trial, which runs a second time if it is the first to refuse the hooks."""
    were_refused = _are_hooks_refused
    try:
        return trial()
    except Exception:
        if were_refused == _are_hooks_refused:
            raise
        logger.debug("a trial is repeated without saved-tensor hooks", exc_info=True)
    return trial()


@contextlib.contextmanager
def _hooks(pack: Callable[[Tensor], Any], unpack: Callable[[Any], Tensor]) -> Iterator[None]:
    global _are_hooks_refused
    try:
        with contextlib.nullcontext() if _are_hooks_refused else torch.autograd.graph.saved_tensors_hooks(pack, unpack):
            yield
    except RuntimeError as error:
        _are_hooks_refused |= "saved tensor hooks" in str(error)
        raise


def keeping_no_activations() -> contextlib.AbstractContextManager[None]:
    """Build a graph that will not be differentiated, and needs no memory unless the hooks are refused."""
    return _hooks(lambda saved: saved.device, lambda device: torch.empty(0, device=device))


class _Saved:
    def __init__(self, tensor: Tensor) -> None:
        self.tensor = tensor


class SavedTensors:
    """Knows the tensors that autograd has saved during `record`, and has not freed yet."""

    def __init__(self) -> None:
        self._saved = weakref.WeakSet[_Saved]()

    def record[Result](self, compute: Callable[[], Result]) -> Result:
        first_node = count_nodes()
        with _hooks(self._pack, _unpack):
            output = compute()
        if _are_hooks_refused:
            for slot in saved_slots([each.grad_fn for each in trees.differentiable(output)], first_node):
                with contextlib.suppress(RuntimeError):  # It is empty, or has the hooks of a checkpoint.
                    slot.register_hooks(self._pack, _unpack)
        return output

    def _pack(self, tensor: Tensor) -> _Saved:
        packed = _Saved(tensor.detach())
        self._saved.add(packed)
        return packed

    def tensors(self) -> list[Tensor]:
        return [each.tensor for each in self._saved]

    def free(self) -> None:
        """Drop them, even if something like a key-value cache still holds their graph."""
        for each in list(self._saved):
            del each.tensor


def _unpack(packed: _Saved) -> Tensor:
    return packed.tensor


def count_saved_bytes[Result](compute: Callable[[], Result], weights: Iterable[Tensor]) -> tuple[Result, int]:
    """Return a function's result, and the bytes that autograd has saved for it apart from `weights`."""
    saved = SavedTensors()
    output = repeat_if_refused(lambda: saved.record(compute))
    storages = {each.untyped_storage() for each in saved.tensors() if is_plain(each)}
    storages -= {each.untyped_storage() for each in weights}
    return output, sum(each.nbytes() for each in storages)
