"""Tensors on disk, as safetensors."""

from __future__ import annotations

import contextlib
import json
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path

from torch import Tensor

from paceline.errors import SaveError
from paceline.state import streamed
from paceline.state.layout import WIDTHS
from paceline.state.tensors import as_bytes, dtype_name


def save_tensors(tensors: Mapping[str, Tensor], path: Path, metadata: Mapping[str, str] | None = None) -> None:
    """Write tensors of any layout, on any device: the whole file or none. Raises SaveError; what cannot be written
    to `path` is then among the temporary files, if it can be, and the error says where."""
    try:
        write_tensors(tensors, path, metadata)
    except SaveError as error:
        spare = _spare(tensors, path.name, metadata)
        raise SaveError(error.what, f"it is in {spare} instead" if spare else error.fix) from error


def _spare(tensors: Mapping[str, Tensor], name: str, metadata: Mapping[str, str] | None) -> Path | None:
    """Write among the temporary files; where, or None if that fails too."""
    with contextlib.suppress(OSError):
        folder = Path(tempfile.mkdtemp(prefix="paceline-"))
        try:
            write_tensors(tensors, folder / name, metadata)
            return folder / name
        except SaveError:
            folder.rmdir()
    return None


def write_tensors(
    tensors: Mapping[str, Tensor], path: Path, metadata: Mapping[str, str] | None = None, synced: bool = True
) -> None:
    """Write the file atomically, copying at most one tensor at a time. Raises SaveError."""
    items = [streamed.Item(name, dtype_name(t.dtype), tuple(t.shape), _lazy_bytes(t)) for name, t in tensors.items()]
    for item in items:
        if item.dtype not in WIDTHS:
            raise SaveError(f"cannot write {item.key}, which is {item.dtype}", f"use one of {', '.join(WIDTHS)}")
    pairs = [item.key for item in items if item.dtype == "complex128"]  # stored as pairs of float64
    header = {"complex128": json.dumps(pairs)} if pairs else {}
    streamed.write(path, items, header | dict(metadata or {}), synced, checksum=False)


def _lazy_bytes(tensor: Tensor) -> Iterator[memoryview]:
    yield as_bytes(tensor)
