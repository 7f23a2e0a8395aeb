"""List what paceline keeps on a host, and remove it. Only what paceline has marked as its own is touched."""

import shlex
from collections.abc import Sequence
from typing import NamedTuple

from paceline.errors import JobError
from paceline.launching.machine_options import STAGE_FOLDER
from paceline.launching.project.kept_copy import RECORD
from paceline.launching.project.rules import SENT
from paceline.launching.ssh import folders
from paceline.launching.ssh.login import SILENCE_S, Login
from paceline.launching.ssh.route import Route
from paceline.launching.ssh.scripts import SESSION, script
from paceline.launching.ssh.setup.tools import HEARTBEATS

WORK_S = 3600.0

KINDS = {
    "software": "environments, tools, and what programs have downloaded",
    "project": "a project's copy, with what its programs have written",
    "data": "the files of --send",
    "stages": "this host's parts of checkpoints",
}

LIST = f"""{HEARTBEATS}
entry() {{ [ ! -d "$2" ] || answer "$1 $(du -sk "$2" | cut -f 1) $2"; }}
project() {{
  for copy in "$1"/*; do [ ! -f "$copy/{RECORD}" ] || entry project "$copy"; done
  entry data "$1/{SENT}"
  entry stages "$1/{STAGE_FOLDER}"
}}
entry software "$top/{folders.SOFTWARE}"
"""

REMOVE = f"""{HEARTBEATS}
running=$(ps -A -ww -o args= 2>/dev/null || cat /proc/[0-9]*/cmdline 2>/dev/null | tr '\\000' ' ')
case "$running " in *"{SESSION} $top"[!a-zA-Z0-9_.-]*|*" $top/{folders.SOFTWARE}/"*) answer busy; exit;; esac
remove() {{
  chmod -R u+w "$1" 2>/dev/null
  rm -rf "$1" "${{1%/*}}/.${{1##*/}}.lock" || exit
  parent=${{1%/*}}
  while case $parent in "$top"/*) true;; *) false;; esac && rmdir "$parent" 2>/dev/null; do parent=${{parent%/*}}; done
}}
"""


class Entry(NamedTuple):
    """A folder of paceline's on a host. `kind` is a key of `KINDS`."""

    kind: str
    nbytes: int
    path: str


def list_entries(route: Route, named: str) -> list[Entry]:
    """Return what is in the `remote_folder` that the user has `named`, or else in the default one."""

    def ask(login: Login) -> list[Entry]:
        projects = 'project "$top"' if named else 'for each in "$top"/*; do project "$each"; done'
        login.send(script(f"{LIST}{projects}\nanswer", top=_top(named)))
        entries = []
        while text := login.answer(SILENCE_S, total_s=WORK_S):
            kind, kibibytes, path = text.split(" ", 2)
            entries.append(Entry(kind, 1024 * int(kibibytes or 0), path))
        return entries

    return route.run(ask)


def remove(route: Route, named: str, entries: Sequence[Entry]) -> None:
    """Remove these entries, and the folders that are then empty. Raises JobError if a run is using the host."""

    def ask(login: Login) -> str:
        lines = [
            REMOVE,
            *(f"remove {shlex.quote(each.path)}" for each in entries),
        ]
        if not named:
            lines.append('rmdir "$top"/* "$top" 2>/dev/null')
        login.send(script("\n".join([*lines, "answer"]), top=_top(named)))
        return login.answer(SILENCE_S, total_s=WORK_S)

    if route.run(ask) == "busy":
        fix = "stop it first. What a crashed run has left there ends by itself within ten minutes"
        raise JobError(f"a run is using {_top(named)} on {route.host.text}, so nothing was removed", fix)


def _top(named: str) -> str:
    return folders.software_folder(named).removesuffix(f"/{folders.SOFTWARE}") or "/"
