"""Follow the rows of a batch through a trial pass, and notice where the script's own modules combine them.

Comparing values misses a coupling that the trial's batch does not exercise, such as a divisor of at least 1, or a term
whose weight is still 0. Its operations are there all the same: they make a tensor whose size does not follow the number
of rows. Libraries' modules do that for harmless reasons, such as routing tokens to experts, so they are only audited.
"""

import contextlib
import enum
import math
import time
import weakref
from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode
from torch.utils.weak import WeakIdKeyDictionary

from paceline.model import trees
from paceline.model.passes import kernels
from paceline.model.passes.blocks import all_modules
from paceline.model.passes.model_state import is_plain
from paceline.model.passes.script_code import is_script_class
from paceline.model.passes.trials import written_tensors
from paceline.utils.torch_private import (
    always_called_forward_hooks,
    base_or_self,
    forward_hooks,
    forward_pre_hooks,
    tensor_has_storage,
)

EXTREMES = frozenset({"max", "min", "amax", "amin", "any", "all", "_is_all_true", "_is_any_true"})
SUMS = frozenset({"sum", "nansum", "count_nonzero", "dot"})
LINEAR = frozenset({"add", "sub", "neg", "clone", "_to_copy", "sum", "mean", "stack"})
ALONG_DIMS = frozenset({"roll", "flip", "cumsum", "cumprod", "cummax", "cummin", "_softmax", "_log_softmax", "gather"})
"""They keep the size, and mix the elements along a dimension."""
SELECTIONS = frozenset({"nonzero", "masked_select", "_pack_padded_sequence"})
INDEXING = ("index", "_index", "_unsafe_index", "gather", "scatter", "take")
"""The beginnings of the operations whose later integer arguments address elements of the first."""
ARRAY_READS = frozenset({"tolist", "numpy", "__array__"})
SIZE_READS = frozenset({"__len__", "numel", "nelement", "size", "shape"})


class Level(enum.IntEnum):
    """How a tensor depends on the batch."""

    NONE = 0
    ROWS = 1
    """Each element belongs to one row."""
    SELECTED = 2
    """Likewise, and the values have decided its size."""
    EXTREME = 3
    """It follows from one maximum or minimum. If all parts of a batch agree on it, so does the whole."""
    TOTAL = 4
    """It is linear in sums over the rows."""
    RATIO = 5
    """It involves a mean, or a quotient of such sums."""
    MIXED = 6


class _Shapes(NamedTuple):
    inputs: list[tuple[int, ...]]
    outputs: list[tuple[int, ...]]
    varying: Sequence[list[int]] = ()
    """For each input that is a constant, the dimensions that may be the rows, and along which its values differ."""


