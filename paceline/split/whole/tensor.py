"""`WholeTensor`, a tensor subclass that applies any operator to split values as if they were in one place.

An operator's schema says whether it makes a view, and which arguments it writes. A view is another `WholeTensor`. Any
other operator runs on gathered copies, and each rank keeps its part of what was written. Results are plain tensors.
Elementwise writes and norms skip the gathering.
"""

import contextlib
import functools
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, NoReturn

import torch
from torch import Tensor

from paceline.errors import ModelError
from paceline.model.passes import kernels
from paceline.model.passes.trials import written_tensors
from paceline.model.stand_in import StandIn
from paceline.split.region import Region
from paceline.split.shards import TensorShard
from paceline.split.whole.scope import is_using_shards
from paceline.split.whole.values import WHOLE_BLOCK, SplitValues, copy_from_rank, shares_tensors
from paceline.utils.torch_private import (
    aten_foreach_norm,
    disabled_torch_function,
    make_wrapper_subclass,
    schema_of,
    tree_leaves,
    tree_map,
    tree_map_only,
)

aten = torch.ops.aten

BEFORE_PREPARE = "resize, convert or replace parameters before prepare(), or load model.state_dict() into a new model"

_REDUCTIONS = {aten.linalg_vector_norm.default, aten.sum.default, aten.max.default, aten.min.default}
"""Applied to the results for the parts of a tensor, these give the result for the whole."""


class WholeTensor(Tensor, StandIn):
    """A view of `source`, as the script gets from `.data`, `.grad`, `detach()` or indexing. It has no memory."""

    source: SplitValues
    geometry: Tensor
    """A meta tensor with this view's place in the contiguous whole."""

    __torch_function__ = disabled_torch_function

    @staticmethod
    def __new__(cls, source: SplitValues, geometry: Tensor | None = None) -> WholeTensor:
        layout = source.layout
        with torch.inference_mode(False):  # A view of a normal tensor must not be an inference tensor.
            at = torch.empty(layout.shape, dtype=layout.dtype, device="meta") if geometry is None else geometry
            self = make_wrapper_subclass(
                cls, at.shape, at.stride(), at.storage_offset(), dtype=at.dtype, device=layout.mesh.device
            )
        self.source = source
        self.geometry = at
        return self

    @contextlib.contextmanager
    def with_memory(self) -> Iterator[Tensor]:
        real = self.clone()
        before = real.detach().clone()  # A kernel's write raises no version counter.
        yield real
        if not before.equal(real):
            self.data.copy_(real.detach())

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        kwargs = kwargs or {}
        for each in tree_leaves((args, kwargs)):
            if isinstance(each, WholeTensor) and each.source.is_gradient:
                each.source.layout.mesh.backlog.settle()
        if torch.is_inference_mode_enabled() and (result := func.decompose(*args, **kwargs)) is not NotImplemented:
            return result
        return _dispatch(func, args, kwargs)

    @property
    def covers_source(self) -> bool:
        """Whether this has each element of its source, in order."""
        at = self.geometry
        layout = self.source.layout
        return at.is_contiguous() and at.numel() == layout.numel and at.dtype == layout.dtype

    def is_aligned_with(self, layout: TensorShard) -> bool:
        """Return whether each rank holds the same elements of this as of a tensor with that layout."""
        return self.covers_source and self.shape == layout.shape and self.source.layout.regions == layout.regions

    def within(self, whole: Tensor) -> Tensor:
        """Return this view of a gathered copy of the source."""
        at = self.geometry
        return whole.view(-1).view(at.dtype).as_strided(at.shape, at.stride(), at.storage_offset())

    def to_local(self) -> Tensor:
        """Return this rank's elements of the source."""
        local = self.source.local
        return torch.empty(0, dtype=self.dtype, device=self.device) if local is None else local

    @property
    def data(self) -> Tensor:
        return WholeTensor(self.source, self.geometry)

    @data.setter
    def data(self, value: Tensor) -> None:
        what = f"the script assigns to .data of a view of {self.source.name}, which is split over several ranks"
        raise ModelError(what, f"use copy_(), or assign inside {WHOLE_BLOCK}")

    def numpy(self, *, force: bool = False) -> Any:
        """Return a read-only copy, because a write could not reach the ranks."""
        array = self.clone().numpy(force=force)
        array.flags.writeable = False
        return array

    def tolist(self) -> Any:
        return self.detach().clone().tolist()

    def __repr__(self) -> str:  # type: ignore[override]
        return repr(self.detach().clone())

    def __format__(self, format_spec: str) -> str:
        return format(self.detach().clone(), format_spec)

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self.detach().clone().__reduce_ex__(protocol)

    def __deepcopy__(self, memo: dict[int, Any]) -> Tensor:
        return self.detach().clone()

    def refuse_sharing(self, *_: Any, **__: Any) -> NoReturn:
        """Raise ModelError for an operation that needs this tensor's memory."""
        what = f"the script needs the memory of {self.source.name}, which is split over several ranks"
        raise ModelError(what, f"use clone(), copy_() or model.state_dict(), or do it inside {WHOLE_BLOCK}")

    def data_ptr(self) -> Any:
        """Return an address that can only be compared, as PEFT does to find tied weights."""
        return _Address(self.source, int(self.geometry.storage_offset()) * self.dtype.itemsize)

    untyped_storage = storage = share_memory_ = __dlpack__ = apply_ = map_ = refuse_sharing


