"""The command `paceline clean`."""

import select
import sys
from typing import Annotated

from cyclopts import Parameter

from paceline.config import hosts as settings
from paceline.costs.units import Bytes
from paceline.launching.project.rules import printable
from paceline.launching.ssh.route import Route, for_all
from paceline.launching.ssh.setup import cleaning

ANSWER_S = 600.0


def clean(
    *,
    hosts: Annotated[str, Parameter(help="The machines, as for `run`: gpu2,me@far:2222.")],
    remote_folder: Annotated[str, Parameter(help="The folder there, if your runs name one.")] = "",
    software: Annotated[bool, Parameter(help="Only environments, tools and downloads.", negative="")] = False,
    yes: Annotated[bool, Parameter(help="Remove it without asking.", negative="")] = False,
) -> int:
    """Show what paceline keeps on other machines, and remove it if you agree.

    Without a terminal and without --yes, nothing is removed.
    """
    routes = [Route(settings.SshHost.parse(text.strip())) for text in hosts.split(",")]
    listed = for_all(routes, lambda route: cleaning.list_entries(route, remote_folder))
    chosen = {}
    for route, entries in zip(routes, listed, strict=True):
        chosen[route] = [each for each in entries if each.kind == "software" or not software]
        _show(route.host.text, chosen[route])
    if not any(chosen.values()):
        return 0
    if not (yes or _agrees()):
        print("Nothing was removed. To remove it, add --yes")
        return 0
    for route, entries in chosen.items():  # One after the other, because hosts may share a disk.
        if entries:
            cleaning.remove(route, remote_folder, entries)
            print(f"Removed {Bytes(sum(each.nbytes for each in entries))} from {route.host.text}")
    return 0


def _show(host: str, entries: list[cleaning.Entry]) -> None:
    print(f"paceline keeps {Bytes(sum(each.nbytes for each in entries)) if entries else 'nothing'} on {host}")
    for entry in entries:
        print(f"  {Bytes(entry.nbytes)!s:>8}  {printable(entry.path)}: {cleaning.KINDS[entry.kind]}")


def _agrees() -> bool:
    if not sys.stdin.isatty():
        return False
    print("Remove all of it? [y/N] ", end="", flush=True)
    has_typed = select.select([sys.stdin], [], [], ANSWER_S)[0]
    return bool(has_typed) and sys.stdin.readline().strip().lower() in ("y", "yes")