class RowTracker(kernels.OperatorMode):
    """Watches one pass. Use it through `watching`.

    Args:
        reference: The tracker of a pass over more rows. Without one, this one only records sizes.
        blocks: The modules for `mixed_block`.

    Attributes:
        culprit: The first operation by which the script's modules have mixed rows.
        has_read: Whether they have turned values of the batch into Python numbers.
        has_counted: Whether they have read the size of a selection.
        has_outside_graph: Whether the pass has used a tensor with a graph that is none of its arguments.
        mixed_block: Is set, to the end of a sentence, if rows were combined before one of the `blocks` has ended.
        own_bytes: The largest tensor with rows that the called module's own code has used.
        own_s: The part of `total_s` that this code has taken.
        children: The modules that it has called itself.
    """

    def __init__(self, rows: int, reference: RowTracker | None = None, blocks: Collection[nn.Module] = ()) -> None:
        super().__init__()
        self.culprit, self.has_read, self.has_counted = "", False, False
        self.has_outside_graph = False
        self.mixed_block, self._blocks = "", set(blocks)
        self.own_bytes, self.own_s, self.total_s = 0, 0.0, 0.0
        self.children: list[nn.Module] = []
        self._rows, self._reference = rows, reference
        self._larger_rows: int = reference._rows if reference else rows  # noqa: SLF001
        self._shapes: dict[Hashable, _Shapes] = {}
        self._counts = Counter[Hashable]()
        self._levels = WeakIdKeyDictionary()
        """By storage, the level of all of it under the key None, and those of its views."""
        self._numbered = WeakIdKeyDictionary()
        """The storages of integers that depend on a row's position in the batch. They are harmless as indices."""
        self._casts = WeakIdKeyDictionary()
        """The storages of this pass's casts. Autocast gives those of weights a graph, even without gradients."""
        self._stack: list[nn.Module | None] = []
        self._function: object = None
        self._unfilled = WeakIdKeyDictionary()
        """The storages that the pass has allocated, and that no kernel has received."""
        self._kernel_results: list[weakref.ref[torch.UntypedStorage]] = []
        self._kernel_level = Level.NONE
        """The highest among the tensors whose addresses were taken since the last computing operator."""

    @contextlib.contextmanager
    def watching(self, model: nn.Module, is_called: bool, inputs: Iterable[Any]) -> Iterator[None]:
        """Surround a pass whose `inputs` have rows. It runs the `forward` of `model` if that `is_called`."""
        for each in inputs:
            self._label(each, Level.ROWS, is_view=False)
        self._stack = [model if is_called else None]
        with self._following_calls(model), self, _Functions(self._on_function):
            began_s = time.perf_counter()
            yield
            self.total_s = time.perf_counter() - began_s
        self.own_s += self.total_s

    @contextlib.contextmanager
    def _following_calls(self, model: nn.Module) -> Iterator[None]:
        """Hook all modules. For thousands of them, PyTorch's removable handles would take longer than a pass."""
        modules = [each for each in all_modules(model) if not isinstance(each, torch.jit.ScriptModule)]
        key = -id(self)  # PyTorch numbers its hooks from zero.
        for module in modules:
            forward_pre_hooks(module)[key] = self._enter
            forward_hooks(module)[key] = self._leave
            always_called_forward_hooks(module)[key] = True
        try:
            yield
        finally:
            for module in modules:
                forward_pre_hooks(module).pop(key, None)
                forward_hooks(module).pop(key, None)
                always_called_forward_hooks(module).pop(key, None)

    def level(self, tensor: Any) -> Level:
        has_storage = is_plain(tensor) and tensor_has_storage(tensor)  # The wrappers of torch.func have none.
        levels = self._levels.get(tensor.untyped_storage()) if has_storage else None
        return Level.NONE if levels is None else Level(max(levels.get(None, 0), levels.get(_view(tensor), 0)))

    def _label(self, tensor: Any, level: Level, is_view: bool) -> None:
        if level and is_plain(tensor):
            levels, key = self._levels.setdefault(tensor.untyped_storage(), {}), _view(tensor) if is_view else None
            levels[key] = max(level, levels.get(key, 0))

    def _enter(self, module: nn.Module, _: Any) -> None:
        if len(self._stack) == 1:
            self.children.append(module)
            self.own_s += time.perf_counter()
        self._stack.append(module)

    def _leave(self, module: nn.Module, _: Any, output: Any) -> None:
        if self._reference is not None and module in self._blocks:
            if self.has_read:
                self.mixed_block = ", or turns its values into Python numbers"
            elif Level.MIXED in map(self.level, trees.tensors(output)):
                self.mixed_block = f" in {self.culprit}()"
        if len(self._stack) > 1 and self._stack[-1] is module:
            self._stack.pop()
            self.own_s -= time.perf_counter() * (len(self._stack) == 1)

    @property
    def _is_script(self) -> bool:
        return self._stack[-1] is not None and is_script_class(type(self._stack[-1]))

    def _on_function(self, func: Any, args: Sequence[Any]) -> None:
        self._function = func
        if args and self._is_script and (level := self.level(args[0])):
            name = getattr(getattr(func, "__self__", func), "__name__", "")
            self.has_read |= name in ARRAY_READS
            self.has_counted |= level == Level.SELECTED and name in SIZE_READS

    def on_address(self, tensor: Tensor) -> None:
        """Give a kernel's results the level of its inputs. Only the values show whether it mixes rows itself."""
        self._kernel_level = max(self._kernel_level, self.level(tensor))
        if is_plain(tensor) and self._unfilled.pop(tensor.untyped_storage(), False):
            self._kernel_results.append(weakref.ref(tensor.untyped_storage()))
        for reference in self._kernel_results:
            if (storage := reference()) is not None:
                self._levels.setdefault(storage, {})[None] = self._kernel_level

    def _follow_kernels(self, name: str, args: Any, result: Any) -> None:
        if not (kernels.is_allocation(name) and is_plain(result)):
            self._kernel_results = []
            self._kernel_level = Level.NONE
            return
        self._unfilled[result.untyped_storage()] = True
        if name == "empty_like" and kernels.is_in_custom_function():  # A C++ extension may fill it unseen.
            self._label(result, self.level(args[0]), is_view=False)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if kernels.is_storage_operation(func, args):
            return func(*args, **kwargs)
        name = kernels.operator_name(func)
        is_view = getattr(func, "is_view", False)
        inputs = [] if name.endswith("_like") or name.startswith("new_") else trees.tensors((args, kwargs))
        levels, result = list(map(self.level, inputs)), func(*args, **kwargs)
        if not is_view:
            self._follow_kernels(name, args, result)
        self.has_outside_graph |= any(_has_graph(each) and not self._is_own_cast(each) for each in inputs)
        if name == "_to_copy" and is_plain(result):
            self._casts[result.untyped_storage()] = True
        if not any(levels) or name in ("isnan", "isinf"):  # A pass that fails such a check takes a new path.
            return result
        key, outputs = (id(self._stack[-1]), func), trees.tensors(result)
        self._counts[key] += 1
        written = written_tensors(func, args, kwargs)
        varying = [self._varying_dims(each, written) for each in inputs]
        own = self._shapes[key, self._counts[key]] = _Shapes(_shapes(inputs), _shapes(outputs), varying)
        larger = self._reference._shapes.get((key, self._counts[key])) if self._reference else None  # noqa: SLF001
        if larger is not None and tuple(map(len, larger)) != tuple(map(len, own)):
            larger = None
        if len(self._stack) == 1:
            sizes = (each.nbytes for each, level in zip(inputs, levels, strict=True) if level == Level.ROWS)
            self.own_bytes = max(self.own_bytes, *sizes, 0)
        if name == "_local_scalar_dense" and self._is_script and self._function is not functional.one_hot:
            self.has_read |= not (levels[0] == Level.EXTREME and isinstance(result, bool))
        given = kernels.named_arguments(func, args, kwargs)
        moves_rows = larger is not None and self._is_script and self._moves_rows(name, given, levels, own, larger)
        uses_positions = larger is not None and self._is_script and self._uses_positions(name, inputs, larger)
        for index, output in enumerate(outputs):
            level = self._level_of(name, given, levels, own.outputs[index], larger and larger.outputs[index])
            if uses_positions and is_plain(output) and not output.is_floating_point():
                self._numbered[output.untyped_storage()] = True
            elif uses_positions:
                level = Level.MIXED
            if (level := Level.MIXED if moves_rows else level) == Level.MIXED and max(levels) < Level.MIXED:
                self.culprit = self.culprit or name.removeprefix("_")
            self._label(output, level, is_view and not any(output is each for each in written))
        return result

    def _is_own_cast(self, tensor: Tensor) -> bool:
        return is_plain(tensor) and tensor.untyped_storage() in self._casts

    def _moves_rows(self, name: str, given: dict[str, Any], levels: list[Level], own: _Shapes, larger: _Shapes) -> bool:
        """Return whether an operation takes elements from other rows, although it may keep the size."""
        if max(levels) != Level.ROWS:
            return False
        for level, shape, other in zip(levels, own.inputs, larger.inputs, strict=True):
            if not level and math.prod(shape) * self._larger_rows < math.prod(other) * self._rows:
                return True  # A constant grows faster than the batch, as a matrix between its rows does.
        pairs = zip(own.inputs[0], larger.inputs[0], strict=False)
        row_dims = [dim for dim, (size, other) in enumerate(pairs) if size != other] if levels[0] else []
        if name == "index":
            indices = [each for dim, each in enumerate(given["indices"]) if dim in row_dims and each is not None]
            return any(each.dtype is not torch.bool and (self.level(each) or _is_unsorted(each)) for each in indices)
        dims = given.get("dims", given.get("dim", ())) if name in ALONG_DIMS and row_dims else None
        dims = [dims] if isinstance(dims, int) else [] if dims is None else dims or row_dims
        return any(dim % len(own.inputs[0]) in row_dims for dim in dims)

    def _varying_dims(self, tensor: Tensor, written: Sequence[Tensor]) -> list[int]:
        """Only the reference looks, because a mask such as `arange(rows) > 8` is uniform in a small part."""
        if self._reference or not self._is_script or not is_plain(tensor) or self.level(tensor):
            return []
        dims = [dim for dim, size in enumerate(tensor.shape) if size > 1 and size % self._rows == 0]
        is_read = not any(tensor is each for each in written)
        return [dim for dim in dims if is_read and not tensor.equal(tensor.narrow(dim, 0, 1).expand_as(tensor))]

    def _uses_positions(self, name: str, inputs: list[Tensor], larger: _Shapes) -> bool:
        """Return whether an operation computes with a constant that differs between the rows, as `arange` does."""
        addresses_rows = name.startswith(INDEXING) and _shapes(inputs[:1]) != larger.inputs[:1]
        for index, (each, other, dims) in enumerate(zip(inputs, larger.inputs, larger.varying, strict=True)):
            if not is_plain(each) or (addresses_rows and index and not each.is_floating_point()):
                continue
            if each.untyped_storage() in self._numbered:
                return True
            has_rows = each.numel() * self._larger_rows == math.prod(other) * self._rows
            if has_rows and any(each.shape[dim : dim + 1] != other[dim : dim + 1] for dim in dims):
                return True
        return False

    def _level_of(
        self, name: str, given: dict[str, Any], levels: list[Level], shape: tuple[int, ...], larger: Any
    ) -> Level:
        """Return the level of an operation's result, which has the shape `larger` in the reference."""
        top, rows = max(levels), [each for each in levels if Level.ROWS <= each <= Level.SELECTED]
        if top == Level.MIXED or (not rows and not self._is_script):
            return top
        if not self._is_script:
            return max(rows) if shape else Level.TOTAL
        if top == Level.TOTAL and name == "expand" and shape == larger:
            return top  # A sum is repeated along a dimension other than the rows.
        if top > Level.SELECTED:
            return Level.MIXED if rows else _of_statistics(name, levels)
        has_mask = name == "index" and any(each.dtype is torch.bool for each in trees.tensors(given["indices"]))
        if name in SELECTIONS or has_mask:
            return Level.SELECTED
        if shape and (larger is None or math.prod(shape) * self._larger_rows == math.prod(larger) * self._rows):
            return top if larger is None else min(rows)
        if shape and top == Level.SELECTED:
            return top
        if name in SUMS or given.get("reduction") == 2:
            return Level.TOTAL
        if name == "mean" or "loss" in name or name.startswith("binary_cross_entropy"):
            return Level.RATIO
        return Level.EXTREME if name in EXTREMES else Level.MIXED