@dataclass(frozen=True)
class _Address:
    """Stands for `data_ptr()`. Native code would read past a real address, so using this as a number raises."""

    source: SplitValues
    offset_bytes: int

    def _refuse(self, *_: Any) -> NoReturn:
        WholeTensor(self.source).refuse_sharing()

    __index__ = __int__ = __add__ = __radd__ = __sub__ = __rsub__ = __mod__ = __and__ = _refuse
    __lt__ = __le__ = __gt__ = __ge__ = _refuse


def _dispatch(func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    name = func.overloadpacket.__name__
    first = args[0]
    if name.startswith("_foreach_") and len(first) > 1:  # One tensor at a time bounds the memory.
        results = [_dispatch(func, _items_at(args, index), kwargs) for index in range(len(first))]
        return None if results[0] is None else [each[0] for each in results]
    if func is aten_foreach_norm and len(args) < 3 and not kwargs:
        return [torch.linalg.vector_norm(first[0], *args[1:])]
    if isinstance(first, WholeTensor):
        if func.is_view:
            return tree_map_only(
                Tensor, lambda at: WholeTensor(first.source, at), func(first.geometry, *args[1:], **kwargs)
            )
        if torch.Tag.inplace_view in func.tags:
            raise ModelError(f"{name}() would change the shape or the memory of {first.source.name}", BEFORE_PREPARE)
        if kernels.reads_only_shape(name):
            return _create(func, first, args[1:], kwargs)
    for each in () if is_using_shards() else tree_leaves((args, kwargs)):
        if isinstance(each, WholeTensor) and _is_staged_weight(each):
            return each.source.layout.maybe_solo("using weights", lambda: _compute(func, args, kwargs))
    return _compute(func, args, kwargs)


def _is_staged_weight(tensor: WholeTensor) -> bool:
    return not (tensor.source.is_gradient or tensor.source.layout.is_replicated)


def _compute(func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    """Run an operator that needs the values."""
    name = func.overloadpacket.__name__
    is_reduction = isinstance(args[0], WholeTensor) and func in _REDUCTIONS
    if is_reduction and (result := _reduce_shards(func, args[0], args[1:], kwargs)) is not None:
        return result
    written = written_tensors(func, args, kwargs)
    targets = [each for each in written if isinstance(each, WholeTensor)]
    for target in targets:
        target.source.layout.mesh.backlog.drain()
        if _is_staged_weight(target) and not is_using_shards():
            target.source.layout.mesh.meetings.before_write()
        operands = [each for each in tree_leaves((args, kwargs)) if isinstance(each, Tensor | int | float | complex)]
        target.source.check_same_operands([each for each in operands if not isinstance(each, WholeTensor)])
    if (
        len(written) == 1 == len(targets)
        and _is_elementwise(name)
        and not targets[0].source.layout.mesh.meetings.is_solo
        and targets[0].is_aligned_with(targets[0].source.layout)
    ):
        _write_shards(func, targets[0].source, args, kwargs)
        return targets[0] if schema_of(func).returns else None
    return _run_gathered(func, targets, args, kwargs)


def _items_at(args: Any, index: int) -> list[Any]:
    """Return the arguments of a foreach operator for one of its tensors."""
    is_listed = [isinstance(each, list | tuple) or (isinstance(each, Tensor) and each.numel() > 1) for each in args]
    return [each[index : index + 1] if listed else each for each, listed in zip(args, is_listed, strict=True)]


@functools.cache
def _is_elementwise(name: str) -> bool:
    name = name.removeprefix("_foreach_")
    packet = getattr(aten, name, None)
    tags = {tag for each in packet.overloads() for tag in getattr(packet, each).tags} if packet else set()
    is_pointwise = torch.Tag.pointwise in tags and torch.Tag.nondeterministic_seeded not in tags
    return is_pointwise or name in ("copy_", "fill_", "zero_", "masked_fill_")


def _write_shards(func: Any, target: SplitValues, args: Any, kwargs: dict[str, Any]) -> None:
    layout = target.layout

    def own_part(operand: Tensor) -> Tensor | None:
        if isinstance(operand, WholeTensor):
            if operand.is_aligned_with(layout):
                return operand.source.local
            operand = operand.within(operand.source.gather())
        if operand.ndim == 0:
            return operand
        operand = operand.to_dense().expand(layout.shape)
        return None if layout.region is None else layout.region.take(operand)

    if func is aten.copy_.default and getattr(args[1], "source", None) is target and args[1].is_aligned_with(layout):
        return
    args, kwargs = tree_map_only(Tensor, own_part, (args, kwargs))
    if layout.is_held:
        func(*args, **kwargs)
        target.mark_written()


def _run_gathered(func: Any, targets: list[WholeTensor], args: Any, kwargs: dict[str, Any]) -> Any:
    tensors = [each for each in tree_leaves((args, kwargs)) if isinstance(each, Tensor)]
    split = [each for each in tensors if isinstance(each, WholeTensor)]
    wholes = {source: source.gather() for source in dict.fromkeys(each.source for each in split)}
    plain = {id(each): each.within(wholes[each.source]) for each in split}
    args, kwargs = tree_map_only(WholeTensor, lambda each: plain[id(each)], (args, kwargs))
    result = func(*args, **kwargs)
    if targets or len(split) == len(tensors) > 0:
        _share_random(func, split[0].source, [plain[id(each)] for each in targets] or tree_leaves(result))
    for target in targets:
        if plain[id(target)].shape != target.shape:
            raise ModelError(f"{func} would change the shape of {target.source.name}", BEFORE_PREPARE)
        target.source.store(wholes[target.source])
    originals = {id(plain[id(each)]): each for each in targets}
    return tree_map(lambda each: originals.get(id(each), each), result)


def _share_random(func: Any, source: SplitValues, results: list[Tensor]) -> None:
    """Give all ranks the leader's draw. Each has drawn too, so generators that were in step stay so."""
    mesh = source.layout.mesh
    if torch.Tag.nondeterministic_seeded in func.tags and shares_tensors(mesh):
        mesh.check_in(f"random numbers for {source.name}")
        for result in results:
            copy_from_rank(result, mesh)


def _create(func: Any, like: WholeTensor, args: Any, kwargs: dict[str, Any]) -> Tensor:
    """Run a factory such as `zeros_like`, which needs no values."""
    template = torch.empty((), dtype=like.dtype, device=like.device).expand(like.shape)
    result: Tensor = func(template, *args, **kwargs)
    _share_random(func, like.source, [result])
    mesh = like.source.layout.mesh
    is_workspace = func in (aten.empty_like.default, aten.new_empty.default) and result.numel() == like.numel()
    if not (is_workspace and mesh.parallel.fsdp > 1 and result.device == like.device):
        return result
    # Initializers such as `orthogonal_` fill this with random numbers, which must be the same on all fsdp ranks.
    layout = TensorShard("", tuple(result.shape), result.dtype, (Region.whole(result.shape),) * mesh.size, mesh)
    return WholeTensor(SplitValues(f"a tensor shaped like {like.source.name}", layout, result.contiguous()))


def _reduce_shards(func: Any, tensor: WholeTensor, args: Any, kwargs: dict[str, Any]) -> Tensor | None:
    """Reduce all elements to a number by exchanging one number for each rank. Return None if that is not exact."""
    source = tensor.source
    layout = tensor.source.layout
    is_total = tensor.covers_source and tensor.numel() > 0 and len(args) < 2 and not kwargs and all(n > 0 for n in args)
    if not is_total or tensor.dtype not in (torch.float32, torch.float64) or layout.is_replicated or is_using_shards():
        return None
    if layout.mesh.meetings.is_solo:
        return None
    local = source.local
    own = func(local, *args).item() if local is not None and local.numel() and layout.is_primary else None
    parts = [each for each in layout.mesh.all_gather(f"reading {source.name}", own) if each is not None]
    total: Tensor = func(torch.tensor(parts, dtype=torch.float64, device="cpu"), *args)
    return total.to(tensor.dtype).to(tensor.device)
