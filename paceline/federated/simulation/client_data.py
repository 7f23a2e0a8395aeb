"""Turn the `data` argument of `simulate` into client names and a function from a client's index to its data."""

from __future__ import annotations

import glob
import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from paceline.errors import DataError


def resolve(data: Any) -> tuple[list[str], Callable[[int], Any]]:
    """Return the names, or no names if `data` leaves the number of clients open. Raises DataError."""
    if data is None or callable(data):
        return [], data or (lambda _: None)
    if isinstance(data, str | os.PathLike):
        paths = sorted(glob.glob(pattern := os.path.abspath(os.path.expanduser(data))))
        if not paths:
            raise DataError(f"no file matches data = {pattern!r}", 'give a pattern such as "sites/*.csv"')
        names = [Path(path).stem for path in paths]
        if len(set(names)) < len(names):
            common = os.path.commonpath(paths)
            names = [os.path.relpath(path, common) for path in paths]
        return names, paths.__getitem__
    if not isinstance(data, Mapping | Sequence) or not data:
        what = "data is empty" if isinstance(data, Mapping | Sequence) else f"data is a {type(data).__name__}"
        raise DataError(what, "give a list or dict with one entry for each client; `partitions` splits a data set")
    keys = list(data if isinstance(data, Mapping) else range(len(data)))
    names = [str(key) for key in keys]
    if len(set(names)) < len(names):
        raise DataError("two keys of data are the same as text", "give each client a unique name")
    return names, lambda index: data[keys[index]]


def as_paths(data: Any) -> Any:
    """Return `data` if it names files, which a resumed run can read again. Other data is never stored."""
    if isinstance(data, str | os.PathLike):
        return os.path.abspath(os.path.expanduser(data))
    entries = data.items() if isinstance(data, dict) else list(enumerate(data)) if isinstance(data, list) else []
    if all(isinstance(value, str) and os.path.exists(value) for _, value in entries):
        return {str(key): value for key, value in entries}
    return None
