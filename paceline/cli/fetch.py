"""`paceline join --fetch`: fetch the project, and then become a plain `paceline join` in its folder.

A joined process repeats its command line at a restart and for each device. That line no longer has `--fetch`, so the
user is asked only once.
"""

import os
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from paceline.cli import background
from paceline.launching.cluster import invitation
from paceline.launching.project.fetch import fetch_project
from paceline.launching.project.rules import OVER_SSH, STARTED_IN

PATH_FLAGS = ("mirror", "stage-folder")


def fetch_and_join(words: Sequence[str], flags: Mapping[str, object], asks: bool, detach: bool) -> int:
    """Run `paceline join --fetch WORDS FLAGS`. It returns only with `detach`, and otherwise replaces this process."""
    start = Path.cwd()
    may_name_run = bool(words) and OVER_SSH not in os.environ
    where = words[0] if may_name_run and invitation.is_run_location(words[0]) else ""
    invited = invitation.find_for_this_host(where)
    folder, script = fetch_project(invited, start, words[1:] if where else words, asks)
    words = [where, *script] if invitation.HOST_PORT.fullmatch(where) else script
    flags = {name: start / str(value) if value and name in PATH_FLAGS else value for name, value in flags.items()}
    os.environ.update({invitation.VARIABLE: str(invited), STARTED_IN: str(start), "PWD": str(folder)})
    os.chdir(folder)
    if not detach:
        os.execv(sys.executable, [sys.executable, "-P", "-m", "paceline.cli", *background.join_words(words, flags)])
    return background.join(words, flags, start / "runs")
