"""Find an environment on a host that can serve the run, and start `session.py` in it."""

import json
import os
import shlex
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from paceline._version import __version__
from paceline.launching.ssh.login import Login
from paceline.launching.ssh.messages import REPORT, Answer, Found, Ready
from paceline.launching.ssh.scripts import SESSION, built_environment, script, word
from paceline.launching.ssh.setup.installer import COMPLETE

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
        from paceline.launching.ssh.setup.packages import first_difference
        found["difference"] = first_difference(json.loads(sys.argv[1]))
        if not found["difference"]:
            sys.exit(0)
except Exception as error:
    if "version" in found or getattr(error, "name", "") not in ("paceline", None):
        found["error"] = str(error)
print("\\n" + {REPORT!r} + json.dumps(found))
sys.exit(1)
"""
"""Succeeds in a Python that has this version of paceline and the packages of its argument. Any other Python, however
old, describes itself."""


def in_python(python: str, folder: str, arguments: Sequence[str]) -> str:
    """Return the script that tries one interpreter or environment, whatever other packages it has.

    Args:
        folder: The folder on the host that receives the project.
        arguments: Those of `session.py`.
    """
    return script(_trying([f"try {word(python)}"], {}, arguments), folder=folder)


def anywhere(software: str, identity: str, wanted: Mapping[str, str], folder: str, arguments: Sequence[str]) -> str:
    """Return the script that tries the environment that paceline has built, and then the usual places.

    Args:
        software: The result of `folders.software_folder`.
        identity, wanted: Those of this machine's `Inventory`.
    """
    built = [
        f"built={built_environment(identity)}",
        # A new container keeps a rented disk, but perhaps not the interpreter that the environment links to.
        f'if [ -f "$built/{COMPLETE}" ] && [ -x "$built/bin/python" ]; then start "$built/bin/python"; fi',
    ]
    return script(_trying([*built, *_search(folder)], wanted, arguments), software=software, folder=folder)


def start_session(text: str, login: Login) -> Ready | list[Found]:
    """Run one of these scripts. If it starts no session, return the Pythons that it has tried. Raises PacelineError."""
    login.send(text)
    found = []
    while True:
        match login.report():
            case Ready() as ready:
                return ready
            case Found() as python:
                found.append(python)
            case Answer():
                return found


def _trying(commands: Sequence[str], wanted: Mapping[str, str], arguments: Sequence[str]) -> str:
    lines = [
        f'start() {{ exec "$1" -P -m {SESSION} "$folder" {shlex.join(arguments)}; }}',
        "try() {",
        '  if [ -d "$1" ]; then set -- "$1/bin/python"; fi',
        '  case $1 in -*) set -- "./$1";; esac',
        '  command -v "$1" >/dev/null 2>&1 || return 0',
        f'  "$1" -B -c {shlex.quote(PROBE)} {shlex.quote(json.dumps(wanted))} </dev/null || return 0',
        '  start "$1"',
        "}",
        *commands,
        "answer none fits",
    ]
    return "\n".join(lines)


def _search(folder: str) -> list[str]:
    """Return the commands that try the usual places, beginning with those that resemble this machine's."""
    alike = [f"{folder}/.venv", _below_home(sys.executable), sys.executable]
    alike += [f"{each}/{Path(sys.prefix).name}" for each in FOLDERS_OF_ENVIRONMENTS]
    # A command over ssh gets no login shell, whose start-up files may activate an environment.
    login_python = """"$("${SHELL:-sh}" -lc 'command -v python3' </dev/null 2>/dev/null | grep '^/' | tail -n 1)\""""
    words = [*map(word, dict.fromkeys(alike)), "python3", "python", login_python]
    words += map(word, (*VIRTUAL_ENVIRONMENTS, *CONDA_FOLDERS))
    patterns = [f"{word(each)}/*/bin/python" for each in FOLDERS_OF_ENVIRONMENTS]
    patterns += ['"$HOME"/*/.venv/bin/python']
    return [*(f"try {each}" for each in words), f'for each in {" ".join(patterns)}; do try "$each"; done']


def _below_home(path: str) -> str:
    """Return the path as it would be in another user's home folder."""
    home = os.path.expanduser("~")
    return f"~/{os.path.relpath(path, home)}" if Path(path).is_relative_to(home) else path
