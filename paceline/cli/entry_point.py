"""Run one command, and turn its errors into a message and an exit code."""

import codecs
import io
import json
import os
import re
import sys
import warnings
from collections.abc import Sequence
from typing import Any

from cyclopts import CycloptsError, UnusedCliTokensError
from rich.console import Console
from rich.text import Text

from paceline.cli.commands import app
from paceline.errors import JobError, PacelineError, SettingWarning, exit_message
from paceline.utils.user_input import canonical

OWN_FLAGS = {
    "run": ["--set", "--resume", "--new-invitation", "--detach", "--devices", "--memory", "--json", "--help", "-h"],
    "train": ["--set", "--resume", "--json", "--help", "-h"],
    "serve": ["--set", "--resume", "--new-invitation", "--detach", "--json", "--help", "-h"],
    "check": ["--set", "--steps", "--wait-s", "--json", "--help", "-h"],
    "compare": ["--set", "--json", "--when", "--preset", "--grid", "--baseline", "--seeds", "--target", "--help", "-h"],
}

FORKING_COMMANDS = {"train", "serve", "check", "compare"}
"""These always need the fork server. Whether `run` does depends on its job."""

SWITCHES = ("--json", "--help", "--baseline", "--new-invitation", "--detach")
"""The commands' own flags that take no value."""


def main(argv: Sequence[str] | None = None) -> None:
    """Run the command line and exit. A closed output pipe, as with `head`, ends it quietly."""
    is_supported = sys.platform != "win32"  # There, `run` reports the error of the commands that start processes.
    if argv is None:
        argv = sys.argv[1:]
        if is_supported:
            _restart_if_needed(argv)
        warnings.formatwarning = _format_warning  # type: ignore[assignment]
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="replace")  # An unprintable character must not end a run.
    if is_supported and set(argv[:1]) & FORKING_COMMANDS and not {"--help", "-h", "--detach"} & set(argv):
        from paceline.launching.cluster import launcher_environment
        from paceline.launching.processes import fork_client

        if launcher_environment.is_standalone(os.environ):
            fork_client.ensure_fork_server()  # It imports PyTorch while the job is parsed.
    try:
        code = run(argv)
        sys.stdout.flush()
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # Python flushes again at exit.
        code = 1
    sys.exit(code)


def run(argv: Sequence[str]) -> int:
    """Run one command and return its exit code."""
    try:
        words = settings_as_sets(_canonical_flags(argv))
        result: Any = app(words, exit_on_error=False, print_error=False, result_action="return_value")
        if set(words[:1]) & OWN_FLAGS.keys() and {"--help", "-h"} & set(words):
            from paceline.cli import settings_help

            Console().print(settings_help.shown())
        return result if isinstance(result, int) else 0
    except PacelineError as error:
        _print_error(error)
        return error.exit_code
    except CycloptsError as error:
        command = " ".join(["paceline", *(error.command_chain or ())])
        shows = "shows its options" if error.command_chain else "lists the commands"
        fix = f"{command} --help {shows}"
        if command == "paceline check" and isinstance(error, UnusedCliTokensError):
            fix = f"put `--` before a command, as in `paceline check --machines 2 -- python train.py`; {fix}"
        _print_error(JobError(str(error), fix))
        return 2
    except KeyboardInterrupt as interrupted:
        kept = f"; {interrupted}" if interrupted.args else ""
        Console(stderr=True).print(Text(f"interrupted: all processes have ended{kept}"), soft_wrap=True)
        return 130


def _restart_if_needed(argv: Sequence[str]) -> None:
    """Restart Python in UTF-8 mode if the locale has another encoding, and with the common hash seed if this process
    will be a worker."""
    needed = {} if codecs.lookup(sys.getfilesystemencoding()).name == "utf-8" else {"PYTHONUTF8": "1"}
    if {"join", "train"} & set(argv[:1]):
        from paceline.launching.cluster import launcher_environment
        from paceline.launching.processes.interpreter import hash_seed_variables

        is_worker = argv[0] == "join" or not launcher_environment.is_standalone(os.environ)
        needed |= hash_seed_variables() if is_worker else {}
    if not needed.items() <= os.environ.items():
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], os.environ | needed)


