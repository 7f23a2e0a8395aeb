"""Describe what this process runs, leaving out what may differ between machines: paths, line endings and devices."""

import codecs
import functools
import os
import re
import sys
import sysconfig
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import ModuleType

import xxhash

from paceline.protocol import messages as m

MAIN_MODULES = ("__main__", "__mp_main__")

FIRST_LIBRARIES = ("torch", "paceline", "numpy")

PER_PROCESS_FLAG = re.compile(
    r"--(.*[-_])?((local|node|global|machine)[-_]rank|device|devices|gpu|gpus|token|key|secret|password|invitation)"
    r"|--(.*[-_])?(dir|folder|num[-_]workers)|--rank"
)
"""Flags that differ between processes by design, or whose values must not appear in a log."""

INVITATION_PREFIXES = ("tls:", "tcp:", "unix:")

_INSTALLED = (os.path.join(sysconfig.get_path("stdlib"), ""), os.path.join(Path(__file__).parents[2], ""))


def describe_setup(data: m.DataSample | None, may_differ: bool = False) -> m.Setup:
    """Return this process's setup, with the modules that it has imported so far."""
    files = {}
    versions = {}
    for name, module in sorted(sys.modules.copy().items()):
        if not issubclass(type(module), ModuleType):
            continue
        attributes = object.__getattribute__(module, "__dict__")  # Reading an attribute would load a lazy module.
        is_library = "." not in name and name not in sys.stdlib_module_names
        if _is_local(path := attributes.get("__file__")):
            is_main = name in MAIN_MODULES
            shown = "/".join(Path(path).parts[-1 - name.count(".") - path.endswith("__init__.py") :])
            if digest := _hash_source(path):
                files[MAIN_MODULES[0] if is_main else name] = _printable(shown), digest
        elif isinstance(version := attributes.get("__version__"), str) and is_library:
            versions[name] = str(version).partition("+")[0]  # The rest names the build, as in "2.5.0+cpu".
    first = {name: versions[name] for name in FIRST_LIBRARIES if name in versions}
    versions = {"Python": "{}.{}".format(*sys.version_info)} | first | versions
    is_script = bool(sys.argv) and _is_local(sys.argv[0])  # Otherwise the arguments are those of Ray or a notebook.
    arguments = list(comparable_arguments(sys.argv[1:])) if is_script else None
    return m.Setup(files, arguments, versions, hash("paceline"), data, may_differ)


def comparable_arguments(words: Sequence[str]) -> Iterator[str]:
    """Yield the arguments that should be the same on all machines.

    >>> list(comparable_arguments(["--lr=0.1", "--local-rank", "1", "--data", "/mnt/images", "--hub_token=abc"]))
    ['--lr', '0.1', '--data', 'PATH']
    """
    is_skipped = False
    for word in words:
        parts = word.split("=", 1) if word.startswith("--") else [word]
        if word.startswith("--"):
            is_skipped = PER_PROCESS_FLAG.fullmatch(parts[0]) is not None
        if not is_skipped:
            yield from (_without_location(part) for part in parts if not part.startswith(INVITATION_PREFIXES))
        is_skipped = is_skipped and word.startswith("--") and len(parts) == 1


def _without_location(word: str) -> str:
    """Keep only the name of a file, and nothing of a folder. Hydra's `key=value` keeps its key."""
    key, equals, value = word.rpartition("=")
    if os.path.isfile(value):
        value = os.path.basename(value)
    elif value.startswith(("/", "~", "./", "../")) or ("/" in value and os.path.isdir(value)):
        value = "PATH"
    return _printable(key + equals + value)


def _printable(text: str) -> str:
    return text.encode(errors="backslashreplace").decode()


def _is_local(path: object) -> bool:
    """Return whether this is a source file of the user's, and not of an installed package."""
    if not isinstance(path, str) or not path.endswith(".py") or path.startswith(_INSTALLED):
        return False
    return "site-packages" not in path and "dist-packages" not in path


@functools.cache
def _hash_source(path: str) -> str:
    try:
        text = Path(path).read_bytes().removeprefix(codecs.BOM_UTF8)
    except OSError:
        return ""
    return xxhash.xxh3_64_hexdigest(b"\n".join(line.rstrip() for line in text.rstrip().splitlines()))
