"""Verify a checkpoint's manifest, files and tensors. The launcher uses this module, so it does not import PyTorch."""

import contextlib
import json
import zlib
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import msgspec

from paceline.errors import JobError, SaveError
from paceline.protocol import messages as m
from paceline.protocol.manifest import BASE_FORMAT, FILE_NAME, Manifest, Range
from paceline.utils.atomic_files import ARCHIVE, BASE_KEY

CHUNK_BYTES = 1 << 22

MAX_HEADER_BYTES = 100_000_000
"""The safetensors library refuses a longer header."""

FIX = "resume from another checkpoint"


def encode_manifest(manifest: Manifest) -> bytes:
    """Return the manifest as JSON, with the checksum of its other keys under `crc32`."""
    fields = msgspec.json.decode(msgspec.json.encode(manifest))
    if not manifest.training_stage:
        del fields["training_stage"]
    return msgspec.json.format(msgspec.json.encode(fields | {"crc32": _json_checksum(fields)}))


def read_manifest(path: Path) -> Manifest:
    """Raise SaveError for a damaged manifest, and JobError for one that a newer release wrote."""
    try:
        data = path.read_bytes()
        fields = msgspec.json.decode(data, type=dict)  # A newer manifest may have another shape.
        version = fields.get("format", 1)
        crc = fields.pop("crc32", None)
        if isinstance(version, int) and version > BASE_FORMAT:
            what = f"the checkpoint {path.parent} has format {version}, and this release reads up to {BASE_FORMAT}"
            raise JobError(what, "upgrade paceline")
        if (crc is not None or version not in (1, 2)) and crc != _json_checksum(fields):
            raise SaveError(f"{path.name} has a wrong checksum", FIX)
        manifest = msgspec.json.decode(data, type=Manifest)
    except (OSError, UnicodeError, msgspec.DecodeError) as error:
        raise SaveError(f"{path.name} cannot be read: {error}", FIX) from error
    if crc is not None and (unknown := fields.keys() - set(Manifest.__struct_fields__)):
        raise JobError(f"the checkpoint {path.parent} has the unknown key {min(unknown)!r}", "upgrade paceline")
    for part in manifest.parts:
        if not FILE_NAME.fullmatch(part.file):
            raise SaveError(f"{path.name} lists {part.file!r}, which is not the name of a checkpoint file", FIX)
    return manifest


def verify(folder: Path, manifest: Manifest) -> None:
    """Raise SaveError unless all files match the manifest, and together hold every element of the model."""
    numels = {t.name: t.numel for t in manifest.spec.tensors} | {b.name: b.numel for b in manifest.spec.buffers}
    stored = defaultdict[tuple[str, str], list[Range]](list, {(name, ""): [] for name in numels})
    for part in manifest.parts:
        verify_file(folder, part)
        for span in _metadata(folder / part.file, "spans") if part.file != ARCHIVE else ():
            if not span["once"] and span["field"] != "held":  # These need not cover their tensor.
                stored[span["name"], span["field"]].append((span["start"], span["stop"]))
    for (name, field), ranges in stored.items():
        if (field or name not in manifest.archived) and not _covers(ranges, numels.get(name, 0)):
            raise SaveError(f"its files lack {field or 'values'} of {name}", FIX)


def verify_file(folder: Path, part: m.CheckpointFile) -> None:
    """Raise SaveError unless a file has the recorded size and checksum."""
    try:
        nbytes, crc = checksum(folder / part.file)
    except OSError as error:
        raise SaveError(f"{part.file} cannot be read: {error.strerror}", FIX) from error
    if nbytes != part.nbytes:
        raise SaveError(f"{part.file} has {nbytes} bytes instead of {part.nbytes}", FIX)
    if crc != part.crc32:
        raise SaveError(f"{part.file} has a wrong checksum", FIX)


def checksum(path: Path) -> tuple[int, int]:
    """Return a file's size and CRC-32."""
    size = crc = 0
    with path.open("rb") as file:
        while chunk := file.read(CHUNK_BYTES):
            size += len(chunk)
            crc = zlib.crc32(chunk, crc)
    return size, crc


def _json_checksum(fields: dict[str, Any]) -> int:
    return zlib.crc32(json.dumps(fields, sort_keys=True).encode())


def refers_to_base(archive: Path) -> bool:
    """Return whether an archive leaves tensors to the files of a pretrained model."""
    with contextlib.suppress(SaveError):
        return bool(_metadata(archive, BASE_KEY))
    return False


def _metadata(path: Path, key: str) -> list[Any]:
    """Return a JSON list or the keys of a JSON object in a file's header, or an empty list."""
    try:
        with path.open("rb") as file:
            if (nbytes := int.from_bytes(file.read(8), "little")) > MAX_HEADER_BYTES:
                raise SaveError(f"{path.name} has a header of {nbytes} bytes, which safetensors cannot read", FIX)
            return list(json.loads(json.loads(file.read(nbytes))["__metadata__"].get(key, "[]")))
    except (OSError, LookupError, TypeError, ValueError) as error:
        raise SaveError(f"{path.name} cannot be read: {error}", FIX) from error


def _covers(ranges: Iterable[Range], numel: int) -> bool:
    end = 0
    for start, stop in sorted(ranges):
        if start <= end:
            end = max(end, stop)
    return end >= numel
