"""Read and validate `hosts`, and the settings that go with it."""

import os
import re
import shlex
from typing import Any, NamedTuple

from paceline.errors import JobError

_NAME = r"\w[\w.+-]*"
_IPV6 = r"[0-9a-fA-F.]*:[0-9a-fA-F.]*:[0-9a-fA-F:.]*(?:%\w[\w.-]*)?"
_HOST = re.compile(
    rf"(?:(?P<user>\w[\w.+@-]*)@)?(?:(?P<bare>{_IPV6})|(?:(?P<name>{_NAME})|\[(?P<ip>{_IPV6})\])(?::(?P<port>\d{{1,5}}))?)",
    re.ASCII,
)
"""ssh pastes names and users into the shell commands of its configuration, such as ProxyCommand. So they may contain
no character that means something to a shell, and may not begin like an option."""

HOST_FIX = (
    "write it as HOST, USER@HOST:PORT or [IPV6]:PORT, with letters, digits, dots, hyphens and underscores. For any "
    "other name or option, define an alias in ~/.ssh/config"
)


class SshHost(NamedTuple):
    """One entry of `hosts`. What it leaves out comes from the user's ssh configuration.

    Attributes:
        text: The entry as it was typed, which names the host in messages.
        name: A host name, an IP address or an alias.
    """

    text: str
    name: str
    user: str = ""
    port: int = 0

    @classmethod
    def parse(cls, text: str) -> SshHost:
        """Read `[USER@]HOST[:PORT]`. Raises JobError.

        >>> SshHost.parse("me@[fd00::5]:2222")[1:]
        ('fd00::5', 'me', 2222)
        """
        found = _HOST.fullmatch(text)
        if found is None:
            raise JobError(f"hosts names {text!r}, which is not a host for ssh", HOST_FIX)
        port = int(found["port"] or 0)
        if found["port"] and not 0 < port < 65536:
            raise JobError(f"hosts names {text!r}, which has no valid port", "give a port from 1 to 65535")
        return cls(text, found["name"] or found["ip"] or found["bare"], found["user"] or "", port)

    @property
    def ssh_words(self) -> list[str]:
        """The arguments that make `ssh` log in there."""
        port = ["-p", str(self.port)] if self.port else []
        return [*port, f"{self.user}@{self.name}" if self.user else self.name]


def check(job: Any) -> None:
    """Raise JobError for the first invalid ssh setting of a Job."""
    for index, text in enumerate(job.hosts):
        SshHost.parse(text)
        if text in job.hosts[:index]:
            raise JobError(f"hosts names {text} twice", "name each machine once")
    for text in job.env:
        name, has_value, _ = text.partition("=")
        if has_value:  # The value may be a secret, so the error does not repeat it.
            fix = f"set the variable in your shell, and give only its name: --env {name}"
            raise JobError(f"env gives a value for {name}, which other users could read on the command line", fix)
        if not re.fullmatch(r"[A-Za-z_]\w*", name, re.ASCII):
            raise JobError("env has an entry that is not the name of a variable", "write it as in --env HF_TOKEN")
    for key in ("remote_python", "remote_folder"):
        path = getattr(job, key)
        if not path.isprintable():
            raise JobError(f"{key} = {path!r} has unprintable characters", "give a path without them")
    for path in job.send:
        _check_sent(path)
    if job.hosts and not job.command:
        what = (
            f"hosts = {','.join(job.hosts)} without a command; only `paceline run` and `check` start machines over ssh"
        )
        raise JobError(what, "use `paceline run --hosts HOST -- python train.py`, or `-- script.py:train`")


def in_project(path: str) -> str:
    """Write a path of `send` as it is stored: normalized, and relative if it lies in the current folder."""
    if not (path and path.isprintable()):
        return path
    relative = os.path.relpath(path) if os.path.isabs(path) else os.path.normpath(path)
    return path if relative.partition("/")[0] == ".." else relative


def _check_sent(path: str) -> None:
    if not path.isprintable() or not path:
        raise JobError(f"--send names {path!r}, which is empty or has unprintable characters", "name its folder")
    if path == ".":
        raise JobError(
            "--send names the whole project", "its code travels anyway, so name only the data, as in --send data"
        )
    if os.path.isabs(path) or os.path.normpath(path).partition("/")[0] == "..":
        name = shlex.quote(os.path.basename(os.path.normpath(path)))
        fix = f"link it with `ln -s {shlex.quote(path)} .`, let the program read {name}, and give --send {name}"
        raise JobError(
            f"--send names {path}, which is outside the project, where paceline writes nothing on a host", fix
        )
