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
FINITE_CHECKS = frozenset({"isnan", "isinf"})
"""Their results get no label. A pass that fails such a check takes a new path, which causes an audit."""

SUM_REDUCTION = 2
"""The `reduction` argument with which the operator of a loss returns a sum."""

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


class _Operation(NamedTuple):
    """One call of an operator that has an input which depends on the batch.

    Attributes:
        given: Its arguments by name.
        levels: Those of its `inputs`, from before the call.
        written: The inputs that it has changed in place.
    """

    name: str
    given: dict[str, Any]
    inputs: list[Tensor]
    levels: list[Level]
    outputs: list[Tensor]
    written: list[Tensor]
    is_view: bool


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
        self.culprit = ""
        self.has_read = False
        self.has_counted = False
        self.has_outside_graph = False
        self.mixed_block = ""
        self._blocks = set(blocks)
        self.own_bytes = 0
        self.own_s = 0.0
        self.total_s = 0.0
        self.children: list[nn.Module] = []
        self._rows = rows
        self._reference = reference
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
            levels = self._levels.setdefault(tensor.untyped_storage(), {})
            key = _view(tensor) if is_view else None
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
        """Run an operator, record what it has read, and label its outputs by how they depend on the batch."""
        kwargs = kwargs or {}
        if kernels.is_storage_operation(func, args):
            return func(*args, **kwargs)
        name = kernels.operator_name(func)
        inputs = [] if kernels.reads_only_shape(name) else trees.tensors((args, kwargs))
        levels = list(map(self.level, inputs))
        result = func(*args, **kwargs)

        is_view = getattr(func, "is_view", False)
        if not is_view:
            self._follow_kernels(name, args, result)
        self._follow_graphs(name, inputs, result)
        if any(levels) and name not in FINITE_CHECKS:
            given = kernels.named_arguments(func, args, kwargs)
            written = written_tensors(func, args, kwargs)
            operation = _Operation(name, given, inputs, levels, trees.tensors(result), written, is_view)
            self._record_reads(operation, result)
            own, larger = self._record_shapes(func, operation)
            self._label_outputs(operation, own, larger)
        return result

    def _follow_graphs(self, name: str, inputs: list[Tensor], result: Any) -> None:
        """Notice an input with a graph. A trial builds none itself, apart from autocast's copies of the weights."""
        for each in filter(_has_graph, inputs):
            is_own_cast = is_plain(each) and each.untyped_storage() in self._casts
            self.has_outside_graph |= not is_own_cast
        if name == "_to_copy" and is_plain(result):
            self._casts[result.untyped_storage()] = True

    def _record_reads(self, operation: _Operation, result: Any) -> None:
        """Update `own_bytes` and `has_read`."""
        if len(self._stack) == 1:  # The called module's own code is running.
            for each, level in zip(operation.inputs, operation.levels, strict=True):
                if level == Level.ROWS:
                    self.own_bytes = max(self.own_bytes, each.nbytes)
        # This operator serves `item()` and `bool()`. `one_hot` calls it to validate its classes.
        if operation.name == "_local_scalar_dense" and self._is_script and self._function is not functional.one_hot:
            # The machines compare the results of conditions such as `mask.any()` in every real pass.
            is_condition = operation.levels[0] == Level.EXTREME and isinstance(result, bool)
            self.has_read |= not is_condition

    def _record_shapes(self, func: Any, operation: _Operation) -> tuple[_Shapes, _Shapes | None]:
        """Return the operation's shapes, and those of the same call in the reference if that has made it too."""
        # A call is identified by its module, its operator, and the number of such calls so far.
        place = id(self._stack[-1]), func
        self._counts[place] += 1
        key = place, self._counts[place]
        varying = [self._varying_dims(each, operation.written) for each in operation.inputs]
        own = self._shapes[key] = _Shapes(_shapes(operation.inputs), _shapes(operation.outputs), varying)
        larger = self._reference._shapes.get(key) if self._reference else None  # noqa: SLF001
        is_comparable = larger is not None and tuple(map(len, larger)) == tuple(map(len, own))
        return own, larger if is_comparable else None

    def _label_outputs(self, operation: _Operation, own: _Shapes, larger: _Shapes | None) -> None:
        """Give each output its level, and remember the first operation that mixes rows."""
        moves_rows = uses_positions = False
        if larger is not None and self._is_script:
            moves_rows = self._moves_rows(operation, own, larger)
            uses_positions = self._uses_positions(operation, larger)
        for index, output in enumerate(operation.outputs):
            # Integers that follow from the rows' positions mix nothing yet, because they may only serve as indices.
            is_numbered = uses_positions and is_plain(output) and not output.is_floating_point()
            if is_numbered:
                self._numbered[output.untyped_storage()] = True
            if moves_rows or (uses_positions and not is_numbered):
                level = Level.MIXED
            else:
                level = self._level_of(operation, own.outputs[index], larger and larger.outputs[index])
            if level == Level.MIXED and Level.MIXED not in operation.levels:
                self.culprit = self.culprit or operation.name.removeprefix("_")
            is_written = any(output is each for each in operation.written)
            self._label(output, level, operation.is_view and not is_written)

    def _growth(self, shape: Sequence[int], larger: Sequence[int]) -> int:
        """Return 0 if a size is in proportion to the rows, more if it grows faster, and less if it grows slower."""
        return math.prod(larger) * self._rows - math.prod(shape) * self._larger_rows

    def _moves_rows(self, operation: _Operation, own: _Shapes, larger: _Shapes) -> bool:
        """Return whether an operation takes elements from other rows, although it may keep the size."""
        levels = operation.levels
        if max(levels) != Level.ROWS:
            return False
        for level, shape, other in zip(levels, own.inputs, larger.inputs, strict=True):
            if not level and self._growth(shape, other) > 0:
                return True  # A constant grows faster than the batch, as a matrix between its rows does.
        if not levels[0]:
            return False
        pairs = zip(own.inputs[0], larger.inputs[0], strict=False)
        row_dims = [dim for dim, (size, other) in enumerate(pairs) if size != other]
        if operation.name == "index":
            return any(self._picks_rows(each) for dim, each in enumerate(operation.given["indices"]) if dim in row_dims)
        if operation.name not in ALONG_DIMS or not row_dims:
            return False
        dims = operation.given.get("dims", operation.given.get("dim", ()))
        if isinstance(dims, int):
            dims = [dims]
        # Without dimensions, as in `roll(1)`, the operator runs over all elements.
        return any(dim % len(own.inputs[0]) in row_dims for dim in dims or row_dims)

    def _picks_rows(self, index: Tensor | None) -> bool:
        """Return whether an index may put a row in another's place, which a mask and `arange` do not."""
        if index is None or index.dtype is torch.bool:
            return False
        return bool(self.level(index) or (index.flatten().diff() < 0).any())

    def _varying_dims(self, tensor: Tensor, written: Sequence[Tensor]) -> list[int]:
        """Only the reference looks, because a mask such as `arange(rows) > 8` is uniform in a small part."""
        if self._reference or not self._is_script or not is_plain(tensor) or self.level(tensor):
            return []
        dims = [dim for dim, size in enumerate(tensor.shape) if size > 1 and size % self._rows == 0]
        is_read = not any(tensor is each for each in written)
        return [dim for dim in dims if is_read and not tensor.equal(tensor.narrow(dim, 0, 1).expand_as(tensor))]

    def _uses_positions(self, operation: _Operation, larger: _Shapes) -> bool:
        """Return whether an operation computes with a constant that differs between the rows, as `arange` does."""
        inputs = operation.inputs
        addresses_rows = operation.name.startswith(INDEXING) and _shapes(inputs[:1]) != larger.inputs[:1]
        for index, (each, other, dims) in enumerate(zip(inputs, larger.inputs, larger.varying, strict=True)):
            if not is_plain(each) or (addresses_rows and index and not each.is_floating_point()):
                continue
            if each.untyped_storage() in self._numbered:
                return True
            has_rows = self._growth(each.shape, other) == 0
            if has_rows and any(each.shape[dim : dim + 1] != other[dim : dim + 1] for dim in dims):
                return True
        return False

    def _level_of(self, operation: _Operation, shape: tuple[int, ...], larger: Any) -> Level:
        """Return the level of an output. `larger` is its shape in the reference, or None if that is unknown."""
        name = operation.name
        top = max(operation.levels)
        of_rows = [each for each in operation.levels if Level.ROWS <= each <= Level.SELECTED]
        if top == Level.MIXED:
            return top
        if not self._is_script:  # A library is trusted to keep the rows apart, and to reduce them only by sums.
            if not of_rows:
                return top
            return max(of_rows) if shape else Level.TOTAL
        if top > Level.SELECTED:  # An operand is a statistic of the batch.
            if top == Level.TOTAL and name == "expand" and shape == larger:
                return top  # A sum is repeated along a dimension other than the rows.
            return Level.MIXED if of_rows else _of_statistics(name, operation.levels)
        if _is_selection(operation):
            return Level.SELECTED
        if shape and larger is not None and self._growth(shape, larger) == 0:
            return min(of_rows)
        if shape and (larger is None or top == Level.SELECTED):  # Its size shows nothing.
            return top
        return _of_reduction(operation)


def _is_selection(operation: _Operation) -> bool:
    """Return whether the values of a mask decide the size of the result."""
    if operation.name == "index":
        return any(each.dtype is torch.bool for each in trees.tensors(operation.given["indices"]))
    return operation.name in SELECTIONS


def _of_reduction(operation: _Operation) -> Level:
    """Return the level of a result that is computed from rows, and whose size does not follow their number."""
    name = operation.name
    if name in SUMS or operation.given.get("reduction") == SUM_REDUCTION:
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
