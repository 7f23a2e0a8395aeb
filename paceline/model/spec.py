"""The description of a model and its optimizers that workers and servers must agree on."""

from math import prod
from typing import Any

import msgspec

from paceline.model.table_spec import TableSpec
from paceline.utils.phrases import plural
from paceline.utils.records import Record

FROZEN = -1
ALL_OPTIMIZERS = -1


class TensorSpec(Record):
    """A parameter, with its optimizer and param `group`. A frozen one has optimizer 0 and group `FROZEN`."""

    name: str
    shape: tuple[int, ...]
    dtype: str
    group: int
    optimizer_index: int = msgspec.field(default=0, name="part")

    @property
    def numel(self) -> int:
        return prod(self.shape)


class BufferSpec(Record):
    """A persistent buffer, such as a running mean. It is synchronized with one optimizer, or `ALL_OPTIMIZERS`."""

    name: str
    shape: tuple[int, ...]
    dtype: str
    optimizer_index: int = msgspec.field(default=0, name="part")

    @property
    def numel(self) -> int:
        return prod(self.shape)


class OptimizerSpec(Record):
    """An optimizer's class ("module:qualname") and hyperparameters. If `elementwise`, its tensors may be split."""

    cls: str
    groups: tuple[dict[str, Any], ...]
    elementwise: bool


class ModelSpec(Record):
    """A model and its optimizers. Tied parameters appear once, and splits are at multiples of `block`."""

    tensors: tuple[TensorSpec, ...]
    buffers: tuple[BufferSpec, ...]
    optimizers: tuple[OptimizerSpec, ...]
    tables: tuple[TableSpec, ...] = ()
    block: int = 1


class StateEntry(Record):
    """One optimizer state value of the slice at `position`: inline, or (with a `dtype`) a tensor in the payload."""

    position: int
    key: str
    value: Any = None
    dtype: str = ""
    shape: tuple[int, ...] = ()


def difference(a: ModelSpec, b: ModelSpec) -> str | None:
    """Describe the first way in which `b` differs from `a`, or return None.

    >>> optimizer = OptimizerSpec("torch.optim.sgd:SGD", ({"lr": 0.1},), True)
    >>> one = ModelSpec((TensorSpec("weight", (2, 3), "float32", 0),), (), (optimizer,))
    >>> two = ModelSpec((TensorSpec("weight", (2, 4), "float32", 0),), (), (optimizer,))
    >>> difference(one, two)
    'parameter weight has shape (2, 4), not (2, 3)'
    """
    return (
        _count(a.optimizers, b.optimizers)
        or _named("parameter", a.tensors, b.tensors)
        or _named("buffer", a.buffers, b.buffers)
        or _optimizers(a.optimizers, b.optimizers)
        or _tables(a.tables, b.tables)
    )


def _count(ours: tuple[OptimizerSpec, ...], theirs: tuple[OptimizerSpec, ...]) -> str | None:
    same = len(ours) == len(theirs)
    return None if same else f"it has {plural(len(theirs), 'optimizer')}, not {len(ours)}"


def _named(
    what: str,
    ours: tuple[TensorSpec, ...] | tuple[BufferSpec, ...],
    theirs: tuple[TensorSpec, ...] | tuple[BufferSpec, ...],
) -> str | None:
    expected = {t.name: t for t in ours}
    got = {t.name: t for t in theirs}
    for name in expected:
        if name not in got:
            return f"{what} {name} is missing"
    for name, tensor in got.items():
        if name not in expected:
            return f"{what} {name} is unexpected"
        for field in tensor.__struct_fields__:
            mine = getattr(expected[name], field)
            other = getattr(tensor, field)
            if mine != other:
                return f"{what} {name} has {_field(field, other)}, not {_field(field, mine, short=True)}"
    for wanted, found in zip(expected, got, strict=True):
        if wanted != found:
            return f"{what} {found} comes where {wanted} was expected"
    return None


def _tables(ours: tuple[TableSpec, ...], theirs: tuple[TableSpec, ...]) -> str | None:
    if [t.name for t in ours] != [t.name for t in theirs]:
        return f"its tables are {[t.name for t in theirs]}, not {[t.name for t in ours]}"
    return next((f"table {a.name} is {b}, not {a}" for a, b in zip(ours, theirs, strict=True) if a != b), None)


def _field(field: str, value: object, short: bool = False) -> str:
    text = "none (it is frozen)" if field == "group" and value == FROZEN else str(value)
    label = {"group": "param group", "optimizer_index": "optimizer"}.get(field, field)
    return text if short else f"{label} {text}"


def _optimizers(ours: tuple[OptimizerSpec, ...], theirs: tuple[OptimizerSpec, ...]) -> str | None:
    names = ["the optimizer"] if len(ours) == 1 else [f"optimizer {index}" for index in range(len(ours))]
    found = (_optimizer(name, a, b) for name, a, b in zip(names, ours, theirs, strict=True))
    return next((clause for clause in found if clause), None)


def _optimizer(name: str, ours: OptimizerSpec, theirs: OptimizerSpec) -> str | None:
    if ours.cls != theirs.cls:
        return f"{name} is {theirs.cls}, not {ours.cls}"
    if len(ours.groups) != len(theirs.groups):
        return f"{name} has {len(theirs.groups)} param groups, not {len(ours.groups)}"
    for index, (mine, other) in enumerate(zip(ours.groups, theirs.groups, strict=True)):
        for key in [*mine, *(key for key in other if key not in mine)]:
            if key not in mine or key not in other or mine[key] != other[key]:
                want = mine.get(key, "unset")
                got = other.get(key, "unset")
                return f"{name}'s param group {index} has {key} = {got}, not {want}"
    if ours.elementwise != theirs.elementwise:
        return f"{name} is elementwise on only one side"
    return None
