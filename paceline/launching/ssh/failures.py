"""Explain why a host cannot take part: each error names the host, the cause and the fix."""

import json
import re
import shlex
import sys
from collections.abc import Sequence
from importlib import metadata
from pathlib import Path
from urllib.parse import unquote, urlsplit

import paceline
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
    """Explain a login that has ended, or timed out, without a report. `printed` is ssh's standard error."""
    words = shlex.join(host.ssh_words)
    lines = [line.strip() for line in printed.splitlines() if line.strip()]
    said = f" ({printable(lines[-1])[:MAX_QUOTED_CHARACTERS]})" if lines else ""
    if exit_code is None:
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


def environment_error(host: SshHost, named: str, found: Sequence[Found]) -> PacelineError:
    """Explain that no Python fits. `named` is the job's `remote_python`, and `found` are those that were tried."""
    other = "name another environment with --remote-python PATH"
    usable = [each for each in found if each.version or not each.is_too_old]
    if not usable:
        what = f"{host.text} has no Python 3.14 or newer {f'at {named!r}' if named else 'in the usual places'}"
        return VersionError(what, f"create an environment there and install paceline in it, or {other}")
    best = max(usable, key=lambda each: bool(each.version or each.error))
    python = printable(best.python)
    version = printable(best.version)
    if version and version != __version__:
        what = f"{host.text} has paceline {version} in {python}, and this machine has {__version__}"
    elif best.error:
        what = f"the paceline in {python} on {host.text} is incomplete or another build: {printable(best.error)}"
    else:
        what = f"{host.text} has no paceline in {python}{'' if named else ', nor in the other usual places'}"
    install = install_command(host, python, _origin(), replaces=version == __version__)
    return VersionError(what, f"install this version with `{install}`, or {other}")


def install_command(host: SshHost, python: str, origin: str, replaces: bool = False) -> str:
    """Return the command for this machine that installs its paceline on a host.

    Args:
        python: The interpreter on the host.
        origin: What pip has installed here: a folder, a wheel or a requirement.
        replaces: Whether the host has another build with the same version, which pip would keep.
    """
    steps = []
    if origin.startswith("/"):  # On a package index, the name may be a stranger's, so the files come from here.
        wheel = origin
        if not origin.endswith((".whl", ".tar.gz")):
            wheel = f"dist/paceline-{__version__}-py3-none-any.whl"
            steps.append([sys.executable, "-m", "pip", "wheel", "--no-deps", "-w", "dist", origin])
        user = f"{host.user}@" if host.user else ""
        name = f"[{host.name}]" if ":" in host.name else host.name
        steps.append(["scp", *(["-P", str(host.port)] if host.port else []), wheel, f"{user}{name}:"])
        origin = f"./{Path(wheel).name}"
    options = ["--force-reinstall", "--no-deps"] if replaces else []
    steps.append(["ssh", *host.ssh_words, shlex.join([python, "-m", "pip", "install", *options, origin])])
    return " && ".join(map(shlex.join, steps))


def _origin() -> str:
    """Return where this machine's paceline comes from, as an argument of `pip install`."""
    source = Path(paceline.__file__).absolute().parents[1]
    if (source / "pyproject.toml").is_file():
        return str(source)
    try:
        recorded = json.loads(metadata.distribution("paceline").read_text("direct_url.json") or "{}")
    except metadata.PackageNotFoundError:
        return str(source)
    if not recorded:  # It came from the index that this user has configured.
        return f"paceline=={__version__}"
    url = urlsplit(recorded["url"])
    if url.scheme == "file":
        return unquote(url.path)
    repository = recorded.get("vcs_info")
    return f"{repository['vcs']}+{recorded['url']}@{repository['commit_id']}" if repository else str(recorded["url"])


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
