"""Encode the values of a library's collectives without pickle, with which one worker could run code on the others."""

import dataclasses
import functools
import sys
from pathlib import Path
from typing import Any

import torch

from paceline.errors import SaveError, ScriptError
from paceline.model.serialization import state_dicts
from paceline.model.tensor_bytes import dtype_name, dtype_of

KIND = "=object"
"""The key that marks a value which a state dict cannot hold."""


def encode(name: str, value: Any) -> bytes:
    """Serialize tensors, arrays, plain values and paths in containers and dataclasses. Raises ScriptError for others.

    >>> decode(encode("a test", {"types": (torch.int8,), "file": Path("a")}))
    {'types': (torch.int8,), 'file': PosixPath('a')}
    """
    try:
        return state_dicts.EncodedState(_pack(value), "the value").to_bytes()
    except SaveError as error:
        what = f"cannot send {name} to the other workers: {error.what.partition(', which')[0]}"
        fix = "use tensors, arrays, numbers and strings, or lists, tuples, dicts and dataclasses of them"
        raise ScriptError(what, fix) from None


def decode(data: bytes, device: state_dicts.Target = None) -> Any:
    """Invert `encode`. It imports nothing, and calls no constructor."""
    return _unpack(state_dicts.from_bytes(data, device))


def _pack(value: Any) -> Any:
    if type(value) in (list, tuple):
        return type(value)(map(_pack, value))
    if type(value) is dict:
        return {key: _pack(item) for key, item in value.items()}
    if isinstance(value, torch.dtype):
        return {KIND: "dtype", "of": dtype_name(value)}
    if isinstance(value, Path):
        return {KIND: "path", "of": str(value)}
    if dataclasses.is_dataclass(value) and not isinstance(value, type | dict):
        fields = {field.name: _pack(getattr(value, field.name)) for field in dataclasses.fields(value)}
        return {KIND: f"{type(value).__module__}:{type(value).__qualname__}", "of": fields}
    return value


def _unpack(value: Any) -> Any:
    if type(value) in (list, tuple):
        return type(value)(map(_unpack, value))
    if type(value) is not dict:
        return value
    if (kind := value.get(KIND)) is None:
        return {key: _unpack(item) for key, item in value.items()}
    if kind in ("dtype", "path"):
        return dtype_of(value["of"]) if kind == "dtype" else Path(value["of"])
    module, _, name = kind.partition(":")
    cls = functools.reduce(
        lambda owner, key: getattr(owner, "__dict__", {}).get(key), name.split("."), sys.modules.get(module)
    )
    if not (isinstance(cls, type) and dataclasses.is_dataclass(cls)):
        raise ScriptError(f"another worker has sent a {kind}, which is unknown here", "define it at module level")
    record = object.__new__(cls)
    for field in dataclasses.fields(cls):
        object.__setattr__(record, field.name, _unpack(value["of"][field.name]))
    return record
