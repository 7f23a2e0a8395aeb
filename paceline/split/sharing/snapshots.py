"""Notice what a pass, or the script between two passes, has changed in a model apart from its gradients."""

import contextlib
import enum
import functools
import threading
from collections.abc import Iterable, Iterator
from operator import itemgetter
from typing import Any

import torch
from torch import Tensor, nn

from paceline.model import dirty_tracking, trees
from paceline.model.passes.known_code import is_known_layer, may_read_mode, origin_of, package_of
from paceline.model.passes.model_state import ModelState, is_autograd_function
from paceline.model.passes.script_code import is_script_class
from paceline.model.tensor_hashes import digest_of
from paceline.utils.torch_private import (
    backward_hooks,
    backward_pre_hooks,
    forward_hooks,
    forward_pre_hooks,
    global_backward_hooks,
    global_forward_hooks,
    global_forward_pre_hooks,
    own_buffers,
    own_parameters,
    version_of,
    version_or_zero,
)

MAX_COMPARED_ELEMENTS = 2**22
"""A larger buffer, such as a quantized weight, is watched only by its version counter."""

MAX_SMALL_MODULES = 200
"""Comparing so many modules with a snapshot takes about a millisecond."""

FOLLOWED_PACKAGES = frozenset({"torch", "paceline", "accelerate", "peft", "transformers"})
"""Their hooks keep what they see in the model or in its output."""


class Effects(enum.IntEnum):
    """What a pass has left behind. Each level needs more of the machines that have not computed it."""

    NONE = 0
    BUFFERS = 1
    """It has only changed buffers, whose new values can be sent."""
    OTHER = 2
    """It has changed attributes, variables, weights or its arguments, so they must repeat its forward pass."""
    GRAPH = 3
    """The script can reach its graph other than through the output, so they must compute all of it."""


class _Modes:
    """The training modes that some modules had."""

    def __init__(self, modules: Iterable[nn.Module]) -> None:
        self._attributes = [vars(each) for each in modules if "training" in vars(each)]
        self._earlier = self._read()

    @property
    def are_same(self) -> bool:
        return self._read() == self._earlier

    @contextlib.contextmanager
    def restored(self) -> Iterator[None]:
        current = self._read()
        self._write(self._earlier)
        try:
            yield
        finally:
            self._write(current)

    def _read(self) -> list[bool]:
        return list(map(itemgetter("training"), self._attributes))

    def _write(self, modes: list[bool]) -> None:
        for attributes, mode in zip(self._attributes, modes, strict=True):
            attributes["training"] = mode


