"""Write the `ssh` command for a host. Keys, host keys and routes are left to the user's configuration."""

import shlex
import shutil
import subprocess

from paceline.config.hosts import SshHost
from paceline.errors import JobError
from paceline.supervisor.child import run_tool

OPTIONS = {
    "ConnectTimeout": "20",
    # The user's settings for interactive logins would break the session, or claim ports again at each login.
    "RemoteCommand": "none",
    "ClearAllForwardings": "yes",
    "ForwardX11": "no",
    "PermitLocalCommand": "no",
}

WITHOUT_PROMPTS = {
    "BatchMode": "yes",
    # Other sessions would end with ours if it were their master. One that has prompted may be the only way back in.
    "ControlMaster": "no",
}

OVERRIDES = {
    ("serveraliveinterval", "0"): "10",  # ssh then notices a dead link, and routers remember an idle one.
    ("sessiontype", "none"): "default",
    ("sessiontype", "subsystem"): "default",
    ("stdinnull", "yes"): "no",
    ("forkafterauthentication", "yes"): "no",
    ("loglevel", "SILENT"): "ERROR",  # The cause of a failed login would be hidden.
    ("loglevel", "QUIET"): "ERROR",
}
"""The user's values that are replaced. Only an ssh that reports such a key knows it, so it is not always given."""

CONFIGURATION_S = 20.0
MAX_JUMPS = 8


def ssh_command(host: SshHost, may_prompt: bool, is_unshared: bool = False) -> list[str]:
    """Return the command that runs `sh` on a host, for a script on standard input.

    Args:
        is_unshared: Whether to avoid the user's shared connections, which hang for minutes once their link has died.

    Raises:
        JobError: This machine has no ssh.
    """
    *port, destination = host.ssh_words
    configured = _configuration(*port, "--", destination)
    options = OPTIONS | {key: value for (key, own), value in OVERRIDES.items() if configured.get(key) == own}
    if not may_prompt:
        options |= WITHOUT_PROMPTS
    flags = [f"-o{key}={value}" for key, value in options.items()]
    if is_unshared:
        flags += _unshared_flags(configured, MAX_JUMPS)
    return ["ssh", "-T", *flags, *port, "--", destination, "sh -s"]


def may_share(host: SshHost) -> bool:
    """Return whether a login may go through a shared connection, to the host or to a jump host."""
    *port, destination = host.ssh_words
    return not _configuration(*port, "--", destination).keys().isdisjoint(("controlpath", "proxyjump"))


def _unshared_flags(configured: dict[str, str], jumps_left: int) -> list[str]:
    """The ssh that ProxyJump starts gets none of our options, so the same jump is spelled out as a ProxyCommand."""
    flags = ["-oControlPath=none"]
    if "proxyjump" in configured and jumps_left:
        *earlier, last = configured["proxyjump"].split(",")
        destination = last if last.startswith("ssh://") else f"ssh://{last}"
        jump = _configuration(*(["-J", ",".join(earlier)] if earlier else []), "--", destination)
        words = shlex.join(["ssh", *_unshared_flags(jump, jumps_left - 1), destination])
        flags.append(f"-oProxyCommand={words.replace('%', '%%')} -W '[%h]:%p'")
    return flags


def _configuration(*words: str) -> dict[str, str]:
    """Return the settings that ssh would use with these arguments. The login itself reports a broken configuration."""
    if shutil.which("ssh") is None:
        raise JobError("--hosts needs the command `ssh`, which is not on PATH", "install OpenSSH's client")
    try:
        printed = run_tool(["ssh", "-G", *words], CONFIGURATION_S).stdout.decode(errors="replace")
    except subprocess.TimeoutExpired:
        return {}
    return {key: value for key, _, value in (line.partition(" ") for line in printed.splitlines())}
