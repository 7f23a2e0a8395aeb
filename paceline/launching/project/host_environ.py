"""On a host, give `os.environ` the first machine's value of each setting when the program first reads it.

A variable that the program never reads thus never leaves the first machine. The host knows only digests of the names.
They are in the variable `UNREAD`, so a child process continues where its parent was.

`sitecustomize.py` loads this file by its path in any Python of a command, so it uses only the standard library.
"""

from __future__ import annotations

import ast
import functools
import hashlib
import json
import os
import re
import socket
import sys
import time
from collections.abc import Iterable, Iterator
from types import CodeType, FrameType
from typing import Any

FIRST_MACHINE = "PACELINE_FIRST_MACHINE"
"""Holds the seconds to wait for an answer, and the Unix socket at which the agent passes questions on."""

UNREAD = "PACELINE_UNREAD"
"""Holds the result of `unread_entry` for each variable that the first machine may have with another value."""

RETRY_S = 0.2
MAX_TEXT_CHARACTERS = 200
"""A longer string in a library is documentation."""

WORD = re.compile(r"[A-Za-z_]\w*", re.ASCII)


def digest(text: str) -> str:
    return hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()[:12]


def digests_of(name: str) -> list[str]:
    """Return the digest of a name, followed by those of the words by which a search of all variables may find it."""
    upper = name.upper()
    prefixes = [upper[: index + 1] for index, character in enumerate(upper) if index and character == "_"]
    return [digest(each) for each in dict.fromkeys([name, upper, *prefixes])]


def unread_entry(digests: Iterable[str], own_value: str | None) -> str:
    """Describe a variable for `UNREAD`. Its `own_value` on the host shows later whether a launcher has changed it."""
    return ":".join([digest(repr(own_value)), *digests])


def choose(own: str | None, first: str | None) -> str | None:
    """Return the first machine's value, unless the host's own says where it keeps a folder, such as its data."""
    is_own_folder = own is not None and os.path.isabs(own) and os.path.isdir(own)
    is_usable = first is not None and (not os.path.isabs(first) or os.path.exists(first))
    return own if is_own_folder and not is_usable else first


def ask(where: str, question: dict[str, Any]) -> Any:
    """Return the first machine's answer. `where` is the value of `FIRST_MACHINE`. Raises OSError."""
    seconds, _, path = where.partition(" ")
    deadline_s = time.monotonic() + float(seconds)
    while (left_s := deadline_s - time.monotonic()) > 0:
        with socket.socket(socket.AF_UNIX) as sock:
            sock.settimeout(left_s)
            try:
                sock.connect(path)
                sock.sendall(json.dumps(question).encode() + b"\n")
                with sock.makefile("rb") as file:
                    return json.loads(file.readline())
            except (ValueError, BlockingIOError, BrokenPipeError, ConnectionResetError):
                time.sleep(RETRY_S)  # The session has dropped, and the next one will take the question.
    raise TimeoutError(f"no answer within {seconds} s")


class _Unread:
    """The variables that this process has neither read nor written, by the digest of their names."""

    def __init__(self) -> None:
        self._where = os.environ[FIRST_MACHINE]
        self._project = os.path.join(os.getcwd(), "")
        self._plain = type(os.environ)
        self._seen: set[str] = set()
        own = {digest(name): value for name, value in os.environ.items()}
        entries = (entry.split(":") for entry in os.environ[UNREAD].split())
        self._entries = {
            entry[1]: entry for entry in entries if entry[1] not in own or entry[0] == digest(repr(own[entry[1]]))
        }

    def __contains__(self, name: str) -> bool:
        return digest(name) in self._entries

    def before_read(self, name: str) -> None:
        if name not in self._seen:
            self._fetch({digest(name)} & self._entries.keys(), name)
            self._seen.add(name)

    def before_write(self, name: str) -> None:
        self._forget({digest(name)})

    def before_search(self, caller: FrameType | None, reads_values: bool) -> None:
        """Fetch the variables that the calling code spells, or whose prefix it spells. A mere copy spells none."""
        if self._entries:
            spelled = set(map(digest, _spelled_words(caller, self._project, reads_values)))
            found = {key for key, entry in list(self._entries.items()) if not spelled.isdisjoint(entry[1:])}
            self._fetch(found, "the environment")

    def _fetch(self, keys: set[str], subject: str) -> None:
        if not keys:
            return
        own = {digest(name): name for name in self._plain.__iter__(os.environ)}
        try:
            answer = ask(self._where, {"variables": sorted(keys)})
        except OSError as error:  # Going on with this host's value would train something else.
            raise RuntimeError(f"cannot read {subject} from the first machine over ssh: {error}") from None
        for key in keys & self._entries.keys():  # Another thread may have written one meanwhile.
            name, first = answer["variables"].get(key) or (own.get(key, ""), None)
            own_value = self._plain.__getitem__(os.environ, name) if key in own else None
            value = choose(own_value, first)
            if value is not None:
                self._plain.__setitem__(os.environ, name, value)
            elif own_value is not None:
                self._plain.__delitem__(os.environ, name)
        self._forget(keys)

    def _forget(self, keys: set[str]) -> None:
        if [key for key in keys if self._entries.pop(key, None)]:
            self._plain.__setitem__(os.environ, UNREAD, " ".join(map(":".join, list(self._entries.values()))))