class Snapshot:
    """The state of a module, and of the variables that its `forward` and its hooks refer to."""

    def __init__(self, module: nn.Module) -> None:
        self._state = ModelState(module, ()).copy_values(max_elements=MAX_COMPARED_ELEMENTS)
        self._module = module
        self._all_modes = _Modes(self._state.modules)
        self._used_modes = _Modes([module, *filter(may_read_mode, self._state.modules)])
        self._buffers = {name: (each, version_or_zero(each)) for name, each in module.named_buffers()}
        self._parameters = [
            dict.values(own_parameters(each)) for each in self._state.modules if isinstance(own_parameters(each), dict)
        ]

    @property
    def is_large(self) -> bool:
        """Whether `is_current` takes so long that `seems_current` is worth its later `have_layers_changed`."""
        return len(self._state.modules) > MAX_SMALL_MODULES

    @property
    def is_current(self) -> bool:
        """Whether nothing has changed. It waits at most once for each device."""
        return self._has_same_buffers() and not self._state.changed_values()

    @property
    def seems_current(self) -> bool:
        """Like `is_current`, but of the libraries' layers it looks only at the buffers and the modes that matter."""
        return self._used_modes.are_same and self.has_same_own_state

    @property
    def has_same_own_state(self) -> bool:
        """Like `seems_current`, without the training modes."""
        return self._has_same_buffers() and not self._state.changed_values(is_quick=True)

    def have_layers_changed(self) -> bool:
        """Return whether something has changed that `seems_current` does not look at."""
        with contextlib.nullcontext() if self._used_modes.are_same else self._all_modes.restored():
            return self._state.have_layers_changed()

    def _has_same_buffers(self) -> bool:
        has_versions = all(version_or_zero(each) == version for each, version in self._buffers.values())
        return has_versions and not self._state.is_written()

    @functools.cached_property
    def _has_unfollowed_hooks(self) -> bool:
        """Whether a hook may keep a tensor where `ModelState` does not look, or acts in the backward pass."""
        modules = self._state.modules
        packages = FOLLOWED_PACKAGES | {package_of(type(each)) for each in modules}
        forward = [
            hook for each in modules[1:] for hook in (*forward_pre_hooks(each).values(), *forward_hooks(each).values())
        ]
        backward = any(backward_hooks(each) or backward_pre_hooks(each) for each in modules[1:])
        return backward or any(
            package_of(hook) not in packages and not is_script_class(origin_of(hook)) for hook in forward
        )

    @functools.cached_property
    def shows_all_inputs(self) -> bool:
        """Whether this snapshot and `other_stamps` show any change in what the script's `forward` can read.

        That excludes a large tensor or NumPy array, a context variable or another library's object.
        """
        if self._large_tensors:  # A write through `.data` or NumPy raises no version counter.
            return False
        return all(isinstance(each, Tensor | threading.local) or self._state.covers(each) for each in self._named)

    def other_stamps(self) -> list[object]:
        """Return a value that changes with the inputs that a pass may change without its having an effect.

        Those are the attributes of autograd functions and of threads.
        """
        owners = [each for each in self._named if isinstance(each, threading.local) or is_autograd_function(each)]
        values = [value for owner in owners for value in vars(owner).values()]
        return list(map(_stamp_of, values))

    @functools.cached_property
    def _named(self) -> list[Any]:
        return list({id(each): each for each in self._state.named_by_script()}.values())

    @functools.cached_property
    def _large_tensors(self) -> list[Tensor]:
        weights = {id(each) for values in self._parameters for each in values}
        tensors = [each for each in (*self._state.tensors(), *self._named) if isinstance(each, Tensor)]
        return [each for each in tensors if id(each) not in weights and not self._state.covers(each)]

    def weight_stamps(self) -> list[Any]:
        """Return a value that changes with every write to a parameter, and with every new attribute of one."""
        weights = [each for values in self._parameters for each in values if each is not None]
        aliases = list(map(dirty_tracking.aliases.get, map(id, weights)))
        attributes = sum(map(len, map(vars, weights)))
        if not (dirty_tracking.is_access_reported and any(aliases)):  # A write through `.data` raises no counter.
            return [attributes, *(digest_of(each.detach()) for each in weights if each.layout is torch.strided)]
        return [
            attributes,
            *map(version_or_zero, weights),
            *((version_of(each.values), each.writes) for each in aliases if each is not None),
        ]

    def effects(self, is_quick: bool = False) -> tuple[Effects, dict[str, Tensor]]:
        """Return what has changed since the snapshot, and the buffers among that. `is_quick` trusts `seems_current`."""
        if self._has_unfollowed_hooks or _has_global_hooks() or _has_foreign_hook(global_backward_hooks):
            return Effects.GRAPH, {}
        if self.seems_current if is_quick else self.is_current:
            return Effects.NONE, {}
        changed = [*self._state.changed_values(), *self._state.written()]
        changed += [each for each, version in self._buffers.values() if version_or_zero(each) != version]
        if holds_graph(changed):
            return Effects.GRAPH, {}
        ids = set(map(id, changed))
        buffers = {name: each for name, each in self._module.named_buffers() if id(each) in ids}
        is_sendable = all(
            type(each) is Tensor and each.layout is torch.strided and name in self._buffers
            for name, each in buffers.items()
        )
        return (Effects.BUFFERS, buffers) if is_sendable and len(buffers) == len(ids) else (Effects.OTHER, {})

    def covers(self, modules: Iterable[nn.Module]) -> bool:
        """Return whether `replayed` brings back all that a call of these modules reads, apart from their weights."""
        return not _has_global_hooks() and self._covered.issuperset(modules)

    @functools.cached_property
    def _covered(self) -> set[nn.Module]:
        def is_covered(module: nn.Module) -> bool:
            # Large integers are quantized weights, which no script writes.
            floats = [each for each in own_buffers(module).values() if each is not None and each.is_floating_point()]
            return is_known_layer(module) and all(each.numel() <= MAX_COMPARED_ELEMENTS for each in floats)

        others = {each for each in self._state.modules if not is_covered(each)}
        return {each for each in self._state.modules if not others or others.isdisjoint(each.modules())}

    @contextlib.contextmanager
    def replayed(self, undoes_changes: bool = False) -> Iterator[None]:
        """Compute a forward pass again, with the attributes and buffers that the model had.

        Args:
            undoes_changes: Undo the block's changes even if the model is still in that state.
        """
        with contextlib.nullcontext() if self.is_current and not undoes_changes else self._state.replayed():
            yield


class Snapshots(dict[nn.Module, Snapshot]):
    def current(self, module: nn.Module) -> Snapshot:
        """Return a snapshot of the module as it is now. It stays the same object until something changes."""
        if module not in self or not self[module].is_current:
            self[module] = Snapshot(module)
        return self[module]


def load_buffers(module: nn.Module, buffers: dict[str, Tensor]) -> None:
    """Take over the buffers that another machine's pass has changed."""
    for name, values in buffers.items():
        buffer = module.get_buffer(name)
        if (values.shape, values.dtype) == (buffer.shape, buffer.dtype):
            buffer.data.copy_(values)
        else:  # The observers of quantization resize theirs.
            buffer.data = values.to(buffer.device)


def holds_graph(values: Any) -> bool:
    """Return whether a tensor with a graph is among these values, or in their containers and attributes."""
    return any(
        isinstance(each, Tensor) and each.grad_fn is not None for each in trees.walk(values, enters_objects=True)
    )


def _stamp_of(value: object) -> object:
    if isinstance(value, Tensor):
        return id(value), version_or_zero(value)
    return value if isinstance(value, int | float | str) else id(value)


def _has_global_hooks() -> bool:
    """Return whether other code than paceline's watches the forward pass of every module."""
    return _has_foreign_hook(global_forward_pre_hooks) or _has_foreign_hook(global_forward_hooks)


def _has_foreign_hook(table: dict[int, Any]) -> bool:
    return any(package_of(hook) != "paceline" for hook in table.values())
