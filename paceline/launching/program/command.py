"""Find the program that the words of a command name on this machine."""

import os
import re
import shlex
import shutil
import sys
import sysconfig
from collections.abc import Sequence
from importlib.metadata import entry_points
from pathlib import Path

from paceline.errors import ScriptError
from paceline.launching.project.rules import printable
from paceline.launching.script.loading import parse
from paceline.utils.log import notice

PYTHON = re.compile(r"python[\d.]*")
TRAIN_FUNCTION = re.compile(r".+\.py:[\w.]+")

TOOL_MARKERS = "pipx_metadata.json", "uv-receipt.toml"
"""pipx and `uv tool` leave these in the environment that they make for one command."""

CALL_TRAIN_FUNCTION = "paceline.run.api.train_function"


def resolve(command: Sequence[str]) -> list[str]:
    """Return the words to execute. Programs of paceline's own environment come before those on PATH.

    Raises:
        ScriptError: This machine has no such script or program.

    >>> resolve(["-m", "package.train", "--lr", "1"])[1:]
    ['-m', 'package.train', '--lr', '1']
    """
    first, *rest = command
    name = os.path.basename(first)
    if TRAIN_FUNCTION.fullmatch(first):
        parse(first)
        return [sys.executable, "-m", CALL_TRAIN_FUNCTION, *command]
    if first == "-m" or first.endswith(".py"):
        return resolve([sys.executable, *command])
    is_python = PYTHON.fullmatch(name) or first == sys.executable
    if is_python and rest and rest[0].endswith(".py") and not os.path.isfile(rest[0]):
        parse(rest[0])  # It suggests a similar name.
    if name != first and shutil.which(first):
        return list(command)
    if is_python:
        return [sys.executable, *rest]
    found = shutil.which(name, path=sysconfig.get_path("scripts")) or shutil.which(first)
    if found is None:
        fix = f"install it in {sys.prefix}, or give a script as `train.py`, or a module as `-m package.train`"
        raise ScriptError(f"there is no command {first!r} on this machine", fix)
    return [found, *rest]


def warn_of_other_python(command: Sequence[str]) -> None:
    """Warn if `resolve` takes paceline's interpreter, although the user's packages are probably elsewhere."""
    if command[0] == sys.executable or resolve(command)[0] != sys.executable:
        return
    found = shutil.which(command[0] if PYTHON.fullmatch(command[0]) else "python3")
    if found is None:
        return
    own = Path(sys.prefix).resolve()
    theirs = Path(found).parent.parent.resolve()  # The file itself may link to an interpreter that both share.
    active = [Path(os.environ[name]).resolve() for name in ("VIRTUAL_ENV", "CONDA_PREFIX") if name in os.environ]
    is_tool = any((own / name).exists() for name in TOOL_MARKERS)
    if theirs != own and (is_tool or theirs in active):
        notice(
            f"the program runs with paceline's Python, {sys.executable}, and not with {found}. To use the packages of "
            f"that one, install paceline there, and start it as `{found} -m paceline`"
        )


def names_python_program(command: Sequence[str]) -> bool:
    """Return whether this is a Python script, module or console command, unlike `sh` or `python -c`.

    >>> [names_python_program(text.split()) for text in ("python -u a.py", "pytest", "python -c 1", "sh a.py")]
    [True, True, False, False]
    """
    name = os.path.basename(command[0])
    words = [word for word in command[1:] if word not in ("-u", "-B", "-O")] if PYTHON.fullmatch(name) else command
    if words[:1] == ["-m"] or re.fullmatch(r"[^-].*\.py(:[\w.]+)?", "".join(words[:1])):
        return True
    return bool(entry_points(group="console_scripts", name=name))


def check_joined(words: Sequence[str], typed: Sequence[str], is_own: bool) -> None:
    """Raise ScriptError if a machine that joins cannot or may not run these words.

    Args:
        typed: The command that they come from, which may have a launcher in front.
        is_own: Whether this machine's user has given that command, and not the run.
    """
    try:
        resolve(words)
    except ScriptError as error:
        fix = "join from a copy of the project's folder, or use `run --offer-project` and `join --fetch`"
        raise ScriptError(error.what, fix if error.what.startswith("no script") and not is_own else error.fix) from None
    if not (is_own or names_python_program(words)):
        what = "the run's command is not a Python script, module or console command, so it does not start unasked"
        raise ScriptError(what, f"if you trust it, use `paceline join -- {shown(typed)}`")


def shown(command: Sequence[str]) -> str:
    """Return the command as it is typed. It may come from another machine, so control characters are escaped."""
    return printable(shlex.join(command))
