"""Write the shell script that finds paceline's environment on a host, and starts `session.py` in it.

The login shell gets only the words `sh -s`, which mean the same in every shell. The script arrives on standard input,
so only POSIX quoting applies to its paths.
"""

import os
import shlex
import sys
from collections.abc import Sequence
from pathlib import Path

from paceline._version import __version__
from paceline.launching.ssh.messages import REPORT

SESSION = "paceline.launching.ssh.session"

CONDA_FOLDERS = (
    "~/miniconda3", "~/anaconda3", "~/miniforge3", "~/mambaforge", "~/micromamba", "~/.conda", "/opt/conda",
)  # fmt: skip
VIRTUAL_ENVIRONMENTS = ("~/.venv", "~/venv", "/opt/venv", "/workspace/.venv", "/workspace/venv")
FOLDERS_OF_ENVIRONMENTS = (*(f"{folder}/envs" for folder in CONDA_FOLDERS), "~/.virtualenvs", "~/.venvs", "/venv")

PROBE = f"""
import json, sys
sys.path[:] = [each for each in sys.path if each]
found = dict(type="Found", python=sys.executable, is_too_old=sys.version_info < (3, 14))
try:
    import paceline
    found["version"] = paceline.__version__
    if paceline.__version__ == {__version__!r}:
        import {SESSION}
        sys.exit(0)
except Exception as error:
    if "version" in found or getattr(error, "name", "") not in ("paceline", None):
        found["error"] = str(error)
print("\\n" + {REPORT!r} + json.dumps(found))
sys.exit(1)
"""
"""Succeeds in a Python that has this version of paceline. Any other Python, however old, describes itself."""


def script(python: str, folder: str, arguments: Sequence[str]) -> str:
    """Return the script. It reports each Python that does not fit, and `NotFound` after the last.

    Args:
        python: The only interpreter or environment to try. If it is empty, the usual places are searched.
        folder: The folder on the host that receives the project.
        arguments: Those of `session.py`.
    """
    candidates = [f"try {_word(python)}"] if python else _search(folder)
    lines = [
        # The shell reads a whole group before it runs any of it, so nothing of the script is left for Python to read.
        "{",
        "try() {",
        '  if [ -d "$1" ]; then set -- "$1/bin/python"; fi',
        '  case $1 in -*) set -- "./$1";; esac',
        '  command -v "$1" >/dev/null 2>&1 || return 0',
        f'  "$1" -c {shlex.quote(PROBE)} </dev/null || return 0',
        f'  exec "$1" -P -m {SESSION} {shlex.join([folder, *arguments])}',
        "}",
        *candidates,
        f"""printf '\\n%s\\n' '{REPORT}{{"type": "NotFound"}}'""",
        "exit 1",
        "}",
    ]
    return "\n".join(lines) + "\n"


def _search(folder: str) -> list[str]:
    """Return the commands that try the usual places, beginning with those that resemble this machine's."""
    alike = [f"{folder}/.venv", _below_home(sys.executable), sys.executable]
    alike += [f"{each}/{Path(sys.prefix).name}" for each in FOLDERS_OF_ENVIRONMENTS]
    # A command over ssh gets no login shell, whose start-up files may activate an environment.
    login_python = """"$("${SHELL:-sh}" -lc 'command -v python3' </dev/null 2>/dev/null | grep '^/' | tail -n 1)\""""
    words = [*map(_word, dict.fromkeys(alike)), "python3", "python", login_python]
    words += map(_word, (*VIRTUAL_ENVIRONMENTS, *CONDA_FOLDERS))
    patterns = [f"{_word(each)}/*/bin/python" for each in FOLDERS_OF_ENVIRONMENTS]
    patterns += ['"$HOME"/*/.venv/bin/python']
    return [*(f"try {word}" for word in words), f'for each in {" ".join(patterns)}; do try "$each"; done']


def _below_home(path: str) -> str:
    """Return the path as it would be in another user's home folder."""
    home = os.path.expanduser("~")
    return f"~/{os.path.relpath(path, home)}" if Path(path).is_relative_to(home) else path


def _word(path: str) -> str:
    """Quote a path for `sh`. Only a leading `~/` keeps its meaning.

    >>> print(_word("~/my env"), _word("$(date)"))
    "$HOME"/'my env' '$(date)'
    """
    return f'"$HOME"/{shlex.quote(path[2:])}' if path.startswith("~/") else shlex.quote(path)
