"""What a site declares about its data, and the digests by which sites verify that they still agree."""

import hashlib
import re
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Annotated, Any

import msgspec
from msgspec import Meta, Struct

from paceline.errors import DataError, nearest

MAX_NAME = 200
Name = Annotated[str, Meta(max_length=MAX_NAME)]

_NUMBER = re.compile(r"\s*[-+]?[\d.]*\d[\d.]*([eE][-+]?\d+)?\s*")


class Declaration(Struct, frozen=True, forbid_unknown_fields=True):
    """The arguments of `worker.declare`. `units` is sorted by column."""

    columns: tuple[Name, ...] = ()
    labels: tuple[Name, ...] = ()
    units: dict[Name, Name] = {}


def declare(columns: Iterable[Any], labels: Iterable[Any], units: Mapping[str, str]) -> Declaration:
    """Validate a declaration. Raises DataError, also for values that look like records instead of names."""
    found = Declaration(names("columns", columns), names("labels", labels))
    is_numbered = found.columns == tuple(map(str, range(len(found.columns))))
    if not is_numbered and 3 * sum(bool(_NUMBER.fullmatch(each)) for each in found.columns) > len(found.columns):
        what = "the declared columns are numbers, as when a file without a header is read, and would disclose a record"
        raise DataError(what, "give the columns names")
    if not isinstance(units, Mapping):
        raise DataError(f"units is a {type(units).__name__}", 'give a dict by column, such as {"age": "years"}')
    for column, unit in units.items():
        if found.columns and text_of(column) not in found.columns:
            raise DataError(f"units has {column!r}, which is not a column", nearest(str(column), list(found.columns)))
        names("units", [column]), names("units", [unit])
    return msgspec.structs.replace(found, units=dict(sorted((text_of(k), text_of(v)) for k, v in units.items())))


def names(argument: str, values: Iterable[Any]) -> tuple[str, ...]:
    """Return distinct names as text. Raises DataError."""
    if isinstance(values, str | bytes | set | frozenset) or not isinstance(values, Iterable):
        raise DataError(f"{argument} is a {type(values).__name__}", "give a list of names, in their order")
    texts = tuple(map(text_of, values))
    if repeated := [text for text, count in Counter(texts).items() if count > 1]:
        raise DataError(f"{argument} has {repeated[0]!r:.60} more than once", "list each name once, not for each row")
    if long := [text for text in texts if len(text) > MAX_NAME]:
        raise DataError(f"{argument} has the name {long[0]!r:.60}...", f"use at most {MAX_NAME} characters")
    return texts


def text_of(value: Any) -> str:
    """Return a name or label as text, which is the same for 1, 1.0, True and a tensor of these."""
    value = value.tolist() if hasattr(value, "tolist") else value
    if isinstance(value, bool) or (isinstance(value, float) and value.is_integer()):
        value = int(value)
    return str(value).encode(errors="backslashreplace").decode()


def agreement(declaration: Declaration, adapter: str) -> dict[str, str]:
    """Return a short digest of each part."""
    parts = msgspec.structs.asdict(declaration) | {"adapter": adapter}
    return {name: hashlib.sha256(msgspec.json.encode(part)).hexdigest()[:16] for name, part in parts.items()}
