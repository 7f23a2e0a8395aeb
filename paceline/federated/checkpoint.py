"""The server's checkpoint: one safetensors file with the tensors of `State`, and its other fields as JSON."""

import dataclasses
import zlib
from pathlib import Path

import msgspec
import torch
from safetensors import SafetensorError, safe_open

from paceline.errors import SaveError
from paceline.federated.messages import Tensors
from paceline.federated.server import State
from paceline.model.serialization.tensor_file import FORMAT_KEY, check_format, write_tensors
from paceline.model.tensor_bytes import as_bytes

FORMAT_VERSION = 2
TENSOR_FIELDS = ("weights", "algorithm", "best_weights")


def save(state: State, path: Path, synced: bool = True) -> None:
    """Replace the file atomically. Raises SaveError."""
    tensors = {f"{field}/{name}": value for field in TENSOR_FIELDS for name, value in getattr(state, field).items()}
    plain = dataclasses.replace(state, weights={}, algorithm={}, best_weights={})
    text = msgspec.json.encode((list(tensors), plain)).decode()
    metadata = {FORMAT_KEY: str(FORMAT_VERSION), "state": text, "crc32": _checksum(text, tensors)}
    write_tensors(tensors, path, metadata, synced)


def load(path: Path) -> State:
    """Read a checkpoint. Raises SaveError if it is missing, damaged or of a newer format."""
    try:
        with safe_open(path, framework="pt") as file:
            metadata = file.metadata() or {}
            check_format(path, metadata, FORMAT_VERSION)
            keys, state = msgspec.json.decode(metadata["state"], type=tuple[list[str], State])
            tensors = {key: file.get_tensor(key).clone() for key in keys}
        if metadata["crc32"] != _checksum(metadata["state"], tensors):
            raise ValueError("its checksum does not match")
        pairs = msgspec.json.decode(metadata.get("complex128", "[]"))
    except (OSError, SafetensorError, KeyError, ValueError, msgspec.DecodeError) as error:
        raise SaveError(f"cannot read the checkpoint {path}: {error}", "restore it from a backup") from None
    for key, value in tensors.items():
        field, _, name = key.partition("/")
        getattr(state, field)[name] = torch.view_as_complex(value) if key in pairs else value
    return state


def _checksum(text: str, tensors: Tensors) -> str:
    crc = zlib.crc32(text.encode())
    for tensor in tensors.values():
        crc = zlib.crc32(as_bytes(tensor), crc)
    return str(crc)
