"""`--detach` for `paceline run`, `serve` and `join`."""

import contextlib
import json
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from paceline.launching import detach

if TYPE_CHECKING:
    from paceline.launching.base_launcher import BaseLauncher


def serve(
    target: str, flags: Mapping[str, object], sets: Sequence[str], log_folder: Path, command: str = "serve"
) -> int:
    """Start the server in the background, and show how to join, watch and stop it."""
    words = [command, *([target] if target else []), *_as_words(flags), *(f"--set={text}" for text in sets)]
    try:
        started = detach.start(words, log_folder, command, {})
    except detach.StartFailed as failed:
        return failed.exit_code
    folder, for_logs, for_terminals = json.loads(started.text)
    log = started.log
    with contextlib.suppress(OSError):
        log = log.replace(Path(folder, "log", log.name))
    _say(for_terminals if sys.stderr.isatty() else for_logs)
    _say(f"The run is process {started.pid}, and its output is in {log}")
    _say(f"Follow the run with `paceline watch {folder}`, and end it with `paceline stop {folder}`")
    return 0


def serve_announcer() -> Callable[[BaseLauncher], None]:
    """Return the launcher's `on_ready`. A detached server leaves the printing to the command that started it."""
    from paceline.run.api.serve import join_instructions, print_join_command

    ready = detach.ReadySignal()

    def report(launcher: BaseLauncher) -> None:
        texts = [join_instructions(launcher, shows_invitation) for shows_invitation in (False, True)]
        ready.send(json.dumps([str(launcher.folder), *texts]))

    return report if ready.is_awaited else print_join_command


def join(words: Sequence[str], flags: Mapping[str, object], log_folder: Path = Path("runs")) -> int:
    """Find the invitation while there is a terminal to prompt on, and start the worker in the background."""
    from paceline.launching.cluster import invitation

    has_place = bool(words) and invitation.is_run_location(words[0])
    variables = {invitation.VARIABLE: str(invitation.find(words[0] if has_place else ""))}
    rest = words[1:] if has_place and not invitation.HOST_PORT.fullmatch(words[0]) else words
    try:
        started = detach.start(join_words(rest, flags), log_folder, "join", variables)
    except detach.StartFailed as failed:
        return failed.exit_code
    detach.record(started)
    _say(f"This `paceline join` is process {started.pid}, and its output is in {started.log}")
    _say(f"It ends with the run. To leave sooner, use `paceline stop {started.log}`")
    return 0


def join_words(words: Sequence[str], flags: Mapping[str, object]) -> list[str]:
    """Return the arguments of `paceline` that join with these words and parsed flags."""
    return ["join", *_as_words(flags), "--", *words]


def _as_words(flags: Mapping[str, object]) -> list[str]:
    """Write parsed flags as they are typed.

    >>> _as_words({"resume": "runs/a", "json": True, "detach": False, "memory": None, "rank": 0})
    ['--resume=runs/a', '--json', '--rank=0']
    """
    given = {name: value for name, value in flags.items() if value is not False and value not in (None, "")}
    return [f"--{name}" if value is True else f"--{name}={value}" for name, value in given.items()]


def _say(text: str) -> None:
    print(text, file=sys.stderr)
