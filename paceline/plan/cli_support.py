"""Option parsing and output helpers shared by the planning commands."""

import contextlib
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Annotated, Any, Literal, get_args, get_origin

from cyclopts import Parameter, Token
from rich.console import Console
from rich.table import Table

from paceline.costs.units import Count, Number, Quantity, UnitError, choice
from paceline.errors import JobError

Json = Annotated[bool, Parameter(name="--json", negative=(), help="Print JSON instead of tables.")]


def option(text: str, unit: type[Quantity] = Number, name: str | None = None) -> Parameter:
    """Declare a flag that accepts any usual spelling of its choices, or a number with an optional `unit`."""

    def convert(kind: Any, tokens: Sequence[Token]) -> Any:
        kind = get_args(kind)[0] if type(None) in get_args(kind) else kind
        value = tokens[-1].value
        try:
            if get_origin(kind) is Literal:
                return choice("value", value, get_args(kind))
            with contextlib.suppress(ValueError):
                return kind(value)
            return int(Count(value)) if kind is int else float(unit(value))
        except UnitError as error:  # Cyclopts would catch this TypeError and drop its fix.
            raise JobError(f"{tokens[-1].keyword}: {error.what}", error.fix) from None

    return Parameter(name=name, help=text, converter=convert)


def plain_console(width: int = 140) -> Console:
    """Return a console that prints text literally. `width` applies when the output is not a terminal."""
    return Console(markup=False, emoji=False, highlight=False, width=None if Console().is_terminal else width)


def plain_table(*headings: str, left: Collection[str]) -> Table:
    """Return an empty table without borders. The columns that are not named in `left` are aligned to the right."""
    table = Table(box=None, pad_edge=False)
    for heading in headings:
        table.add_column(heading, justify="left" if heading in left else "right")
    return table


def write_text(path: Path, text: str) -> None:
    try:
        path.write_text(text, encoding="utf-8")
    except OSError as error:
        raise JobError(f"cannot write {str(path)!r}: {error.strerror}", "give another path") from None
