"""Let a further copy of a script import its libraries while the first copy is still on its way to training.

A copy on standby runs only the imports of installed libraries with which its script begins, and none of the user's
code. The supervisor calls `request` before it starts the process, and `release` once the script may run.
"""

import contextlib
import json
import os
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from paceline.launching.script.static_analysis import leading_imports
from paceline.utils.log import ignoring_errors

STANDBY = "standby"
RELEASED = "released"
POLL_S = 0.05


def script_of(words: Sequence[str]) -> str | None:
    """Return the script of a resolved command, if this interpreter runs it directly. Only those can stand by."""
    arguments = [word for word in words[1:] if word not in ("-u", "-B", "-O")]
    if words[0] == sys.executable and arguments and arguments[0].endswith(".py"):
        return arguments[0] if os.path.isfile(arguments[0]) else None
    return None


def request(folder: Path, script: str) -> None:
    """Put the copy that will use this channel folder on standby."""
    (folder / STANDBY).write_bytes(json.dumps({"script": script, "supervisor": os.getpid()}).encode())


def release(folder: Path) -> None:
    """Let the copy run its script."""
    (folder / RELEASED).touch()


def import_and_wait(folder: str) -> None:
    """Import the script's libraries, and return once the copy is released. Exit if the supervisor ends first."""
    request_file = Path(folder, STANDBY)
    requested = json.loads(request_file.read_bytes())
    request_file.unlink()  # Python processes that this one starts must not stand by.
    _import_libraries(requested["script"])
    while not Path(folder, RELEASED).exists():
        if os.getppid() != requested["supervisor"]:
            os._exit(1)
        time.sleep(POLL_S)


def _import_libraries(script: str) -> None:
    # Python has not yet put the script's folder on the path, and a module there may hide a library.
    script_folders = [] if sys.flags.safe_path else [os.path.dirname(os.path.realpath(script))]
    sys.path[:0] = script_folders
    with ignoring_errors(
        "running the script's imports in advance", SystemExit
    ):  # The script repeats a failed import, and shows the error.
        for statement in leading_imports(script, sys.path, preloaded=frozenset()):
            exec(statement, {"__name__": "__main__"})
    for folder in script_folders:
        with contextlib.suppress(ValueError):  # A library may have edited the path.
            sys.path.remove(folder)