def _of_statistics(name: str, levels: list[Level]) -> Level:
    """Return the level of a result whose operands depend on the batch only through reductions."""
    found = [each for each in levels if each]
    if Level.EXTREME in found:
        return Level.EXTREME if len(found) == 1 else Level.MIXED
    is_scaled = len(found) == 1 and (name == "mul" or (name == "div" and levels[0]))
    if name in LINEAR or is_scaled or name in ("detach", "alias", "view", "unsqueeze", "squeeze"):
        return max(found)
    is_quotient = name == "div" and levels[0] == Level.TOTAL
    return Level.RATIO if is_quotient or (name.startswith("clamp") and found == [Level.TOTAL]) else Level.MIXED


def _shapes(tensors: Iterable[Tensor]) -> list[tuple[int, ...]]:
    return [tuple(each.shape) if is_plain(each) else () for each in tensors]


def _is_unsorted(index: Tensor) -> bool:
    """`arange` leaves every row in its place."""
    return bool((index.flatten().diff() < 0).any())


def _has_graph(tensor: Tensor) -> bool:
    """A trial builds none, although its view of a weight may seem to have one."""
    return tensor.requires_grad and not base_or_self(tensor).is_leaf


def _view(tensor: Tensor) -> Hashable:
    return tensor.storage_offset(), tensor.shape, tensor.stride()


class _Functions(TorchFunctionMode):
    """Shows the calls that bypass the dispatcher, and which function has caused an operation."""

    def __init__(self, on_call: Callable[[Any, Sequence[Any]], None]) -> None:
        super().__init__()
        self._on_call = on_call

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self._on_call(func, args)
        return func(*args, **(kwargs or {}))
