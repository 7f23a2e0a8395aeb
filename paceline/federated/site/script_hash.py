"""Identify a site's script, so that sites can compare theirs and operators can approve one."""

import hashlib
import inspect
import os
import textwrap
from pathlib import Path
from typing import Any


def file_hash(path: str | os.PathLike[str]) -> str:
    """Return the `content_hash` of a file. Raises OSError."""
    return content_hash(Path(path).read_bytes())


def content_hash(content: bytes) -> str:
    """Return the SHA-256 that `sha256sum` prints, but with Windows line ends read as Unix ones."""
    return hashlib.sha256(content.replace(b"\r\n", b"\n")).hexdigest()


def function_hash(function: Any) -> str:
    """Return the SHA-256 of a named function's source, or "" if it has none."""
    if not inspect.isfunction(function) or function.__name__ == "<lambda>":
        return ""
    try:
        return hashlib.sha256(textwrap.dedent(inspect.getsource(function)).encode(errors="replace")).hexdigest()
    except OSError, SyntaxError, TypeError:
        return ""
