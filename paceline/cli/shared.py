"""The flags and the console that several commands share."""

from typing import Annotated

from cyclopts import Parameter
from rich.console import Console

Sets = Annotated[list[str] | None, Parameter(name="--set", negative=(), help="A setting, as path=value; repeatable.")]
Json = Annotated[bool, Parameter(name="--json", negative=(), help="Print JSON instead of tables.")]
Resume = Annotated[str, Parameter(negative=(), help="Resume this run, runs/NAME, from its newest checkpoint.")]


def plain_console() -> Console:
    """Return a console that prints text literally, and is wide enough for every table when redirected."""
    return Console(markup=False, emoji=False, width=None if Console().is_terminal else 140)
