"""The tensors in a split model's state dict. They are copies with real memory, and pass writes on to the model."""

import re
from copy import deepcopy
from typing import Any

from torch import Tensor

from paceline.errors import ModelError
from paceline.model.tensor_hashes import digest_of
from paceline.split.shards import ParameterShard, TensorShard
from paceline.split.whole.values import SplitValues, shares_tensors
from paceline.utils.torch_private import (
    DisableTorchFunctionSubclass,
    is_alias_of,
    tree_leaves,
    tree_map_only,
    version_of,
)

IN_PLACE = re.compile(r".*[^_]_|__setitem__|__i(add|sub|mul|truediv|div|pow)__")


class _Copy:
    """A gathered copy of a parameter or buffer, and the digest that this rank's part of it had."""

    def __init__(self, shard: TensorShard, whole: Tensor) -> None:
        self.shard = shard
        self.whole = whole
        self.version = version_of(whole)
        self._digest = self._current_digest()

    def write_back(self) -> None:
        self.version = version_of(self.whole)
        shard = self.shard
        tensor = shard.parameter if isinstance(shard, ParameterShard) else shard.value
        values = SplitValues(shard.name, shard, tensor)
        is_stale = self._digest != self._current_digest()
        values.check_same_operands([self.whole])
        if any(shard.mesh.all_gather(f"writing {shard.name}", is_stale)) if shares_tensors(shard.mesh) else is_stale:
            raise ModelError(
                f"the script writes to {shard.name} in an earlier state dict, which for a split model is a copy of the "
                "weights of that moment",
                "clone the entries to keep them apart from the model, or call model.state_dict() again",
            )
        if not shard.is_replicated:
            shard.mesh.meetings.before_write()
        values.store(self.whole)
        self._digest = self._current_digest()

    def _current_digest(self) -> str:
        return digest_of(self.shard.value) if self.shard.is_held else ""


class StateEntry(Tensor):
    """A `_Copy`, or a view of one. Results that do not share its memory are plain tensors."""

    copy: _Copy

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        copies = dict.fromkeys(each.copy for each in tree_leaves((args, kwargs)) if isinstance(each, cls))
        with DisableTorchFunctionSubclass():
            if func is Tensor.__deepcopy__:
                return deepcopy(Tensor.as_subclass(args[0], Tensor), args[1])
            if func in (Tensor.__reduce_ex__, Tensor.__repr__, Tensor.__format__):
                return func(Tensor.as_subclass(args[0], Tensor), *args[1:], **(kwargs or {}))
            args, kwargs = _on_one_device(func, args, kwargs or {})
            result = func(*args, **kwargs)
            for copy in copies:
                if version_of(copy.whole) != copy.version:
                    copy.shard.maybe_solo("writing to a state dict", copy.write_back)
                if type(result) is Tensor and is_alias_of(result, copy.whole):
                    result = _entry(copy, result)
        return result

    @property
    def data(self) -> Tensor:
        return self.detach()  # PyTorch's `.data` has a version counter of its own.

    @data.setter
    def data(self, value: Tensor) -> None:
        """In one process, this too changes only the entry."""
        self.__class__ = Tensor  # type: ignore[assignment]
        del self.copy
        self.data = value


def _on_one_device(func: Any, args: Any, kwargs: Any) -> tuple[Any, Any]:
    """Let entries, which are on the CPU to save memory, meet tensors on the model's device as in one process."""
    leaves = tree_leaves((args, kwargs))
    device = next((each.device for each in leaves if isinstance(each, Tensor) and not each.is_cpu), None)
    if device is None or device.type == "meta" or func is Tensor.copy_:
        return args, kwargs
    written = kwargs.get("out", args[:1] if IN_PLACE.fullmatch(getattr(func, "__name__", "")) else ())
    moved: tuple[Any, Any]
    if any(isinstance(each, StateEntry) for each in tree_leaves(written)):
        moved = tree_map_only(Tensor, lambda each: each if each.is_cpu else each.cpu(), (args, kwargs))
    else:
        moved = tree_map_only(StateEntry, lambda each: each.to(device), (args, kwargs))
    return moved


def entry_for(shard: TensorShard, whole: Tensor) -> Tensor:
    """Return the state dict's entry for a gathered copy of the shard's tensor."""
    return _entry(_Copy(shard, whole), whole)


def _entry(copy: _Copy, view: Tensor) -> StateEntry:
    entry = Tensor.as_subclass(view, StateEntry)
    entry.copy = copy
    return entry