def _canonical_flags(argv: Sequence[str]) -> list[str]:
    """Write flag names in lower case with hyphens. Values, nested keys and the script's arguments stay as typed."""
    end = argv.index("--") if "--" in argv else len(argv)
    ours = [re.sub(r"^--[\w-]+", lambda flag: flag[0].lower().replace("_", "-"), word) for word in argv[:end]]
    if ours[:1] == ["calc"] and ours[1:]:
        ours[1] = canonical(ours[1], app["calc"])
    return [*ours, *argv[end:]]


def _with_recompute_value(argv: Sequence[str]) -> list[str]:
    """Let `--recompute` stand alone, before another flag or the target."""
    words = list(argv)
    for at in range(words.index("--") if "--" in words else len(words)):
        if words[at] == "--recompute" and not re.fullmatch(r"-?[\d.]+|\w+", "".join(words[at + 1 : at + 2])):
            words[at] += "=true"
    return words


def settings_as_sets(argv: Sequence[str]) -> list[str]:
    """Rewrite job settings among the flags as `--set path=value`. Arguments after `--` become `argv` or `command`.

    >>> settings_as_sets(["train", "a.py:fit", "--workers", "4", "--when.slack=2", "--json"])
    ['train', 'a.py:fit', '--set', 'workers=4', '--set', 'when.slack=2', '--json']
    >>> settings_as_sets(["train", "a.py:fit", "--", "--lr", "0.5"])
    ['train', 'a.py:fit', '--set', 'argv=["--lr", "0.5"]']
    """
    if "federate" in argv[:1] and "--" in argv:
        return [*argv[: (end := argv.index("--"))], f"--argv={json.dumps(argv[end + 1 :])}"]
    own = OWN_FLAGS.get(argv[0] if argv else "")
    if own is None:
        return list(argv)
    out: list[str] = []
    named: list[str] = []
    sent: list[str] = []
    rest = iter(_with_recompute_value(argv))
    for word in rest:
        if word == "--":
            key = "command" if argv[0] == "run" else "argv"
            return [*out, "--set", f"{key}={json.dumps([*rest], ensure_ascii=False)}"]
        if out[:1] == ["run"] and word != "-h" and not (word.startswith("--") or word.lower().endswith(".toml")):
            fix = f"put the settings first, and `--` before the command: paceline run --machines 2 -- {word} ..."
            if out[-1].startswith("send=") and "--" in argv:
                fix = f"repeat the flag for each path: --send {word}"
            raise JobError(f"{word!r} is not a setting", fix)
        flag, equals, value = word.partition("=")
        if not flag.startswith("--") or flag in own:
            out.append(word)
            if flag in own and flag not in SWITCHES and not equals:
                out.extend([value] if (value := next(rest, "")) else [])
            continue
        path = flag[2:].replace("-", "_")
        if path in ("no_patch_torch", "no_autotune", "no_recompute", "no_offer_project") and not equals:
            path = path.removeprefix("no_")
            value = "false"
        elif path in ("no_hosts", "no_env", "no_send") and not equals:
            path = path.removeprefix("no_")
        elif path in ("offer_project", "ddp", "accept_changes") and not equals:
            value = "true"
        elif not equals:
            value = next(rest, "")
            if not value or value.startswith("--"):
                from paceline.job import check_known

                check_known(path.partition(".")[0])  # It may be a mistyped switch, which takes no value.
                raise JobError(f"{flag} has no value", f"write it as {flag} VALUE")
        if path == "env":  # As with docker, the flag may be repeated.
            named = [*named, value] if value else []
            value = ",".join(named)
        elif path == "send":
            sent = [*sent, value] if value else []
            value = json.dumps(sent, ensure_ascii=False)
        out += ["--set", f"{path}={value}"]
    return out


def _print_error(error: PacelineError) -> None:
    text = Text(exit_message(error))
    text.highlight_regex("^error: ", "bold red")
    text.highlight_regex("\n  fix: ", "bold")
    Console(stderr=True).print(text, soft_wrap=True)


def _format_warning(
    message: Any, category: type[Warning], *location: Any, default: Any = warnings.formatwarning
) -> str:
    return f"paceline: {message}\n" if category is SettingWarning else default(message, category, *location)
