"""Tensors written to a safetensors file as they are in memory, one after the other: unlike the library's own writer
this neither copies them nor keeps other threads from running, and each may be let go as soon as it is written."""

from __future__ import annotations

import json
import zlib
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from io import FileIO
from math import prod
from pathlib import Path
from typing import Any

from paceline.files import whole
from paceline.state.layout import WIDTHS

NAMES = {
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
"""What the format calls each dtype. It has no complex128: those are pairs of float64."""

NOTHING = memoryview(b"")

CHUNK_BYTES = 1 << 22
"""So much is written at a time: the checksum finds it in the processor's cache."""


@dataclass(slots=True)
class Item:
    """A tensor to write, under the name `key`: its bytes in logical order, or a generator of them. `holds`: what must
    live until then."""

    key: str
    dtype: str
    shape: tuple[int, ...]
    data: memoryview | Iterator[memoryview]
    holds: Any = None


def write(
    path: Path, items: Iterable[Item], metadata: Mapping[str, str], synced: bool = False, checksum: bool = True
) -> tuple[int, int]:
    """Write a file atomically. Return its size in bytes and its CRC-32 (0 without `checksum`). Each item's memory is
    released once it is written. Raises SaveError."""
    waiting = sorted(items, key=lambda item: -WIDTHS[item.dtype])  # so each begins at a multiple of its width
    header: dict[str, Any] = {"__metadata__": dict(metadata)}
    end = 0
    for item in waiting:
        start, end = end, end + prod(item.shape) * WIDTHS[item.dtype]
        pairs = item.dtype == "complex128"
        shape = [*item.shape, 2] if pairs else list(item.shape)
        header[item.key] = {
            "dtype": "F64" if pairs else NAMES[item.dtype],
            "shape": shape,
            "data_offsets": [start, end],
        }
    text = json.dumps(header).encode()
    text += b" " * (-(8 + len(text)) % 64)
    head = len(text).to_bytes(8, "little") + text
    with whole(path, synced) as aside, aside.open("wb", buffering=0) as file:
        crc = _write(file, memoryview(head), 0, checksum)
        for item in waiting:
            for data in [item.data] if isinstance(item.data, memoryview) else item.data:
                crc = _write(file, data, crc, checksum)
            item.data, item.holds = NOTHING, None
    return len(head) + end, crc


def _write(file: FileIO, data: memoryview, crc: int, checksum: bool) -> int:
    """Write bytes; the checksum of all up to there."""
    for at in range(0, data.nbytes, CHUNK_BYTES):
        chunk = data[at : at + CHUNK_BYTES]
        crc = zlib.crc32(chunk, crc) if checksum else 0
        while chunk.nbytes:
            chunk = chunk[file.write(chunk) :]
    return crc
