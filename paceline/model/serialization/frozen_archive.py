"""Turn the frozen-weight archive into the final weights file, so that a large base is written to disk only once."""

import contextlib
import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from torch import Tensor

from paceline.model.serialization.tensor_writer import DTYPE_CODES
from paceline.model.tensor_bytes import as_bytes, dtype_name
from paceline.model.tensor_hashes import digest_of
from paceline.utils.atomic_files import ARCHIVE


def header_reserve(tensors: Mapping[str, Tensor]) -> dict[str, str]:
    """Return metadata that reserves space in the archive's header for the entries of all of a model's tensors."""
    return {"reserved": " " * (4096 + sum(len(name) + 100 for name in tensors))}


def start_writeback(path: Path) -> None:
    """Let the kernel write a file to disk during training, so that syncing it later takes no time."""
    if hasattr(os, "posix_fadvise"):
        with contextlib.suppress(OSError), path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def extend_archive(
    tensors: Mapping[str, Tensor], path: Path, metadata: Mapping[str, str], archived: Mapping[str, str]
) -> bool:
    """Append the missing tensors to the archive beside `path`, and rename it to `path`. Archived bytes do not move.

    Args:
        tensors: All tensors of the final file.
        path: The final file.
        metadata: The final file's metadata.
        archived: The digests of the archived tensors, by name.

    Returns:
        False if the caller has to write a new file, for example because checkpoints use the archive.
    """
    archive = path.with_name(ARCHIVE)
    if path.with_name("cuts").exists() or any(
        dtype_name(tensor.dtype) not in DTYPE_CODES for tensor in tensors.values()
    ):
        return False
    try:
        with archive.open("r+b") as file:
            header_bytes = int.from_bytes(file.read(8), "little")
            header = json.loads(file.read(header_bytes))
            if header.keys() != {"__metadata__", *archived} or not _is_current(archived, tensors, header):
                return False
            header["__metadata__"] = dict(metadata)
            start = end = max(header[name]["data_offsets"][1] for name in archived)
            missing = sorted(tensors.keys() - archived.keys(), key=lambda name: (-tensors[name].itemsize, name))
            for name in missing:
                header[name] = _entry(tensors[name]) | {"data_offsets": [end, end + tensors[name].nbytes]}
                end += tensors[name].nbytes
            text = json.dumps(header).encode()
            if len(text) > header_bytes or any(start % tensors[name].itemsize for name in missing):
                return False
            file.seek(8 + header_bytes + start)
            for name in missing:
                file.write(as_bytes(tensors[name]))
            file.truncate()
            file.seek(8)
            file.write(text.ljust(header_bytes))
            file.flush()
            os.fsync(file.fileno())
        archive.replace(path)
    except OSError, ValueError:
        return False
    return True


def _entry(tensor: Tensor) -> dict[str, Any]:
    return {"dtype": DTYPE_CODES[dtype_name(tensor.dtype)], "shape": list(tensor.shape)}


def _is_current(archived: Mapping[str, str], tensors: Mapping[str, Tensor], header: Mapping[str, Any]) -> bool:
    """Return whether every archived tensor belongs in the final file exactly as it is."""
    return all(
        name in tensors and _entry(tensors[name]).items() <= header[name].items() and digest_of(tensors[name]) == digest
        for name, digest in archived.items()
    )
