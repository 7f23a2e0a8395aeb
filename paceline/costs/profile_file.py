"""Read and write hardware profiles as TOML, and find the built-in ones."""

import contextlib
import dataclasses
import functools
import os
import re
from collections.abc import Collection, Mapping
from pathlib import Path
from types import NoneType, UnionType
from typing import Any, Literal, get_args, get_origin, get_type_hints

import msgspec

from paceline.costs import units
from paceline.costs.hardware import DTYPES, Profile
from paceline.errors import JobError, nearest
from paceline.utils.user_input import canonical, read_toml

SHIPPED = Path(__file__).with_name("profiles")
UNITS = {
    "bytes_per_s$": units.BytesPerSecond, "bits_per_s$": units.BitsPerSecond, "_bytes$": units.Bytes,
    "_s$": units.Seconds, "_w$": units.Watts, "_flops": units.FlopsPerSecond,
}  # fmt: skip


def load(path: str | os.PathLike[str]) -> Profile:
    """The profile in a TOML file. Raises JobError when it is missing, is not TOML, or has a wrong key or value."""
    shown = os.fspath(path)
    if not os.path.exists(os.path.expanduser(shown)):
        raise JobError(f"no hardware profile {shown!r}", "make one with `paceline bench`")
    table = read_toml(path, "hardware profile")
    try:
        return from_table(table)
    except JobError as error:
        raise JobError(f"{shown}: {error.what}", error.fix) from None


def shipped() -> tuple[str, ...]:
    """Return the names of the built-in profiles.

    >>> "a100" in shipped()
    True
    """
    return tuple(sorted(path.stem for path in SHIPPED.glob("*.toml")))


def find(name: str) -> Profile:
    """Load a built-in profile by name, or a TOML file by path. Raises JobError if there is neither."""
    return load(place(name))


def place(name: str) -> Path:
    """Resolve a profile's name or path to its file. Raises JobError for an unknown name."""
    name = canonical(name, shipped(), {"a100-80gb": "a100", "h100-80gb": "h100", "cpu": "cpu-host"})
    if name in shipped():
        return SHIPPED / f"{name}.toml"
    if not name.lower().endswith(".toml"):
        raise JobError(f"no hardware {name!r}", f"{nearest(name, list(shipped()))}; or give a profile's path")
    return Path(name)


def dump(profile: Profile, path: str | os.PathLike[str]) -> None:
    """Atomically write a profile as TOML. Raises JobError if the file cannot be written."""
    import tempfile

    target = Path(os.path.realpath(path))
    temporary = ""
    try:
        with tempfile.NamedTemporaryFile("w", encoding="utf-8", dir=target.parent, delete=False) as file:
            temporary = file.name
            file.write(to_toml(profile))
        os.chmod(temporary, 0o644)
        os.replace(temporary, target)
    except OSError as error:
        with contextlib.suppress(OSError):
            if temporary:
                os.unlink(temporary)
        raise JobError(f"cannot write {os.fspath(path)!r}: {error.strerror}", "give another path") from None


def to_toml(profile: Profile) -> str:
    """The profile as a TOML document."""
    import tomlkit

    return tomlkit.dumps(to_table(profile))


def to_table(value: Any) -> dict[str, Any]:
    """Convert a profile or one of its entries to plain values, omitting empty fields."""
    table = {f.name: getattr(value, f.name) for f in dataclasses.fields(value)}
    return {key: _plain(item) for key, item in table.items() if item not in (None, (), {})}


def from_table(table: Mapping[str, Any]) -> Profile:
    """Build a profile from plain values. Raises JobError with the key path of an invalid or missing value."""
    return _build(Profile, table, "")


def _plain(value: Any) -> Any:
    if dataclasses.is_dataclass(value):
        return to_table(value)
    if isinstance(value, dict):
        return {key: _plain(item) for key, item in value.items()}
    return [_plain(item) for item in value] if isinstance(value, tuple) else value


def _build[T](cls: type[T], table: Any, where: str) -> T:
    """Build one dataclass. `where` is the key prefix for error messages."""
    types: dict[str, Any] = _types(cls)  # type: ignore[arg-type]
    table = _respell(table, where.rstrip("."), types)
    for key in table:
        if key not in types:
            raise JobError(f"unknown key {where + str(key)!r}", nearest(str(key), list(types)))
    for f in dataclasses.fields(cls):  # type: ignore[arg-type]
        required = f.default is dataclasses.MISSING and f.default_factory is dataclasses.MISSING
        if required and f.name not in table:
            raise JobError(f"{where}{f.name} is missing", f"add it to the {cls.__name__.lower()} table")
    values = {key: _value(types[key], value, f"{where}{key}") for key, value in table.items()}
    try:
        return cls(**values)
    except JobError as error:
        raise JobError(f"{where}{error.what}", error.fix) from None


def _respell(table: Any, where: str, keys: Collection[str], synonyms: dict[str, str] | None = None) -> dict[str, Any]:
    if not isinstance(table, Mapping):
        raise JobError(f"{where} = {table!r}", "give a table")
    respelled = {canonical(str(key), keys, synonyms): value for key, value in table.items()}
    if len(respelled) < len(table):
        raise JobError(f"one key is spelled in two ways among {', '.join(table)}", "give each key once")
    return respelled


def _value(kind: Any, value: Any, where: str) -> Any:
    if get_origin(kind) is UnionType:
        kind = next(option for option in get_args(kind) if option is not NoneType)
    if dataclasses.is_dataclass(kind):
        return _build(kind, value, f"{where}.")  # type: ignore[arg-type]
    if get_origin(kind) is dict:
        dtypes = DTYPES if where.endswith("_flops") else {}  # The keys of a `spread` name figures, and stay.
        value = _respell(value, where, dtypes.values(), dtypes)
        return {key: _value(get_args(kind)[1], item, f"{where}.{key}") for key, item in value.items()}
    if get_origin(kind) is Literal:
        return units.choice(where, value, get_args(kind))
    inner = get_args(kind)[0] if get_origin(kind) is tuple else None
    if inner is not None and dataclasses.is_dataclass(inner):
        if not isinstance(value, list):
            raise JobError(f"{where} = {value!r}", f"write each table below [[{where}]]")
        return tuple(_build(inner, item, f"{where}[{i}].") for i, item in enumerate(value))  # type: ignore[arg-type]
    try:
        if kind in (int, float) and isinstance(value, str) and not value[-1:].isdigit():
            value = next((kind(unit(value)) for pattern, unit in UNITS.items() if re.search(pattern, where)), value)
        return msgspec.convert(value, kind, strict=False)
    except (msgspec.ValidationError, units.UnitError) as error:
        raise JobError(f"{where} = {value!r}", str(error)) from None


@functools.cache
def _types(cls: type) -> dict[str, Any]:
    hints = get_type_hints(cls)
    return {f.name: hints[f.name] for f in dataclasses.fields(cls)}
