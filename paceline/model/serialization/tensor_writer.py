"""A streaming safetensors writer. Unlike the library's writer, it neither copies tensors nor holds the GIL, and it
releases each tensor as soon as it is written."""

import json
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from io import FileIO
from math import prod
from pathlib import Path
from typing import Any

from paceline.model.layout import ITEMSIZES
from paceline.utils.atomic_files import atomic_write

DTYPE_CODES = {
    "float64": "F64",
    "float32": "F32",
    "float16": "F16",
    "bfloat16": "BF16",
    "float8_e4m3fn": "F8_E4M3",
    "float8_e5m2": "F8_E5M2",
    "complex64": "C64",
    "int64": "I64",
    "int32": "I32",
    "int16": "I16",
    "int8": "I8",
    "uint64": "U64",
    "uint32": "U32",
    "uint16": "U16",
    "uint8": "U8",
    "bool": "BOOL",
}
"""The format has no complex128, which is stored as pairs of float64."""

NOTHING = memoryview(b"")

CHUNK_BYTES = 1 << 22
"""The size of one write, small enough to stay in the CPU cache for the checksum."""

Destination = Path | Callable[[int, Iterator[memoryview]], None]
"""A file, or a function that takes the file's size and its bytes. The header is the first piece."""


@dataclass(slots=True)
class Item:
    """A tensor to write. `data` has its bytes in logical order, and `keep_alive` is held until they are written."""

    key: str
    dtype: str
    shape: tuple[int, ...]
    data: memoryview | Iterator[memoryview]
    keep_alive: Any = None


def write(
    path: Destination, items: Iterable[Item], metadata: Mapping[str, str], synced: bool = False, checksum: bool = True
) -> tuple[int, int]:
    """Write a file atomically. Return its size in bytes and its CRC-32 (0 without `checksum` or a path). Each
    item's memory is released once it is written. Raises SaveError."""
    waiting = sorted(items, key=lambda item: -ITEMSIZES[item.dtype])  # keeps every tensor aligned
    header: dict[str, Any] = {"__metadata__": dict(metadata)}
    end = 0
    for item in waiting:
        start = end
        end += prod(item.shape) * ITEMSIZES[item.dtype]
        pairs = item.dtype == "complex128"
        shape = [*item.shape, 2] if pairs else list(item.shape)
        header[item.key] = {
            "dtype": "F64" if pairs else DTYPE_CODES[item.dtype],
            "shape": shape,
            "data_offsets": [start, end],
        }
    text = json.dumps(header).encode()
    text += b" " * (-(8 + len(text)) % 64)
    head = len(text).to_bytes(8, "little") + text
    pieces = _pieces(head, waiting)
    crc = 0
    if callable(path):
        path(len(head) + end, pieces)
    else:
        with atomic_write(path, synced) as temporary, temporary.open("wb", buffering=0) as file:
            for data in pieces:
                crc = _write(file, data, crc, checksum)
                del data  # The next piece may be a copy of another large tensor.
    return len(head) + end, crc


def _pieces(head: bytes, items: Iterable[Item]) -> Iterator[memoryview]:
    yield memoryview(head)
    for item in items:
        yield from [item.data] if isinstance(item.data, memoryview) else item.data
        item.data = NOTHING
        item.keep_alive = None


def _write(file: FileIO, data: memoryview, crc: int, checksum: bool) -> int:
    """Write `data` and return the updated checksum."""
    for at in range(0, data.nbytes, CHUNK_BYTES):
        chunk = data[at : at + CHUNK_BYTES]
        crc = zlib.crc32(chunk, crc) if checksum else 0
        while chunk.nbytes:
            chunk = chunk[file.write(chunk) :]
    return crc
