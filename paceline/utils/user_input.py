"""Read what users type and save: spellings of choices, and TOML or JSON files of limited size and nesting."""

import codecs
import io
import json
import os
import re
import tomllib
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from paceline.errors import JobError

MAX_FILE_BYTES = 16_000_000
MAX_NESTING = 32


def canonical(word: str, choices: Iterable[str], synonyms: Mapping[str, str] | None = None) -> str:
    """Return the choice that `word` spells, ignoring case, spaces, hyphens and underscores; otherwise `word` itself.

    >>> canonical("All-Reduce", ["allreduce"]), canonical("SYNC", ["bsp"], {"sync": "bsp"}), canonical("x", ["y"])
    ('allreduce', 'bsp', 'x')
    """
    known = {**(synonyms or {}), **{choice: choice for choice in choices}}
    return known.get(word) or {_fold(key): value for key, value in known.items()}.get(_fold(word), word)


def _fold(word: str) -> str:
    return re.sub(r"(?<=\w)[-_]|\s", "", word).lower()


def read_toml(path: str | os.PathLike[str], kind: str) -> dict[str, Any]:
    """Read a TOML file. Raises JobError, which calls the file a `kind`, such as "job file"."""
    return _read(os.fspath(path), kind, "TOML", tomllib.loads)


def read_json(path: str | os.PathLike[str], kind: str) -> Any:
    """Read a JSON file. Raises JobError, which calls the file a `kind`."""
    return _read(os.fspath(path), kind, "JSON", json.loads)


def _read(path: str, kind: str, language: str, loads: Callable[[str], Any]) -> Any:
    try:
        with open(os.path.expanduser(path), "rb") as file:
            data = file.read(MAX_FILE_BYTES + 1)
    except OSError as error:
        raise JobError(f"no {kind} {path!r}: {error.strerror}", f"give the path of a {language} file") from None
    if len(data) > MAX_FILE_BYTES:
        raise JobError(f"{path} exceeds the limit of {MAX_FILE_BYTES // 10**6} MB", f"check that it is a {kind}")
    try:
        encoding = "utf-16" if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig"
        text = io.TextIOWrapper(io.BytesIO(data), encoding).read()  # This also converts CR and CRLF line endings.
        return parse_nested(text, loads, path)
    except ValueError as error:
        raise JobError(f"{path} is not {language}: {error}", f"save it as valid {language} in UTF-8") from None


def parse_nested(text: str, loads: Callable[[str], Any], name: str) -> Any:
    """Return `loads(text)`. Raises JobError if the result is nested too deeply."""
    try:
        value = loads(text)
    except RecursionError:
        raise _too_deep(name) from None
    check_nesting(value, name)
    return value


def check_nesting(value: Any, name: str, depth: int = 0) -> None:
    """Raise JobError if lists and tables are nested more than MAX_NESTING deep, or contain themselves."""
    if isinstance(value, Mapping | list | tuple):
        if depth >= MAX_NESTING:
            raise _too_deep(name)
        for item in value.values() if isinstance(value, Mapping) else value:
            check_nesting(item, name, depth + 1)


def _too_deep(name: str) -> JobError:
    return JobError(f"{name} is nested more than {MAX_NESTING} levels deep", "flatten its lists and tables")
