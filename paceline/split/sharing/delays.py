"""Decide whether a backward pass may run after `backward()` has returned, when the script may have changed anything.

A backward pass reads the tensors that its graph has saved, and whatever its Python code can reach. It may wait only if
the script can change none of that. Anything that this module does not recognize makes it run at once.

| The pass reads | It may wait if |
|---|---|
| a weight of the model | always, because a write to a weight first finishes the queue |
| another tensor | only the graph refers to its memory. A small one, such as a slice of a buffer, is copied. |
| a custom autograd function | it is a known library's, or `is_self_contained` and has no mutable object in its `ctx` |
| an activation checkpoint | it runs only layers of known libraries, whose state a `Snapshot` can bring back |
| a hook | never |
"""

import functools
import sys
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from types import FunctionType, MethodType
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.function import BackwardCFunction
from torch.utils.hooks import RemovableHandle

from paceline.model.passes.forward_wrapper import ForwardWrapper
from paceline.model.passes.known_code import is_known_function, is_known_library, is_self_contained
from paceline.model.passes.script_code import enclosed_variables
from paceline.utils.torch_private import (
    SavedTensor,
    base_or_self,
    custom_function_of,
    next_sequence_number,
    raw_saved_names,
    sequence_number_of,
    storage_address,
    storage_use_count,
    tensor_use_count,
)

MAX_COPIED_BYTES = 1 << 20
"""A pass that has saved more of the script's memory runs at once."""

_IMMUTABLE = (type(None), bool, int, float, complex, str, bytes, slice, torch.dtype, torch.device, torch.layout)

_OPAQUE_NODES = frozenset({"CppFunction", "CopySlices"})
"""They do not show what they have saved. The second stands for an in-place operation on a view."""


class _Obstacle(Exception):
    """The backward pass reads something that the script can change."""


def count_hooks() -> int:
    """Return a number that grows whenever a hook is registered. A graph does not list its hooks."""
    return RemovableHandle.next_id


def count_nodes() -> int:
    """Return the number that this thread's next autograd node will get."""
    return int(next_sequence_number())


