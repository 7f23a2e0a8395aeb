"""Tensors in unlinked temporary files, which the kernel can evict, for processes too small for the whole model."""

import ctypes
import mmap
import os
import tempfile
from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from math import prod

import torch
from torch import Tensor

from paceline.errors import SaveError
from paceline.utils.posix import libc

MIN_FILE_BYTES = 256 << 10
"""Smaller tensors stay in memory, because a process can map only so many files."""

_madvise = libc.madvise
_madvise.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)

is_offloading = False
"""Whether `offload` uses files. The ranks of a split worker set it."""


def empty(shape: Sequence[int], dtype: torch.dtype) -> Tensor:
    """Return an uninitialized CPU tensor, file-backed unless it is small. Raises SaveError if the disk is full."""
    nbytes = prod(shape) * dtype.itemsize
    if nbytes < MIN_FILE_BYTES:
        return torch.empty(tuple(shape), dtype=dtype, device="cpu")
    with temporary_file(nbytes) as path:
        raw = torch.from_file(path, shared=True, size=nbytes, dtype=torch.uint8, device="cpu")
    return raw.view(dtype).view(tuple(shape))


@contextmanager
def temporary_file(nbytes: int) -> Iterator[str]:
    """Yield the path of a new file, whose mappings outlive the block. Raises SaveError if the disk is full."""
    try:
        with tempfile.NamedTemporaryFile(prefix="paceline-") as file:
            if hasattr(os, "posix_fallocate"):  # A sparse file on a full disk would kill the process with SIGBUS.
                os.posix_fallocate(file.fileno(), 0, nbytes)
            yield file.name
    except OSError as error:
        what = f"cannot create a temporary file of {nbytes:,} bytes for a split model: {error}"
        raise SaveError(what, "set TMPDIR to a disk with room for the weights and optimizer state") from error


def offload(tensor: Tensor) -> Tensor:
    """Return a file-backed copy of a large CPU tensor if `is_offloading`, and otherwise the tensor itself."""
    if not is_offloading or tensor.nbytes < MIN_FILE_BYTES or not tensor.is_cpu or _is_mapped(tensor):
        return tensor
    return evict(empty(tensor.shape, tensor.dtype).copy_(tensor))


def evict(tensor: Tensor) -> Tensor:
    """Remove a file-backed tensor from this process's resident memory until its next use, and return it."""
    if _is_mapped(tensor):
        storage = tensor.untyped_storage()
        _madvise(storage.data_ptr(), storage.nbytes(), mmap.MADV_DONTNEED)
    return tensor


def is_whole_storage(tensor: Tensor, dtype: torch.dtype) -> bool:
    """Return whether a tensor can stand in for `empty(tensor.shape, dtype).copy_(tensor)`."""
    is_dense = tensor.is_cpu and tensor.is_contiguous() and not (tensor.is_conj() or tensor.is_neg())
    return is_dense and tensor.dtype == dtype and tensor.untyped_storage().nbytes() == tensor.nbytes


def in_own_files(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the tensors that map the user's files, so that keeping them takes neither memory nor temporary space."""
    private = without_files(tensors) if _edges_of_mapped_files() else tensors
    return {name: each for name, each in tensors.items() if name not in private and not _is_mapped(each)}


def without_files(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the tensors that take up memory of their own, because they map no file.

    A mapped storage cannot be resized, but neither can one that has been hashed or sent. Only Linux tells them apart.
    """
    fixed = {name: each for name, each in tensors.items() if each.is_cpu and not each.untyped_storage().resizable()}
    unknown = {name: each.data_ptr() for name, each in fixed.items() if not _is_mapped(each)}
    if unknown and (edges := _edges_of_mapped_files()):
        for name, address in unknown.items():
            if bisect_right(edges, address) % 2 == 0:
                del fixed[name]
    return {name: each for name, each in tensors.items() if name not in fixed}


def _edges_of_mapped_files() -> list[int]:
    """Return the start and the end of each range of addresses that maps a file, in ascending order."""
    try:
        with open("/proc/self/maps", "rb") as file:
            rows = [line.split(None, 5) for line in file]
    except OSError:
        return []
    return [int(edge, 16) for span, _, _, _, inode, *_ in rows if int(inode) for edge in span.split(b"-")]


def _is_mapped(tensor: Tensor) -> bool:
    return tensor.untyped_storage().filename is not None
