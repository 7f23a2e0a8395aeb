"""A lasting site's TOML file: its key and data, its limits, and the scripts that a server may select."""

import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path, PurePath
from typing import Any

from paceline.config.values import convert, field_types
from paceline.errors import JobError, nearest
from paceline.federated.boundary import LimitError, Limits
from paceline.federated.deployment import keys
from paceline.utils.user_input import read_toml

SHARED_KEYS = {"data": Any, "args": dict[str, Any], "argv": list[str], "allow": dict[str, Any]}
"""These apply to all scripts at the top of the file, and to one script in its table."""

SITE_KEYS = {"key": str, "folder": str, "address": str, "seed": int, "limits": dict[str, Any]}
SCRIPT_KEYS = {"path": str, "sha256": str, "files": dict[str, str]}


@dataclass(frozen=True)
class ListedScript:
    """A script that may run, with all that the site gives it. `hashes` has the script's file and its further files."""

    name: str
    file: Path
    function: str
    hashes: dict[Path, str]
    data: Any
    args: dict[str, Any]
    argv: list[str]
    limits: Limits


@dataclass(frozen=True)
class SiteFile:
    """The content of a site file. Its paths are relative to the file's folder."""

    key: Path
    folder: Path | None
    address: str
    seed: int | None
    scripts: dict[str, ListedScript]

    def select(self, asked: str) -> ListedScript:
        """Return the script with this name, or with this file name, as in `train.py:fit`. Raises LimitError."""
        if asked in self.scripts:
            return self.scripts[asked]
        file, _, function = PurePath(asked).name.partition(":")
        found = [
            each
            for each in self.scripts.values()
            if not asked or (each.file.name, each.function) == (file, function or "train")
        ] or [each for each in self.scripts.values() if each.file.name == file and not function]
        if len(found) == 1:
            return found[0]
        what = f"lists {'several scripts' if found else 'no script'} {asked!r}" if asked else "lists several scripts"
        raise LimitError(f"this site {what}", f"set the server's --script to one of: {', '.join(self.scripts)}")


def read(path: Path) -> SiteFile:
    """Read a site file, without opening the files that it names. Raises JobError."""
    table = read_toml(path, "site file")
    try:
        site = _checked(table, SITE_KEYS | SHARED_KEYS | {"scripts": dict[str, Any]})
        if not site.get("key"):
            raise JobError("there is no `key`", 'name the site\'s key file, as in key = "north.key"')
        if not site.get("scripts"):
            raise JobError("no script is listed", "add a table such as [scripts.heart], with `path` and `sha256`")
        scripts = {name: _script(name, site, path.parent) for name in site["scripts"]}
    except JobError as error:
        raise JobError(f"{path}: {error.what}", error.fix) from None
    folder = _beside(path.parent, site["folder"]) if site.get("folder") else None
    return SiteFile(_beside(path.parent, site["key"]), folder, site.get("address", ""), site.get("seed"), scripts)


def limits_from(table: Mapping[str, Any], **more: Any) -> Limits:
    """Return the limits that flags or a TOML table spell. Raises JobError."""
    table = dict(table)
    if isinstance(table.get("local_layers"), str):
        table["local_layers"] = table["local_layers"].replace(",", " ").split()
    kinds = {name: kind for name, kind in field_types(Limits).items() if name not in more}
    return Limits(**_checked(table, kinds, "limits."), **more)


def _script(name: str, site: dict[str, Any], base: Path) -> ListedScript:
    where = f"scripts.{name}"
    if not keys.is_name(name):
        raise JobError(f"invalid script name {name!r}", "use up to 64 letters, digits, dots, hyphens and underscores")
    own = _checked(convert(where, dict[str, Any], site["scripts"][name]), SCRIPT_KEYS | SHARED_KEYS, f"{where}.")
    place, _, function = own.get("path", "").partition(":")
    if not place.endswith(".py"):
        raise JobError(f"{where}.path = {own.get('path', '')!r}", 'give a file, as in "train.py" or "train.py:fit"')
    file = _beside(base, place)
    hashes = {_beside(base, each): sha256 for each, sha256 in own.get("files", {}).items()}
    allow = _rules(site.get("allow", {})) | _rules(own.get("allow", {}))
    return ListedScript(
        name,
        file,
        function or "train",
        hashes | {file: own.get("sha256", "")},
        own.get("data", site.get("data")),
        site.get("args", {}) | own.get("args", {}),
        own.get("argv", site.get("argv", [])),
        limits_from(site.get("limits", {}), allow=allow, strict=True),
    )


def _checked(table: dict[str, Any], kinds: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    for key in table:
        if key not in kinds:
            raise JobError(f"unknown key {prefix + key!r}", nearest(key, list(kinds)))
    return {key: convert(prefix + key, kinds[key], value) for key, value in table.items()}


def _rules(allow: dict[str, Any]) -> dict[str, Any]:
    """Return rules by their dotted names. TOML reads an unquoted `args.lr` as a nested table."""
    nested = convert("allow.args", dict[str, Any], allow.get("args", {}))
    rules = {name: rule for name, rule in allow.items() if name != "args"}
    return rules | {f"args.{name}": rule for name, rule in nested.items()}


def _beside(base: Path, text: str) -> Path:
    return Path(os.path.realpath(base / os.path.expanduser(text)))
