"""Read byte ranges of a safetensors file without loading the rest."""

import ctypes
import json
import mmap
from collections.abc import Iterator
from math import prod
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from paceline.errors import SaveError
from paceline.model.layout import ITEMSIZES
from paceline.model.serialization.tensor_writer import CHUNK_BYTES, DTYPE_CODES
from paceline.model.tensor_bytes import dtype_of

DTYPES = {stored: name for name, stored in DTYPE_CODES.items()}


class TensorReader:
    """A read-only mapping of the file at `path`. Only the ranges that are read take memory.

    Raises:
        SaveError: The file is missing or has no valid header.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        try:
            with path.open("rb") as file:
                self._bytes = memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
            self._data_start = 8 + int.from_bytes(self._bytes[:8], "little")
            self._header = json.loads(bytes(self._bytes[8 : self._data_start]))
        except (OSError, ValueError) as error:
            raise SaveError(f"cannot read {path}: {error}", "leave the run folder in place while it trains") from error
        self.metadata: dict[str, str] = self._header.pop("__metadata__", {})
        self.names = self._header.keys()
        self._complex = set(json.loads(self.metadata.get("complex128", "[]")))
        if any(self._data_start + each["data_offsets"][1] > len(self._bytes) for each in self._header.values()):
            raise SaveError(f"{path} ends after {len(self._bytes):,} bytes, before its last tensor", "copy it again")

    def dtype(self, name: str) -> str:
        """Return the name of a tensor's dtype."""
        return "complex128" if name in self._complex else DTYPES[self._header[name]["dtype"]]

    def shape(self, name: str) -> tuple[int, ...]:
        return tuple(self._header[name]["shape"][: -1 if name in self._complex else None])

    def view(self, name: str, start: int, stop: int) -> memoryview:
        """Return the bytes of elements `start` to `stop` of the flattened tensor, without a copy."""
        offset = self._data_start + self._header[name]["data_offsets"][0]
        width = ITEMSIZES[self.dtype(name)]
        return self._bytes[offset + start * width : offset + stop * width]

    def values(self, name: str, start: int, stop: int) -> Tensor:
        """Return a copy of elements `start` to `stop` of the flattened tensor."""
        source = np.frombuffer(self.view(name, start, stop), np.uint8, (stop - start) * ITEMSIZES[self.dtype(name)])
        values = torch.empty(stop - start, dtype=dtype_of(self.dtype(name)), device="cpu")
        ctypes.memmove(values.data_ptr(), source.ctypes.data, source.nbytes)  # `as_bytes` would forbid resizing it.
        return values

    def tensor(self, name: str) -> Tensor:
        """Return a copy of a whole tensor."""
        return self.values(name, 0, prod(self.shape(name))).view(self.shape(name))

    def chunks(self, name: str) -> Iterator[memoryview]:
        """Yield a tensor's bytes. They bypass the mapping, whose pages would stay resident."""
        start, stop = self._header[name]["data_offsets"]
        with self._path.open("rb") as file:
            file.seek(self._data_start + start)
            for offset in range(start, stop, CHUNK_BYTES):
                yield memoryview(file.read(min(CHUNK_BYTES, stop - offset)))
