"""Allocate tensors in shared memory, and map those of other members."""

import struct
from pathlib import Path

import torch
from torch import Tensor

from paceline.errors import AddressError
from paceline.links.transport import Segment
from paceline.model.tensor_bytes import from_bytes
from paceline.sums.group import GroupBroken

MIN_BYTES = 64 << 10

HANDLE = struct.Struct("<qqq40s")
"""Locates a tensor: segment size, offset and size in bytes, and the segment's path."""


def attach(path: str, nbytes: int) -> Segment:
    """Map another member's segment. Raises GroupBroken if its process has exited, or else AddressError on failure."""
    try:
        return Segment.attach(path, nbytes)
    except AddressError as error:
        if Path(path).parents[1].exists():  # the process
            raise
        raise GroupBroken(f"a member is gone: {error}") from None


class SharedBuffers:
    """A member's own and mapped shared-memory tensors, which are valid until `close`."""

    def __init__(self) -> None:
        self._segments: dict[str, Segment] = {}
        self._paths: dict[int, str] = {}
        self._free: dict[int, list[Tensor]] = {}
        self._borrowed: list[Tensor] = []

    def empty(self, numel: int, dtype: torch.dtype) -> Tensor:
        """Allocate a tensor in a new segment. Raises AddressError if shared memory is unavailable."""
        segment = Segment.create(numel * dtype.itemsize)
        values = from_bytes(segment.view(0, segment.nbytes), dtype, (numel,))
        self._segments[segment.path] = segment
        self._paths[values.data_ptr()] = segment.path
        return values

    def borrow(self, numel: int, dtype: torch.dtype) -> Tensor:
        """Return a pooled buffer until `release_borrowed`. Sizes are rounded up by at most 25% to improve reuse."""
        nbytes = max(MIN_BYTES, numel * dtype.itemsize)
        step = 1 << (nbytes.bit_length() - 3)
        size = -(-nbytes // step) * step
        free = self._free.setdefault(size, [])
        buffer = free.pop() if free else self.empty(size, torch.uint8)
        self._borrowed.append(buffer)
        return buffer[: numel * dtype.itemsize].view(dtype)

    def release_borrowed(self) -> None:
        for buffer in self._borrowed:
            self._free[buffer.nbytes].append(buffer)
        self._borrowed.clear()

    def handle(self, values: Tensor) -> bytes:
        """Return a handle by which peers can map a tensor, or b"" unless it is contiguous and was allocated here."""
        base = values.untyped_storage().data_ptr()
        if (path := self._paths.get(base)) is None or not values.is_contiguous():
            return b""
        return HANDLE.pack(self._segments[path].nbytes, values.data_ptr() - base, values.nbytes, path.encode())

    def read(self, handle: bytes, dtype: torch.dtype) -> Tensor:
        """Map the tensor behind a handle. Raises the errors of `attach`."""
        segment_bytes, offset, nbytes, raw = HANDLE.unpack(handle)
        path = raw.rstrip(b"\0").decode()
        if path not in self._segments:
            self._segments[path] = attach(path, segment_bytes)
        return from_bytes(self._segments[path].view(offset, nbytes), dtype, (nbytes // dtype.itemsize,))

    def close(self) -> None:
        """Close the segments. Existing mappings in other processes stay valid."""
        for segment in self._segments.values():
            segment.close()
        for box in (self._segments, self._paths, self._free, self._borrowed):
            box.clear()
