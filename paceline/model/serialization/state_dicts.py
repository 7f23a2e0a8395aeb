"""Store nested state dicts as JSON plus tensors, preserving their types without pickling."""

import json
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import torch
from torch import Tensor

from paceline.errors import SaveError
from paceline.model import tensor_bytes
from paceline.model.layout import ITEMSIZES
from paceline.model.scratch import offload
from paceline.model.serialization import tensor_writer
from paceline.model.tensor_bytes import as_bytes, dtype_name


def _pairs(mapping: Any) -> list[list[Any]]:
    return list(map(list, mapping.items()))  # This loop runs in C, where no thread of the script can change the dict.


KINDS: dict[type, tuple[Callable[[Any], Any], Callable[[Any], Any]]] = {
    tuple: (list, tuple),
    set: (list, set),
    frozenset: (list, frozenset),
    bytes: (list, bytes),
    complex: (lambda value: [value.real, value.imag], lambda parts: complex(*parts)),
    torch.Size: (list, torch.Size),
    deque: (lambda value: [list(value), value.maxlen], lambda parts: deque(*parts)),
    dict: (_pairs, dict),
    OrderedDict: (_pairs, OrderedDict),
    Counter: (_pairs, lambda pairs: Counter(dict(pairs))),
}
"""Types that JSON lacks, with functions that convert them to and from lists."""

NAMES = {kind.__name__: make for kind, (_, make) in KINDS.items()}
KIND = "="
"""The key that holds an encoded value's type."""

TREE = "=tree"
"""The byte tensor that holds the JSON tree. Older files have it in the header, which safetensors limits to 100 MB."""

Target = torch.device | Callable[[], torch.device] | None
"""Where an accelerator's tensors go. A function is called only if there are any, so that no GPU starts in vain."""


def is_storable(value: Tensor | np.ndarray | np.generic) -> bool:
    """Return whether the file format supports the dtype and layout of a tensor or array."""
    if isinstance(value, Tensor):
        is_shard = hasattr(value, "device_mesh")  # a DTensor, whose class is slow to import
        return not is_shard and value.layout is torch.strided and dtype_name(value.dtype) in ITEMSIZES
    return value.dtype.kind in "biufc"


class EncodedState:
    """A JSON tree, with copies of its tensors and arrays. Raises SaveError with the path of an unsupported value."""

    def __init__(self, tree: Any, name: str) -> None:
        self.tensors: dict[str, Tensor] = {}
        self.tree = self._encode(tree, name)

    def _encode(self, value: Any, name: str) -> Any:
        kind = type(value)
        if value is None or kind in (bool, int, float, str):
            return value
        if kind is list:
            return [self._encode(item, f"{name}.{index}") for index, item in enumerate(value)]
        if kind is dict:
            value = value.copy()  # A thread of the script may change it during the loops below.
        if kind is dict and all(type(key) is str for key in value) and KIND not in value:
            return {key: self._encode(item, f"{name}.{key}") for key, item in value.items()}
        if kind in KINDS:
            return {KIND: kind.__name__, "of": self._encode(KINDS[kind][0](value), name)}
        if isinstance(value, Tensor) and is_storable(value):
            key = self._add_tensor(offload(value.detach().to("cpu", copy=True).contiguous()), name)
            return {KIND: "tensor", "of": key} | ({} if value.is_cpu else {"device": value.device.type})
        if isinstance(value, np.ndarray | np.generic) and is_storable(value):
            key = self._add_tensor(torch.from_numpy(np.array(value, order="C")), name)
            return {KIND: "array" if isinstance(value, np.ndarray) else "number", "of": key}
        what = f"{name} is a {kind.__name__}, which a checkpoint cannot store"
        raise SaveError(
            what, "make its state_dict() return only numbers, strings, tensors, and lists and dicts of them"
        )

    def _add_tensor(self, tensor: Tensor, name: str) -> str:
        """Store a tensor under a unique key, and return the key."""
        while name in self.tensors:  # paths can collide: "a.b" in x, and "b" in "x.a"
            name += "+"
        self.tensors[name] = tensor
        return name

    def to_bytes(self) -> bytes:
        """Serialize the state for a message."""
        tensors = {key: (dtype_name(each.dtype), [*each.shape], as_bytes(each)) for key, each in self.tensors.items()}
        return msgspec.msgpack.encode((json.dumps(self.tree), tensors))

    def write(self, path: Path) -> tuple[int, int]:
        """Write a safetensors file, and return its size in bytes and its CRC-32. Raises SaveError."""
        items = [
            tensor_writer.Item(name, dtype_name(tensor.dtype), tuple(tensor.shape), as_bytes(tensor))
            for name, tensor in self.tensors.items()
        ]
        pairs = [name for name, tensor in self.tensors.items() if tensor.dtype == torch.complex128]
        tree = json.dumps(self.tree).encode()
        items.append(tensor_writer.Item(TREE, "uint8", (len(tree),), memoryview(tree)))
        return tensor_writer.write(path, items, {"complex128": json.dumps(pairs)})


def read(path: Path, device: Target = None) -> Any:
    """Read a state dict that `EncodedState.write` wrote. Tensors that were on an accelerator move to `device`."""
    from safetensors import safe_open

    with safe_open(path, framework="pt") as file:
        tensors = {name: offload(file.get_tensor(name).clone()) for name in file.keys()}  # noqa: SIM118
        metadata = {key: json.loads(text) for key, text in file.metadata().items()}
    tensors |= {name: torch.view_as_complex(tensors[name]) for name in metadata["complex128"]}
    tree = json.loads(bytes(as_bytes(tensors.pop(TREE)))) if TREE in tensors else metadata["plain"]
    return _decode(tree, tensors, device)


def from_bytes(data: bytes, device: Target = None) -> Any:
    """Like `read`, for the result of `EncodedState.to_bytes`."""
    tree, raw = msgspec.msgpack.decode(data, type=tuple[str, dict[str, tuple[str, list[int], bytes]]])
    tensors = {
        key: tensor_bytes.from_bytes(values, tensor_bytes.dtype_of(dtype), shape)
        for key, (dtype, shape, values) in raw.items()
    }
    return _decode(json.loads(tree), tensors, device)


def _decode(value: Any, tensors: Mapping[str, Tensor], device: Target = None) -> Any:
    if isinstance(value, list):
        return [_decode(item, tensors, device) for item in value]
    if not isinstance(value, dict):
        return value
    if KIND not in value:
        return {key: _decode(item, tensors, device) for key, item in value.items()}
    kind = value[KIND]
    of = value["of"]
    if kind in NAMES:
        return NAMES[kind](_decode(of, tensors, device))
    if kind == "tensor":
        return tensors[of].to(device() if callable(device) else device) if "device" in value else tensors[of]
    return tensors[of].numpy() if kind == "array" else tensors[of].numpy()[()]
