"""Decide which of this machine's environment variables a host gets, at the start and when its program asks."""

import os
import re
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

from paceline.errors import JobError
from paceline.launching.project import host_environ
from paceline.launching.project.variables import NATIVE_NAME, Kind, kind_of
from paceline.launching.ssh.messages import Variables


def check_named(named: Sequence[str]) -> None:
    """Raise JobError unless each variable of `--env` is set here."""
    for name in named:
        if name not in os.environ:
            fix = (
                f"set it in this shell, as in `export {name}=...`. A resumed run keeps --env, unless you give --no-env"
            )
            raise JobError(f"--env names {name}, which is not set on this machine", fix)


class SharedEnvironment:
    """This machine's variables, as one host gets them.

    Args:
        named: The variables of `--env`, which travel whatever they hold.
        in_scripts: The result of `names_in_scripts`.
        python_path: The project's folders that the host imports from, beside those on PYTHONPATH.
    """

    def __init__(self, named: Collection[str], in_scripts: Collection[str], python_path: Sequence[str] = ()) -> None:
        self._python_path = python_path
        self._values = dict(os.environ)
        self._named = named
        self._in_scripts = in_scripts
        self._kinds = {name: kind_of(name, value) for name, value in self._values.items() if name not in named}
        self._by_digest = {host_environ.digest(name): name for name in self._kinds}
        self._lacking = {name for name in in_scripts if self._kinds.get(name) is Kind.SECRET}
        """The secrets that the host's program has looked for."""

    def at_start(self) -> Variables:
        """Return what must be in place before the command starts."""
        settings = [name for name, kind in self._kinds.items() if kind is Kind.SETTING]
        early = [name for name in settings if _is_read_early(name, self._in_scripts)]
        secrets = [name for name, kind in self._kinds.items() if kind is Kind.SECRET]
        return Variables(
            named={name: os.fsencode(self._values[name]) for name in self._named},
            settings={name: os.fsencode(self._values[name]) for name in early},
            unread=[host_environ.digests_of(name) for name in settings if name not in early],
            secrets=[host_environ.digests_of(name) for name in secrets],
            in_scripts=sorted(name for name in self._in_scripts if name not in self._kinds),
            python_path=[*_folders_in_project(self._values.get("PYTHONPATH", "")), *self._python_path],
        )

    def answer(self, digests: Collection[str]) -> dict[str, tuple[str, str]]:
        """Return the name and value of each setting among these digests of names, and note the secrets among them."""
        names = {key: self._by_digest[key] for key in digests if key in self._by_digest}
        self._lacking.update([name for name in names.values() if self._kinds[name] is Kind.SECRET])
        return {key: (name, self._values[name]) for key, name in names.items() if self._kinds[name] is Kind.SETTING}

    def advice(self, failure: str) -> str:
        """Return the fix for a host's failure if a variable that has stayed here may be its cause, or else ""."""
        quoted = set(re.findall(r"KeyError: '(\w+)'", failure))
        names = sorted(
            self._lacking | {name for name in quoted if self._kinds.get(name) in (Kind.SECRET, Kind.MACHINE)}
        )
        if not names:
            return ""
        flag = f"--env {','.join([*self._named, *names])}"
        return f"the program there has looked for {', '.join(names)}, which paceline sends only if you add `{flag}`"


def on_host(given: Variables, own: Mapping[str, str]) -> dict[str, str]:
    """Return the environment of a host's `paceline join`, from the first machine's variables and the host's `own`."""
    environment = dict(own)
    unread = {digests[0]: digests for digests in given.unread}
    secrets = {digests[0]: digests for digests in given.secrets}
    own_settings = set()
    for name, value in own.items():
        is_secret_there = secrets.pop(host_environ.digest(name), None) is not None
        if kind_of(name, value) is Kind.SETTING and not is_secret_there:
            own_settings.add(name)
    unread |= secrets  # The first machine sends none of these, but learns which ones the program has missed.

    for name in (own_settings | given.settings.keys()) - given.named.keys():
        digests = host_environ.digests_of(name)
        first = os.fsdecode(given.settings[name]) if name in given.settings else None
        if first is None and (digests[0] in unread or not _is_read_early(name, given.in_scripts)):
            unread[digests[0]] = digests  # It stays until the program reads it, since it may describe this host.
        elif (chosen := host_environ.choose(own.get(name), first)) is None:
            del environment[name]
        else:
            environment[name] = chosen
    if given.python_path:
        environment["PYTHONPATH"] = os.pathsep.join(filter(None, [*given.python_path, own.get("PYTHONPATH")]))
    environment |= {name: os.fsdecode(value) for name, value in given.named.items()}

    values = {host_environ.digest(name): value for name, value in environment.items()}
    entries = (host_environ.unread_entry(digests, values.get(key)) for key, digests in unread.items())
    return environment | {host_environ.UNREAD: " ".join(entries)}


def _is_read_early(name: str, in_scripts: Collection[str]) -> bool:
    """Return whether something other than Python may read this setting."""
    return name in in_scripts or NATIVE_NAME.fullmatch(name) is not None


def _folders_in_project(python_path: str) -> list[str]:
    """Return the entries of PYTHONPATH that lie in the project, as relative paths. The others describe this machine."""
    folders = [Path(each).resolve() for each in python_path.split(os.pathsep)] if python_path else []
    inside = [each for each in folders if each.is_relative_to(Path.cwd()) and str(each).isprintable()]
    return [str(each.relative_to(Path.cwd())) for each in inside]