class BackwardReads:
    """What the backward pass from some graph nodes will read.

    Args:
        roots: The nodes at which it starts.
        weights: The model's parameters.
        private: Tensors that paceline holds, and that the script cannot reach.

    Attributes:
        obstacle: What the script could change under the pass, or "". Only `take_ownership` looks at the tensors.
        recomputed: The modules that its activation checkpoints will call.
    """

    def __init__(self, roots: Iterable[Any], weights: Iterable[Tensor], private: Iterable[Tensor] = ()) -> None:
        self.obstacle = ""
        self.recomputed: set[nn.Module] = set()
        safe = [*weights, *private]
        self._safe_ids = set(map(id, safe))
        self._safe_memory = {_memory_of(each) for each in safe if is_dense(each)}
        self._nodes = list(roots)
        self._visited: dict[int, object] = {}
        self._holders = defaultdict[int, dict[int, Tensor]](dict)
        """By storage and id, the tensors whose memory may or may not be the script's."""
        self._references = Counter[int]()
        """By a tensor's id, the references to it from the graph's Python objects."""
        self._slots = defaultdict[int, list[tuple[Any, str, Any]]](list)
        """By storage, the nodes that have saved it, with the attribute's name and value."""
        self._uncopyable: set[int] = set()
        try:
            if torch.is_anomaly_enabled():
                raise _Obstacle("anomaly detection is on")
            if not hasattr(SavedTensor, "unpack_hook"):
                raise _Obstacle("this version of PyTorch does not show a graph's saved tensors")
            self._walk()
        except _Obstacle as obstacle:
            self.obstacle = str(obstacle)

    # The graph --------------------------------------------------------------------------------------------------------

    def _walk(self) -> None:
        for node in walk_graph(self._nodes):
            kind = type(node)
            if kind.__name__ == "AccumulateGrad":  # The script could read this leaf's gradient.
                self._uncopyable.add(self._add_tensor(node.variable))
            elif kind.__name__ in _OPAQUE_NODES:
                raise _Obstacle(f"{node.name()} hides its saved tensors")
            elif isinstance(node, BackwardCFunction):
                self._add_function(node)
            for name, saved in _saved_tensors(node):
                if memory := self._add_saved(saved):
                    self._slots[memory].append((node, name, saved))

    def _add_function(self, context: Any) -> None:
        function = custom_function_of(context)
        is_known = is_known_function(function)
        if not (is_known or is_self_contained(function.backward)):
            raise _Obstacle(f"{function.__name__}.backward uses variables from outside")
        for value in vars(context).values():
            self._add_object(value, is_known)

    def _add_saved(self, saved: Any) -> int:
        if (unpack := saved.unpack_hook) is not None:
            self._add_checkpoint(unpack)
            return 0
        return 0 if (tensor := saved.data) is None else self._add_tensor(tensor)

    def _add_checkpoint(self, unpack: Any) -> None:
        """Find the function and the arguments of a checkpoint that is not reentrant."""
        if not self._is_new(unpack) or unpack is _unchanged:
            return
        is_checkpoint = getattr(unpack, "__module__", "") == "torch.utils.checkpoint"
        if not is_checkpoint or (frame := enclosed_variables(unpack).get("frame")) is None:
            raise _Obstacle("a hook unpacks its saved tensors")
        variables = enclosed_variables(frame.recompute_fn)
        if "fn" not in variables or type(variables.get("recompute_context")).__name__ != "nullcontext":
            raise _Obstacle("an activation checkpoint has a context of its own")
        self._add_object(variables["fn"], True)
        self._add_object(variables["kwargs"], True)
        if hasattr(frame, "saved_args"):
            self._add_object(frame.saved_args, True)
        else:  # Older versions of PyTorch keep them in a node of their own.
            self._nodes.append(frame.input_saver.grad_fn)

    def _add_object(self, value: Any, is_for_library: bool) -> None:
        """Follow a value that Python code will get. Only a known library is trusted with mutable containers."""
        parts: Iterable[Any] = ()
        if isinstance(value, Tensor):
            self._references[id(value)] += 1
            self._uncopyable.add(self._add_tensor(value))
        elif isinstance(value, _IMMUTABLE) or not self._is_new(value):
            return
        elif isinstance(value, tuple):
            parts = value
        elif not is_for_library:
            raise _Obstacle(f"a custom function keeps a {type(value).__name__}")
        elif isinstance(value, SavedTensor):
            self._uncopyable.add(self._add_saved(value))
        elif isinstance(value, list | dict):
            parts = value.values() if isinstance(value, dict) else value
        elif isinstance(value, nn.Module):
            self.recomputed.add(value)
        elif isinstance(value, ForwardWrapper):
            parts = [value.module]
        elif isinstance(value, functools.partial):
            parts = [value.func, value.args, value.keywords]
        elif isinstance(value, MethodType):
            parts = [value.__self__] if isinstance(value.__self__, nn.Module) else [value.__self__, value.__func__]
        elif not is_known_library(value) or isinstance(value, torch.Generator):
            raise _Obstacle(f"it uses {getattr(value, '__qualname__', type(value).__name__)}")
        elif isinstance(value, FunctionType):
            parts = enclosed_variables(value).values()
        for part in parts:
            self._add_object(part, is_for_library)

    def _is_new(self, value: object) -> bool:
        is_new = id(value) not in self._visited
        self._visited[id(value)] = value
        return is_new

    # Memory -----------------------------------------------------------------------------------------------------------

    def _add_tensor(self, tensor: Tensor) -> int:
        """Return the tensor's storage, or 0 if that is certainly safe."""
        base = base_or_self(tensor)
        if id(base) in self._safe_ids:
            return 0
        if not is_dense(tensor):
            raise _Obstacle(f"it has saved a {type(tensor).__name__} with the layout {tensor.layout}")
        memory = _memory_of(tensor)
        if base.grad_fn is not None:  # The pass has computed it.
            self._safe_memory.add(memory)
        if memory in self._safe_memory:
            return 0
        self._holders[memory].update({id(tensor): tensor, id(base): base})
        return memory

    def take_ownership(self) -> None:
        """Give the graph its own copies of the tensors that it shares with the script, or set `obstacle`."""
        if self.obstacle:
            return
        shared = [each for each in self._holders if each not in self._safe_memory and not self._is_private(each)]
        slots = [slot for memory in shared for slot in self._slots[memory]]
        if not self._uncopyable.isdisjoint(shared) or sum(each.data.nbytes for *_, each in slots) > MAX_COPIED_BYTES:
            self.obstacle = "it has saved a tensor that the script can reach"
            return
        try:
            for node, name, _ in slots:  # Autograd does not check the version of a tensor that has hooks.
                getattr(node, "saved_tensors" if isinstance(node, BackwardCFunction) else name.removeprefix("_raw"))
        except RuntimeError as error:  # The backward pass raises it again.
            self.obstacle = str(error)
            return
        for *_, saved in slots:
            saved.register_hooks(_copied, _unchanged)

    def _is_private(self, memory: int) -> bool:
        """Return whether the graph accounts for all tensors on a storage, and for all references to those."""
        holders = self._holders[memory]
        if any(count_references(holders, key) > self._references[key] for key in holders):
            return False
        storage = next(iter(holders.values())).untyped_storage()
        # The storage's Python object is one more user. Memory that NumPy has lent or borrowed is not resizable.
        return bool(storage.resizable() and storage_use_count(memory) == len(holders) + 1)


