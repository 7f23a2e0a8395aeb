"""Show a server's offer, and ask whether to fetch and run it. All text passes through `say`, which escapes it."""

import os
import select
import shlex
import sys
import time
from collections import defaultdict
from collections.abc import Sequence

from paceline.costs.units import Bytes
from paceline.errors import JobError
from paceline.launching.project.rules import Reason, count_and_size, printable
from paceline.protocol import messages as m

ANSWER_TIMEOUT_S = 600.0
MAX_ANSWER_BYTES = 80
MAX_ROWS = 25
MAX_WITHHELD_CHARACTERS = 2000


def say(text: str, end: str = "\n") -> None:
    """Print one line that may contain a server's text."""
    print(printable(text), end=end, file=sys.stderr, flush=True)


def show(offer: m.ProjectOffer, command: Sequence[str]) -> None:
    """Print the files and what stays home. The command comes last, so that no list can push it off the screen."""
    say(f"The run offers its project ({count_and_size(offer.files)}):")
    rows = defaultdict[str, list[m.ProjectFile]](list)
    for file in offer.files:
        rows[file.path if len(offer.files) <= MAX_ROWS else "".join(file.path.partition("/")[:2])].append(file)
    for name, files in list(rows.items())[:MAX_ROWS]:
        say(f"  {name} ({count_and_size(files) if name.endswith('/') else Bytes(files[0].nbytes)})")
    if len(rows) > MAX_ROWS:
        say(f"  and {len(rows) - MAX_ROWS} more")
    if offer.withheld:
        say("These stay on the serving machine:")
    for line in offer.withheld[: len(Reason)]:
        say(f"  {line[:MAX_WITHHELD_CHARACTERS]}")
    say(f"This machine will run, with your permissions: {shlex.join(command)}")


def ask(offer: m.ProjectOffer, folder_name: str) -> None:
    """Return if the user agrees. Raises JobError otherwise."""
    can_list = len(offer.files) > MAX_ROWS
    question = f"Fetch the files into {folder_name}/ and run this?"
    answer = _answer(f"{question} [y/N{', or l to list all files' * can_list}]")
    if answer in ("l", "list"):
        for file in offer.files:
            say(f"  {file.path} ({Bytes(file.nbytes)})")
        answer = _answer(f"{question} [y/N]")
    if answer not in ("y", "yes"):
        raise JobError("the project was declined, so nothing was fetched", "answer y, or join without --fetch")


def _answer(question: str) -> str:
    """Read a line byte by byte, which leaves later input to the program. Raises JobError if there is none."""
    say(question, end=" ")
    line = b""
    deadline_s = time.monotonic() + ANSWER_TIMEOUT_S
    is_echoed = False
    try:
        while not line.endswith(b"\n") and len(line) < MAX_ANSWER_BYTES:
            is_ready = select.select([sys.stdin], [], [], max(0.0, deadline_s - time.monotonic()))[0]
            if not (is_ready and (byte := os.read(sys.stdin.fileno(), 1))):
                break
            line += byte
        is_echoed = sys.stdin.isatty() and line.endswith(b"\n")
    except OSError, TypeError, ValueError:  # Standard input is closed.
        pass
    if not is_echoed:
        say("")
    if not line:
        raise JobError("--fetch got no answer, so nothing was fetched", "answer in a terminal, or add --yes")
    return line.decode(errors="replace").strip().lower()
