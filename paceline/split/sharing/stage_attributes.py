"""Carry the attributes that a pipeline's passes have changed, such as counters and flags, over to the next way."""

import contextlib
from collections.abc import Hashable
from typing import Any, NamedTuple

from torch import Tensor, nn

from paceline.model.layout import ITEMSIZES
from paceline.model.passes.model_state import is_plain
from paceline.model.tensor_bytes import dtype_name
from paceline.model.tensor_hashes import digest_of
from paceline.split.sharing.messages import LinkChannel
from paceline.split.sharing.placement import Placement

MAX_ELEMENTS = 2**22
"""A larger tensor is a cache, which each rank builds for itself."""

MAX_DEPTH = 4
"""Containers are followed only so far, because one may contain itself."""

_TORCH_ATTRIBUTES = frozenset(vars(nn.Module()))


class _Marks(NamedTuple):
    """Tells whether a module's attributes have changed, without keeping their values alive.

    Attributes:
        data: A fingerprint of each attribute that can be sent.
        objects: The ids of the other attributes, and the shapes of the buffers that do not move with the weights.
    """

    data: dict[str, Hashable]
    objects: dict[str, Hashable]


class StageAttributes:
    """In a pipeline, only the rank that runs a module sees what its `forward` assigns.

    All ranks create it before the first pass in a placement, while their attributes are still equal.
    """

    def __init__(self, placement: Placement, channel: LinkChannel) -> None:
        self._placement = placement
        self._channel = channel
        self._stage_ranks = placement.stage_ranks
        self._size = channel.mesh.size
        units = [unit for unit in placement.units.values() if unit.rank not in (None, channel.rank)]
        foreign = {module for unit in units for module in unit.module.modules()}
        modules = [(path, module) for path, module in placement.model.named_modules() if module not in foreign]
        self._before = [(path, module, self._mark(path, module)) for path, module in modules]

    def spread(self) -> None:
        """Give all ranks the attributes that have changed on only some of them. This is collective."""
        channel = self._channel
        model = self._placement.model
        if channel.mesh.size != self._size:
            return
        changed = self._find_changes()
        by_rank = channel.all_gather(changed)
        # The script's own assignments are the same on all ranks, and may share their value with its variables.
        differing = [name for name in changed if any(each.get(name) != changed[name] for each in by_rank)]
        values = channel.all_gather({(path, key): vars(model.get_submodule(path))[key] for path, key in differing})
        for rank in self._stage_ranks:  # A later stage has run more of the code between the blocks.
            for (path, key), value in values[rank].items():
                _assign(vars(model.get_submodule(path)), key, value)

    def _find_changes(self) -> dict[tuple[str, str], Hashable]:
        """Return the new fingerprints, by the names of the module and the attribute."""
        changed: dict[tuple[str, str], Hashable] = {}
        for path, module, before in self._before:
            now = self._mark(path, module)
            if now.objects == before.objects:  # Otherwise, a number may describe an object that cannot be sent.
                changed |= {(path, key): mark for key, mark in now.data.items() if before.data.get(key) != mark}
        return changed

    def _mark(self, path: str, module: nn.Module) -> _Marks:
        marks = _Marks({}, {})
        for key, value in vars(module).items():
            # The next pass replaces a tensor that has a graph.
            if key in _TORCH_ATTRIBUTES or (isinstance(value, Tensor) and value.grad_fn is not None):
                continue
            try:
                marks.data[key] = _fingerprint(value)
            except _NotData:
                marks.objects[key] = id(value)
        for name, buffer in module.named_buffers(path, recurse=False):
            if self._placement.owner(name) is None:
                marks.objects[name] = buffer.shape, buffer.dtype
        return marks


class _NotData(Exception):
    """The value cannot be sent."""


def _fingerprint(value: Any, depth: int = 0) -> Hashable:
    kind = type(value)
    if value is None or kind in (bool, float, str) or (kind is int and value.bit_length() < 64):
        return repr(value)
    if kind in (tuple, list, dict) and depth < MAX_DEPTH:
        return tuple(_fingerprint(item, depth + 1) for item in (value.items() if kind is dict else value))
    is_values = kind is Tensor and is_plain(value) and not (value.requires_grad or value.is_meta)
    if is_values and value.numel() <= MAX_ELEMENTS and dtype_name(value.dtype) in ITEMSIZES:
        return digest_of(value)
    raise _NotData


def _assign(attributes: dict[str, Any], key: str, value: Any) -> None:
    """Keep an equal value, and fill a list or a dict in place, because the script may hold it too."""
    current = attributes.get(key)
    with contextlib.suppress(_NotData):
        if key in attributes and _fingerprint(current) == _fingerprint(value):
            return
    if isinstance(value, list) and type(current) is list:
        current[:] = value
    elif isinstance(value, dict) and type(current) is dict:
        current.clear()
        current.update(value)
    else:
        attributes[key] = value
