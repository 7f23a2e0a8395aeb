"""Turn a string of bytes into messages, so that hypothesis and atheris can drive the same checks.

Messages follow from their msgspec types, so a new message or field needs no change here.
"""

import functools
import math
import struct
from collections.abc import Sequence
from typing import Any

import msgspec
import torch
from msgspec import inspect
from torch import Tensor

from paceline.model.layout import ITEMSIZES
from paceline.model.tensor_bytes import as_bytes, dtype_of, from_bytes

INPUT_BYTES = 160
"""Enough for the decisions of any check."""

INTS = (0, 1, 2, 3, -1, 1000, 2**31, 2**53, 2**63 - 1, 2**64 - 1, -(2**63))
FLOATS = (0.0, 1.0, 0.5, -1.0, 5e-324, 1e-30, 2.0**53, 3e38, 1e199, 1.7e308, -1.7e308, math.inf, -math.inf, math.nan)
NAMES = ("", "weight", "loss", "__metadata__", "complex128", ".resets", "client", "kind", "round")
TEXTS = (*NAMES, "BudgetError", "../x", "\0", "\x1b[2J\n", "{0}%s", "ü" * 999)
SHAPES = ((), (1,), (2,), (2, 2), (0,), (2, 1, 2), (1,) * 31, (1,) * 64, (200_000, 0), (0, 2**48), (2**62, 0))
DTYPES = tuple(map(dtype_of, ITEMSIZES))

type_info = functools.cache(inspect.type_info)


class Choices:
    """Reads decisions from bytes. After the last byte, each decision is its first option."""

    def __init__(self, data: bytes) -> None:
        self._data, self._position = data, 0

    def take(self, count: int) -> bytes:
        start, self._position = self._position, self._position + count
        return self._data[start : self._position].ljust(count, b"\0")

    def rest(self) -> bytes:
        return self.take(max(0, len(self._data) - self._position))

    def below(self, limit: int) -> int:
        return int.from_bytes(self.take(1 if limit <= 256 else 3)) % limit

    def pick[Option](self, options: Sequence[Option]) -> Option:
        return options[self.below(len(options))]

    def one_in(self, count: int) -> bool:
        return self.below(count) == count - 1


def arbitrary(choices: Choices, kind: inspect.Type) -> Any:
    """Return any value of a type. It may break the type's `Meta` constraints, which a decoder then has to notice."""
    match kind:
        case inspect.StructType(cls=cls, fields=fields):
            given = [field for field in fields if field.required or choices.one_in(2)]
            return cls(**{field.name: arbitrary(choices, field.type) for field in given})
        case inspect.UnionType(types=types):
            return arbitrary(choices, choices.pick(types))
        case inspect.LiteralType(values=values):
            return choices.pick(values)
        case inspect.TupleType(item_types=items):
            return tuple(arbitrary(choices, item) for item in items)
        case inspect.VarTupleType(item_type=item) | inspect.ListType(item_type=item):
            items = [arbitrary(choices, item) for _ in range(choices.below(4))]
            return items if isinstance(kind, inspect.ListType) else tuple(items)
        case inspect.DictType(key_type=key, value_type=value):
            return {arbitrary(choices, key): arbitrary(choices, value) for _ in range(choices.below(3))}
        case inspect.IntType():
            return choices.pick(INTS)
        case inspect.FloatType():
            return struct.unpack("d", choices.take(8))[0] if choices.one_in(8) else choices.pick(FLOATS)
        case inspect.StrType():
            return choices.take(4).decode(errors="ignore") if choices.one_in(8) else choices.pick(TEXTS)
        case inspect.BytesType():
            return choices.take(1) * choices.pick((0, 1, 32, 80))
        case inspect.BoolType():
            return choices.one_in(2)
        case inspect.NoneType():
            return None
        case inspect.AnyType():
            kinds = (None, bool, int, float, str, bytes, list[Any], dict[str, Any], dict[int, Any])
            return arbitrary(choices, type_info(choices.pick(kinds)))
        case inspect.CustomType(cls=cls) if cls is Tensor:
            return _tensor(choices, choices.pick(DTYPES), choices.pick(SHAPES))
    raise NotImplementedError(f"add a case for {kind}")


def altered(choices: Choices, value: Any, kind: inspect.Type) -> Any:
    """Return a copy of a valid value with one part changed, which gets further than an arbitrary value does."""
    if isinstance(value, msgspec.Struct):
        if not (fields := type_info(type(value)).fields):
            return value
        field = choices.pick(fields)
        return msgspec.structs.replace(value, **{field.name: altered(choices, getattr(value, field.name), field.type)})
    if choices.one_in(10):
        return arbitrary(choices, kind)
    if isinstance(kind, inspect.AnyType | inspect.UnionType):
        kind = _narrowed(kind, value)
    match value:
        case Tensor():
            return _altered_tensor(choices, value)
        case bytes():
            return damaged(choices, value)
        case dict() if value:
            pairs = inspect.ListType(inspect.TupleType((kind.key_type, kind.value_type)))
            return dict(altered(choices, list(value.items()), pairs))
        case list() | tuple() if value:
            items, index = list(value), choices.below(len(value))
            if isinstance(kind, inspect.TupleType):
                items[index] = altered(choices, items[index], kind.item_types[index])
            else:
                old, new = items[index], altered(choices, items[index], kind.item_type)
                items[index : index + 1] = choices.pick(([new], [new], [old, new], []))
            return type(value)(items)
    return arbitrary(choices, kind)


def damaged(choices: Choices, data: bytes) -> bytes:
    """Overwrite, insert or remove a few bytes."""
    start, count = choices.below(len(data) + 1), choices.pick((1, 1, 2, 8))
    removed, added = choices.pick(((count, count), (count, count), (0, count), (count, 0), (len(data), 0)))
    return data[:start] + choices.take(added) + data[start + removed :]


def _narrowed(kind: inspect.Type, value: Any) -> inspect.Type:
    """Return the member of a union, or the case of `Any`, that describes a container."""
    wanted = inspect.DictType if isinstance(value, dict) else inspect.CollectionType | inspect.TupleType
    members = kind.types if isinstance(kind, inspect.UnionType) else (type_info(dict), type_info(list))
    if isinstance(value, dict | list | tuple):
        return next(member for member in members if isinstance(member, wanted))
    return kind


def _tensor(choices: Choices, dtype: torch.dtype, shape: Sequence[int]) -> Tensor:
    count = math.prod(shape)
    if not count or choices.one_in(3):
        return from_bytes(choices.take(dtype.itemsize) * count, dtype, shape)
    return torch.full((count,), choices.pick(FLOATS), dtype=torch.float64).to(dtype).view(tuple(shape))


def _altered_tensor(choices: Choices, value: Tensor) -> Tensor:
    if choices.one_in(8):
        return arbitrary(choices, type_info(Tensor))
    if choices.one_in(2):
        return _tensor(choices, choices.pick(DTYPES) if choices.one_in(2) else value.dtype, value.shape)
    data, element = bytearray(as_bytes(value)), as_bytes(_tensor(choices, value.dtype, ()))
    if data:
        start = choices.below(value.numel()) * len(element)
        data[start : start + len(element)] = element
    return from_bytes(data, value.dtype, value.shape)
