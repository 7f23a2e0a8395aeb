"""Write a dict of tensors as a safetensors file, and check a file's format version."""

import contextlib
import json
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path

from torch import Tensor

from paceline.errors import SaveError
from paceline.model.layout import ITEMSIZES
from paceline.model.serialization import tensor_writer
from paceline.model.tensor_bytes import bytes_to_read, dtype_name

FORMAT_KEY = "paceline.format_version"
"""The metadata key for the format version of weights and table files. Files without it have version 1."""


def check_format(path: Path, metadata: Mapping[str, str] | None, supported: int) -> None:
    """Raise SaveError unless the file's format version is between 1 and `supported`."""
    version = (metadata or {}).get(FORMAT_KEY, "1")
    if version not in map(str, range(1, supported + 1)):
        what = f"{path} has format version {version}, but this release reads up to version {supported}"
        raise SaveError(what, "upgrade paceline")


def save_tensors(tensors: Mapping[str, Tensor], path: Path, metadata: Mapping[str, str] | None = None) -> None:
    """Write the file atomically. On failure, try a temporary directory, and raise a SaveError that names the copy."""
    try:
        write_tensors(tensors, path, metadata)
    except SaveError as error:
        spare = _write_fallback(tensors, path.name, metadata)
        raise SaveError(error.what, f"it is in {spare} instead" if spare else error.fix) from error


def _write_fallback(tensors: Mapping[str, Tensor], name: str, metadata: Mapping[str, str] | None) -> Path | None:
    """Write to a temporary directory. Return the path, or None if that fails too."""
    with contextlib.suppress(OSError):
        folder = Path(tempfile.mkdtemp(prefix="paceline-"))
        try:
            write_tensors(tensors, folder / name, metadata)
            return folder / name
        except SaveError:
            folder.rmdir()
    return None


def write_tensors(
    tensors: Mapping[str, Tensor],
    path: tensor_writer.Destination,
    metadata: Mapping[str, str] | None = None,
    synced: bool = True,
) -> None:
    """Write the file atomically, copying at most one tensor at a time. Raises SaveError."""
    items = [
        tensor_writer.Item(name, dtype_name(t.dtype), tuple(t.shape), _lazy_bytes(t)) for name, t in tensors.items()
    ]
    for item in items:
        if item.dtype not in ITEMSIZES:
            raise SaveError(f"cannot write {item.key}, which is {item.dtype}", f"use one of {', '.join(ITEMSIZES)}")
    pairs = [item.key for item in items if item.dtype == "complex128"]  # stored as pairs of float64
    header = {"complex128": json.dumps(pairs)} if pairs else {}
    tensor_writer.write(path, items, header | dict(metadata or {}), synced, checksum=False)


def _lazy_bytes(tensor: Tensor) -> Iterator[memoryview]:
    yield bytes_to_read(tensor)
