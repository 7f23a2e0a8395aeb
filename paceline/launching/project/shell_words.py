"""Find the variables that a command's shell scripts may read. Unlike Python, a shell cannot ask for them later."""

import contextlib
import os
import re
from collections import defaultdict
from collections.abc import Collection, Sequence
from pathlib import Path

MAX_BYTES = 1 << 20
SCRIPT_SUFFIXES = (".sh", ".bash", ".zsh", ".mk", ".sbatch", ".slurm")
TEMPLATE_SUFFIXES = (".py", ".yaml", ".yml", ".toml", ".json", ".ini", ".cfg", ".conf")
"""These may hold a command line, or other text in which `$NAME` is replaced."""

EXPANSION = re.compile(r"\$[{(]?[!#]?([A-Za-z_]\w*)", re.ASCII)
CAPITALS = re.compile(r"\b[A-Z_][A-Z0-9_]*\b", re.ASCII)
"""A script also reads a variable without `$`, as in `((EPOCHS > 1))` or `printenv EPOCHS`."""

FILE_NAME = re.compile(r"[\w.-]+")
COMMENT = re.compile(r"^\s*#.*", re.MULTILINE)


def names_in_scripts(command: Sequence[str], project_files: Collection[str]) -> set[str]:
    """Return the names that the command, the project's Python files and the scripts that they mention may expand.

    Args:
        project_files: The paths of the files that are sent, relative to the working directory.
    """
    typed = " ".join(command)
    unvisited = defaultdict[str, set[str]](set)
    for path in (*project_files, *filter(os.path.isfile, (*command, *typed.split()))):
        name = os.path.basename(path)
        unvisited["make" if name.lower() == "makefile" else name].add(path)

    names = set(EXPANSION.findall(typed))
    mentioned = {*FILE_NAME.findall(typed), *(name for name in unvisited if name.endswith(".py"))}
    while reached := mentioned & unvisited.keys():
        for path in [each for name in reached for each in unvisited.pop(name)]:
            text, is_script = _read(Path(path))
            names.update(EXPANSION.findall(text))
            if is_script:
                names.update(CAPITALS.findall(text))
            mentioned.update(FILE_NAME.findall(text))
    return names


def _read(path: Path) -> tuple[str, bool]:
    """Return the text of a script or template without its comments, and whether it is a script. Data has no text."""
    text = ""
    with contextlib.suppress(OSError):
        if path.stat().st_size <= MAX_BYTES:
            text = path.read_text("utf-8", "replace")
    has_shell = re.match(r"#!(?!.*python)", text) is not None
    is_script = has_shell or path.suffix in SCRIPT_SUFFIXES or path.name.lower() == "makefile"
    may_be_run = is_script or path.suffix in TEMPLATE_SUFFIXES or not path.suffix
    return COMMENT.sub("", text) if may_be_run else "", is_script
