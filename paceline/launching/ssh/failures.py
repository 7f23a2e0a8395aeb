"""Explain why a host cannot take part: each error names the host, the cause and the fix."""

import re
import shlex
from collections.abc import Sequence
from pathlib import Path

from paceline._version import __version__
from paceline.config.hosts import SshHost
from paceline.errors import (
    AddressError,
    AuthError,
    Interrupted,
    PacelineError,
    SaveError,
    ScriptError,
    Suspended,
    TrainError,
    VersionError,
)
from paceline.launching.project.rules import printable
from paceline.launching.ssh.messages import Found

SSH_FAILED = 255
"""ssh's own exit code. Any other is the remote command's."""

MAX_QUOTED_CHARACTERS = 500

FULL_DISK = "No space left on device|Disk quota exceeded|Wrote only \\d+ of"
FULL_DISK_FIX = (
    "free disk space there, as with `paceline clean --hosts {host}`, or name a larger disk with --remote-folder PATH"
)

REFUSALS: Sequence[tuple[str, str, str]] = (
    (
        "doesn't support PTY|(exec|shell) request failed|must have a tty",
        "is a proxy that offers only a terminal, and runs no commands",
        "use the machine's direct ssh address, as --hosts USER@IP:PORT. RunPod calls that SSH over exposed TCP, and "
        "offers it for pods with a public IP address",
    ),
    ("Please login as the user", "does not let this user in", "name the user that it asks for, as --hosts USER@HOST"),
    ("sftp connections only", "lets this account only copy files", "use an account with a shell"),
    ("Password change required", "requires a new password", "run `{ssh}` once, and change it"),
)
"""Servers say these after a successful login, with any exit code: a pattern, the cause and the fix."""

SSH_ERRORS: Sequence[tuple[str, type[PacelineError], str, str]] = (
    (
        "REMOTE HOST IDENTIFICATION HAS CHANGED|REVOKED HOST KEY",
        AuthError,
        "its host key differs from the one that ssh knows",
        "find out why. If the machine was replaced, `{ssh}` shows how to remove the old key",
    ),
    (
        "Host key verification failed",
        AuthError,
        "ssh does not know its host key",
        "run `{ssh}` once, compare the fingerprint and accept it",
    ),
    (
        "Permission denied \\(|Too many authentication failures",
        AuthError,
        "it has accepted no key, and ssh cannot ask for a password or passphrase here",
        "make `{ssh} true` work without a prompt: check the user name, unlock your key with `ssh-add`, or install it "
        "with `{copy_id}`",
    ),
    (
        "Could not resolve hostname",
        AddressError,
        "no host of that name is known",
        "check its spelling, and your aliases in ~/.ssh/config",
    ),
    (
        "UNKNOWN port 65535",  # ssh's name for the other end of a ProxyJump or ProxyCommand.
        AddressError,
        "it cannot be reached through its jump host or proxy",
        "check that both are running; `{ssh} true` shows which one fails",
    ),
    (
        "Connection refused|timed out|No route to host|Network is unreachable",
        AddressError,
        "it cannot be reached",
        "check that the machine is running, and that `{ssh} true` works",
    ),
)
"""A pattern in ssh's output, the class of the error, the cause and the fix. The first match counts."""


def login_error(host: SshHost, exit_code: int | None, printed: str) -> PacelineError:
    """Explain a login that has ended, or timed out, without a report. `printed` is its other output."""
    words = shlex.join(host.ssh_words)
    said = f" ({last_line(printed)})" if printed.strip() else ""
    for pattern, cause, fix in REFUSALS:
        if re.search(pattern, printed):
            return ScriptError(f"{host.text} {cause}{said}", fix.format(ssh=f"ssh {words}"))
    if re.search(FULL_DISK, printed):
        return SaveError(f"the disk of {host.text} is full{said}", FULL_DISK_FIX.format(host=host.text))
    if re.search("^(mkdir|mktemp): ", printed, re.MULTILINE):
        return SaveError(
            f"cannot write to the folder on {host.text}{said}", "name another one with --remote-folder PATH"
        )
    if exit_code is None or exit_code < 0:
        fix = f"check that `ssh {words} true` returns at once, and that no start-up file of its shell waits for input"
        return AddressError(f"{host.text} has not answered in time{said}", fix)
    if exit_code != SSH_FAILED:
        fix = f"check that `ssh {words} sh -c true` works; the account needs a shell, and no forced command"
        return ScriptError(f"the shell on {host.text} has ended with code {exit_code}{said}", fix)
    for pattern, kind, cause, fix in SSH_ERRORS:
        if re.search(pattern, printed):
            fix = fix.format(ssh=f"ssh {words}", copy_id=f"ssh-copy-id {words}")
            return kind(f"cannot log in to {host.text}: {cause}{said}", fix)
    return AddressError(f"cannot log in to {host.text}{said}", f"`ssh -v {words} true` shows where it fails")


def last_line(printed: str) -> str:
    """Return the end of a command's output, as an error may quote it."""
    return printable(printed.strip().rpartition("\n")[2].strip())[:MAX_QUOTED_CHARACTERS]


def environment_error(host: SshHost, named: str, found: Sequence[Found]) -> PacelineError:
    """Explain why the job's `remote_python`, which is `named`, cannot serve. `found` has what it has reported."""
    fix = "leave --remote-python out, and paceline builds an environment there"
    if not found or (found[0].is_too_old and not found[0].version):
        return VersionError(f"{host.text} has no Python 3.14 or newer at {named!r}", fix)
    python = printable(found[0].python)
    version = printable(found[0].version)
    if version and version != __version__:
        what = f"{host.text} has paceline {version} in {python}, and this machine has {__version__}"
    elif found[0].error:
        what = f"the paceline in {python} on {host.text} is incomplete or another build: {printable(found[0].error)}"
    else:
        what = f"{host.text} has no paceline in {python}"
    return VersionError(what, f"{fix}. Or install this machine's paceline in that one")


def join_error(host: SshHost, exit_code: int, lines: Sequence[str], log: Path) -> PacelineError:
    """Return the error with which a host's `paceline join` has ended. `lines` are the last that it has printed."""
    what = f"`paceline join` has ended with code {exit_code}"
    if exit_code < 0:
        what = "`paceline join` was killed"
    elif exit_code in (Suspended.exit_code, Interrupted.exit_code):
        what = "`paceline join` has left after SIGTERM"
    fix = ""
    for line in lines if exit_code > 0 else ():
        if line.startswith("error: "):
            what = line.removeprefix("error: ")
            fix = ""
        elif line.startswith("  fix: "):
            fix = line.removeprefix("  fix: ")
    kind = next((each for each in (ScriptError, AddressError, SaveError) if each.exit_code == exit_code), TrainError)
    see_log = f"that host's output is in {log}"
    return kind(f"on {host.text}: {printable(what)}", f"{printable(fix)}; {see_log}" if fix else see_log)