def python_parts(roots: list[Any]) -> list[Any]:
    """Return the Python objects that a graph holds: the contexts of custom functions, and what hooks have packed."""
    parts = []
    for node in walk_graph(roots):
        if isinstance(node, BackwardCFunction):
            parts.append(node)
        for _, saved in _saved_tensors(node):
            if getattr(saved, "unpack_hook", None) is not None:
                parts += [saved.unpack_hook, saved.data]
    return parts


def walk_graph(pending: list[Any], ends: Iterable[Any] = ()) -> Iterator[Any]:
    """Yield each node once, but none of the `ends`. The caller may add further roots to `pending` meanwhile."""
    seen = {None, *ends}
    while pending:
        if (node := pending.pop()) not in seen:
            seen.add(node)
            pending += [following for following, _ in node.next_functions]
            yield node


def nodes_of(tensors: Iterable[Tensor]) -> list[Any]:
    """Return the nodes that get these tensors' gradients. Unlike `grad_fn`, that includes a leaf's."""
    return [torch.autograd.graph.get_gradient_edge(each).node for each in tensors]


def saved_slots(roots: list[Any], first_node: int) -> list[Any]:
    """Return autograd's records of saved tensors, in the nodes from a value of `count_nodes` on."""
    nodes = [node for node in walk_graph(roots) if sequence_number_of(node) >= first_node]
    return [saved for node in nodes for _, saved in _saved_tensors(node)]


def _saved_tensors(node: Any) -> Iterator[tuple[str, Any]]:
    kind: Any = type(node)
    for name in raw_saved_names(kind):
        saved = getattr(node, name)
        for each in saved if isinstance(saved, tuple) else (saved,):
            if each is not None:
                yield name, each


def count_references(tensors: dict[int, Tensor], key: int) -> int:
    """Return the number of Python references to one of the tensors, apart from that of the dict.

    >>> tensors = {0: torch.ones(1)}
    >>> view = tensors[0][:]
    >>> count_references(tensors, 0), count_references({0: view}, 0)
    (0, 1)
    """
    return _count_raw(tensors, key) - _unreferenced_count(tensor_use_count(tensors[key]) > 1)


def _count_raw(tensors: dict[int, Tensor], key: int) -> int:
    return sys.getrefcount(tensors[key])


@functools.cache
def _unreferenced_count(is_held_by_torch: bool) -> int:
    """Measure the count of a tensor without further references. It depends on the versions of Python and PyTorch."""
    with torch.inference_mode(False):
        tensors = {0: torch.empty(1, device="cpu")}
        if is_held_by_torch:
            tensors[1] = tensors[0].view(1)
    return _count_raw(tensors, 0)


def is_dense(tensor: Tensor) -> bool:
    """Return whether a tensor is strided, and no subclass that keeps its values elsewhere and runs Python code."""
    has_dispatch = type(tensor).__torch_dispatch__ is not Tensor.__torch_dispatch__
    return tensor.layout is torch.strided and not (has_dispatch or tensor.is_nested)


def _memory_of(tensor: Tensor) -> int:
    return int(storage_address(tensor))


def _copied(tensor: Tensor) -> Tensor:
    return tensor.detach().clone()


def _unchanged(tensor: Tensor) -> Tensor:
    return tensor
