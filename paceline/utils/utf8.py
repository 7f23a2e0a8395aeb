"""Recover UTF-8 text from arguments and file names that Python decoded under another locale."""

import datetime
from typing import Any

import msgspec

from paceline.errors import JobError

PLAIN = (bytes, datetime.datetime, datetime.date, datetime.time)


def pack(value: msgspec.Struct) -> bytes:
    """Encode a struct as msgpack. Raises JobError for text that is not valid UTF-8."""
    try:
        return msgspec.msgpack.encode(value)
    except UnicodeEncodeError:
        return msgspec.msgpack.encode(to_utf8(msgspec.to_builtins(value, builtin_types=PLAIN)))


def to_utf8(value: Any) -> Any:
    """Decode surrogate escapes as UTF-8 in every string of a nested value.

    >>> to_utf8({"name": ["Jos\\udcc3\\udca9", 1]})
    {'name': ['José', 1]}
    """
    if isinstance(value, dict):
        return {to_utf8(key): to_utf8(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [to_utf8(item) for item in value]
    if not isinstance(value, str):
        return value
    try:
        return value.encode("utf-8", "surrogateescape").decode("utf-8")
    except UnicodeError:
        raise JobError(f"{value!r} is not valid UTF-8", "change the value, or rename the file") from None