def install() -> None:
    """Make `os.environ` and `os.environb` fetch settings for the rest of the process."""
    unread = _Unread()
    plain: Any = type(os.environ)

    def before_read(key: Any) -> None:
        if isinstance(key, (str, bytes)):
            unread.before_read(os.fsdecode(key))

    # torch.compile then calls this function instead of tracing it, as after `torch.compiler.assume_constant_result`.
    vars(before_read)["_dynamo_marked_constant"] = True

    class HostEnviron(plain):
        def __getitem__(self, key: Any) -> Any:
            before_read(key)
            return plain.__getitem__(self, key)

        def __setitem__(self, key: Any, value: Any) -> None:
            plain.__setitem__(self, key, value)
            unread.before_write(os.fsdecode(key))

        def __delitem__(self, key: Any) -> None:
            before_read(key)
            plain.__delitem__(self, key)

        def __iter__(self) -> Any:
            unread.before_search(sys._getframe(1), reads_values=False)
            # This host's own value of an unread variable is left out, because reading it may remove the variable.
            return iter([key for key in plain.__iter__(self) if os.fsdecode(key) not in unread])

        def items(self) -> Any:
            unread.before_search(sys._getframe(1), reads_values=True)
            return plain.items(self)

    os.environ.__class__ = HostEnviron
    os.environb.__class__ = HostEnviron


# What a search of all variables looks for -----------------------------------------------------------------------------


def _spelled_words(caller: FrameType | None, project: str, reads_values: bool) -> Iterator[str]:
    """Yield the names and prefixes that code which iterates over `os.environ` may be looking for."""
    frames = list(_callers(caller))
    if not frames or frames[0].f_globals.get("__name__", "").partition(".")[0] in ("subprocess", "paceline"):
        return
    for frame in frames:
        path = os.path.abspath(frame.f_code.co_filename)
        yield from _parsed(path)[0] if _is_in_project(path, project) else _words_in_code(frame.f_code)
    for frame in frames[:2]:  # A comprehension has a frame of its own.
        values = [*frame.f_locals.values(), *map(frame.f_globals.get, frame.f_code.co_names)]
        yield from _words_in_strings(values)
    if reads_values:  # A settings class, as of pydantic, may be declared far from the library that fills it.
        for module in list(sys.modules.values()):
            file = getattr(module, "__dict__", {}).get("__file__")
            if isinstance(file, str) and _is_in_project(os.path.abspath(file), project):
                yield from _parsed(os.path.abspath(file))[1]


def _callers(frame: FrameType | None) -> Iterator[FrameType]:
    """Yield the frames outside `os.environ` itself, up to the import that has run them."""
    while frame is not None and "importlib._bootstrap" not in frame.f_code.co_filename:
        if frame.f_globals.get("__name__") not in ("os", "collections.abc", "_collections_abc", __name__):
            yield frame
        frame = frame.f_back


def _is_in_project(path: str, project: str) -> bool:
    return path.startswith(project) and path.endswith(".py") and "site-packages" not in path


@functools.lru_cache(maxsize=1024)
def _parsed(path: str) -> tuple[set[str], set[str]]:
    """Return the words in a module's strings, and what it declares for a settings class: prefixes and fields."""
    try:
        with open(path, "rb") as file:
            nodes = list(ast.walk(ast.parse(file.read())))
    except (OSError, SyntaxError, ValueError):
        return set(), set()
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    constants = [node.value for node in nodes if isinstance(node, ast.Constant) and node not in docstrings]
    declared = {word.upper() for word in _words_in_strings(constants, exact=True) if word.endswith("_")}
    members = [member for node in nodes if isinstance(node, ast.ClassDef) for member in node.body]
    for field in (member for member in members if isinstance(member, ast.AnnAssign)):
        name = getattr(field.target, "id", "").upper()
        aliases = [node.value for node in ast.walk(field) if isinstance(node, ast.Constant)]
        declared.update([name, f"{name}_", *_words_in_strings(aliases)])
    return set(_words_in_strings(constants)), declared


@functools.lru_cache(maxsize=1024)
def _words_in_code(code: CodeType) -> set[str]:
    inner = (_words_in_code(each) for each in code.co_consts if isinstance(each, CodeType))
    return set(_words_in_strings(code.co_consts)).union(*inner)


def _words_in_strings(values: Iterable[Any], exact: bool = False) -> Iterator[str]:
    """Yield each word of the strings among `values`. Unless `exact`, also yield the prefix that it may stand for."""
    for value in values:
        if type(value) is tuple:
            yield from _words_in_strings((each for each in value if type(each) is str), exact)
        elif type(value) is str and len(value) <= MAX_TEXT_CHARACTERS:
            for word in WORD.findall(value):
                yield word
                if not exact and (word.isupper() or word.endswith("_")):
                    yield f"{word.upper().rstrip('_')}_"
