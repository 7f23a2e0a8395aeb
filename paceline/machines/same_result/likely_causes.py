"""List what differs between two machines, to explain why they compute different results.

Nothing here decides whether a result is wrong. It words the message of a check that has found that, and says which
machines need a closer watch.
"""

import itertools
import os
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from types import FrameType
from typing import Any

import msgspec
import numpy as np
import xxhash
from torch import nn

from paceline.job import Job
from paceline.model.passes.script_code import is_entered, is_script
from paceline.split.link_mesh import LinkMesh
from paceline.train.checks.process_setup import describe_setup

TOPIC = "facts"
MODEL = "model"

MAX_NAMED = 4
MAX_ITEMS = 200
MAX_DEPTH = 2
"""Settings are looked for in containers and objects of up to so many items, and nested so deeply."""

HASHED_BYTES = 1 << 20

CLOCK_S = 1e5
"""A larger float is more probably the time than a setting."""

QUOTED_WORD = re.compile(r"""["']([\w./~-]+)["']""")
OWN_TO_MACHINE = re.compile(r"rank|pid|process|main|device|thread|time|loss", re.IGNORECASE)
"""The names of variables that differ between machines anyway, or only as a result."""


class Facts(msgspec.Struct):
    """What one machine's program may have depended on. It holds no text of a variable, which might be a secret.

    Attributes:
        files: The hashes of the files that the program's code or arguments name.
        environment: The hashes of the environment variables that they name.
        settings: The numbers and flags among the program's variables and the model's attributes.
    """

    files: dict[str, str]
    environment: dict[str, str]
    settings: dict[str, float]
    versions: dict[str, str]


class Explanation(msgspec.Struct):
    """How one machine differs from the leader.

    Attributes:
        sentence: It names the likeliest causes, and is empty if there is none.
        is_suspicious: Whether its program has another setting, which may begin to matter in any step.
    """

    sentence: str = ""
    is_suspicious: bool = False


def explain(mesh: LinkMesh, job: Job, model: nn.Module) -> list[Explanation]:
    """Return for each rank how it differs from the leader. All machines call this.

    The leader's facts stay with it, because even the hash of a secret must not reach a host.
    """
    own = _collect(model, reads_environment=not job.hosts)  # A host fetches each variable that is read there.
    explanations = [Explanation()]
    if mesh.is_leader:
        for peer in mesh.peers:
            other = msgspec.msgpack.decode(mesh.take(peer, TOPIC), type=Facts)
            found = list(differences(own, other))
            sentence = f"On machine {mesh.machines[peer]}, {', '.join(found[:MAX_NAMED])}" if found else ""
            explanations.append(Explanation(sentence, is_suspicious(own, other)))
    else:
        mesh.post(0, TOPIC, msgspec.msgpack.encode(own))
    shared = mesh.broadcast(msgspec.to_builtins(explanations), name="the differences between the machines")
    return msgspec.convert(shared, list[Explanation])


def is_suspicious(first: Facts, other: Facts) -> bool:
    """Return whether a number differs in the model, or in a program that also has another file or variable.

    Either of the latter is common by itself, as with the number of cores, or with a result of an earlier run.

    >>> first = Facts({"best.pt": "a"}, {}, {"cores": 8.0}, {})
    >>> [is_suspicious(first, Facts(files, {}, {"cores": 4.0}, {})) for files in (first.files, {})]
    [False, True]
    """
    changed = [name for name, value in first.settings.items() if repr(other.settings.get(name, value)) != repr(value)]
    has_other_inputs = first.files != other.files or first.environment != other.environment
    return any(has_other_inputs or name.startswith(f"{MODEL}.") for name in changed)


def differences(first: Facts, other: Facts) -> Iterator[str]:
    """Yield a clause for each way in which the `other` machine differs, the likeliest causes first.

    >>> first = Facts({"local.json": "a"}, {}, {"smoothing": 0.5}, {"torch": "2.9"})
    >>> list(differences(first, Facts({}, {"MODE": "b"}, {"smoothing": 0.0}, {"torch": "2.9"})))
    ['the file local.json is missing', 'the environment variable MODE differs', 'smoothing is 0 instead of 0.5']
    """
    kinds = {"the file": (first.files, other.files), "the environment variable": (first.environment, other.environment)}
    for kind, (ours, theirs) in kinds.items():
        for name in sorted(ours.keys() | theirs.keys()):
            if ours.get(name) != theirs.get(name):
                yield f"{kind} {name} {'differs' if name in theirs else 'is missing'}"
    shown = set()
    for name, value in first.settings.items():
        pair = (other.settings.get(name, value), value)
        if repr(pair[0]) != repr(value) and pair not in shown:  # One setting often reaches many variables and layers.
            shown.add(pair)
            yield f"{name} is {pair[0]:g} instead of {value:g}"
    for name, version in first.versions.items():
        if other.versions.get(name, version) != version:
            yield f"{name} has version {other.versions[name]} instead of {version}"


def _collect(model: nn.Module, reads_environment: bool) -> Facts:
    words = _named_words()
    settings = dict(_program_settings())
    for path, module in model.named_modules():
        settings.update(_numbers(f"{MODEL}.{path}".rstrip("."), vars(module), MAX_DEPTH - 1))
    variables = [word for word in words if word in os.environ] if reads_environment else []
    return Facts(
        files={word: _hash_file(word) for word in words if os.path.isfile(word)},
        environment={word: xxhash.xxh32_hexdigest(os.fsencode(os.environ[word])) for word in variables},
        settings=settings,
        versions=describe_setup(None).versions,
    )


def _named_words() -> set[str]:
    """Return the program's arguments, and the quoted words in its own source files."""
    words = {word.rpartition("=")[2] for word in sys.argv[1:] if word.isprintable()}
    for name in filter(is_script, list(sys.modules)):
        path = getattr(sys.modules[name], "__file__", None)
        if isinstance(path, str) and path.endswith(".py") and os.path.isfile(path):
            words.update(QUOTED_WORD.findall(Path(path).read_text(encoding="utf-8", errors="replace")))
    return words


def _hash_file(path: str) -> str:
    try:
        with open(path, "rb") as file:
            return f"{os.path.getsize(path)} {xxhash.xxh32_hexdigest(file.read(HASHED_BYTES))}"
    except OSError:
        return "unreadable"


def _program_settings() -> Iterator[tuple[str, float]]:
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if is_script(str(frame.f_globals.get("__name__"))):
            yield from _numbers("", {**frame.f_globals, **frame.f_locals}, MAX_DEPTH)
        frame = frame.f_back


def _numbers(path: str, members: dict[Any, Any], depth: int) -> Iterator[tuple[str, float]]:
    """Yield the settings among `members`. The methods of a container could load something lazily, or fail."""
    for key, value in list(itertools.islice(dict.items(members), MAX_ITEMS)):
        if type(key) is not str or key.startswith("_") or not key.isprintable() or OWN_TO_MACHINE.search(key):
            continue
        name = f"{path}.{key}".lstrip(".")
        kind = type(value)
        if issubclass(kind, int | float | np.integer | np.floating):
            if -CLOCK_S < value < CLOCK_S:
                yield name, float(value)
        elif depth and issubclass(kind, dict):
            yield from _numbers(name, value, depth - 1)
        elif depth and not issubclass(kind, nn.Module) and _is_settings(value):
            yield from _numbers(name, vars(value), depth - 1)


def _is_settings(value: object) -> bool:
    kind = type(value)
    is_named_so = kind.__name__.endswith(("Namespace", "Config")) and kind.__dictoffset__ != 0
    return is_named_so or is_entered(value, set())
