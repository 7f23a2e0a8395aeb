"""The `calc` command: one subcommand per registered calculation, built from its signature."""

import inspect
import json
from collections.abc import Callable
from typing import Annotated, Any, get_args, get_type_hints

from cyclopts import App, Parameter
from rich.console import Console
from rich.table import Table
from rich.text import Text

from paceline.costs.units import Quantity
from paceline.errors import JobError, nearest
from paceline.plan.calc import compute, learning, memory, network, pipelines, stragglers_and_costs
from paceline.plan.calc.registry import ENTRIES, Answer, Entry
from paceline.plan.cli_support import Json, plain_console

TOPICS = (memory, compute, network, pipelines, learning, stragglers_and_costs)
"""Importing these modules registers their calculations."""

app = App(name="calc", help="Evaluate a distributed training formula, or list all formulas.", version_flags=[])


@app.default
def listing(*unknown: Annotated[str, Parameter(show=False, allow_leading_hyphen=True)], json_: Json = False) -> int:
    """List what can be calculated."""
    if unknown:
        raise JobError(f"no calculation {unknown[0]!r}", nearest(unknown[0], list(ENTRIES)))
    groups = {module.__name__.rpartition(".")[2]: (module.__doc__ or "").split("\n")[0] for module in TOPICS}
    if json_:
        rows = [{"name": item.name, "summary": item.summary, "source": item.source} for item in ENTRIES.values()]
        print(json.dumps(rows, indent=2, ensure_ascii=False))
        return 0
    table = Table(box=None, pad_edge=False, show_header=False)
    for group, title in groups.items():
        table.add_row(title, style="bold")
        for item in ENTRIES.values():
            if item.function.__module__.rpartition(".")[2] == group:
                table.add_row(f"  {item.name}", item.summary)
    console = plain_console()
    console.print(table)
    console.print("\npaceline calc NAME --help shows a calculation's inputs.")
    return 0


def show(answer: Answer, given: dict[str, Any], console: Console) -> None:
    """Print the inputs, each formula with its values substituted, the results and the caveats."""
    if given:
        console.print("  ".join(f"{name} = {value}" for name, value in given.items()))
    for line in answer.lines:
        console.print(Text.assemble((line.name, "bold"), " = ", (str(line.value), "bold green")))
        text = f"    {line.formula} = {line.put_in}" if line.put_in else f"    {line.formula}"
        console.print(text, soft_wrap=True)
    for remark in answer.remarks:
        console.print(remark, soft_wrap=True)
    console.print(f"leaves out: {answer.entry.leaves_out}", soft_wrap=True)
    console.print(f"source: {answer.entry.source}", soft_wrap=True)


def as_json(answer: Answer, given: dict[str, Any]) -> str:
    """Format an answer as JSON, with values in base units."""
    lines = [
        {"name": line.name, "value": float(line.value), "unit": line.value.unit, "shown": str(line.value),
         "formula": line.formula, "put_in": line.put_in}
        for line in answer.lines
    ]  # fmt: skip
    table = {"calc": answer.entry.name, "inputs": {key: str(value) for key, value in given.items()}, "results": lines}
    if answer.remarks:
        table["remarks"] = list(answer.remarks)
    return json.dumps(
        {**table, "leaves_out": answer.entry.leaves_out, "source": answer.entry.source}, indent=2, ensure_ascii=False
    )


def _command(entry: Entry) -> Callable[..., int]:
    """Build a command that takes the entry's parameters as string flags."""
    hints = get_type_hints(entry.function)

    def run(*, json_: bool = False, **given: Any) -> int:
        given = {name: value for name, value in given.items() if value is not None}
        answer = entry.run(**given)
        inputs = entry.inputs(**given)
        if json_:
            print(as_json(answer, inputs))
        else:
            show(answer, inputs, plain_console())
        return 0

    parameters = []
    for name, parameter in inspect.signature(entry.function).parameters.items():
        default = (
            parameter.default
            if parameter.default is parameter.empty or parameter.default is None
            else str(parameter.default)
        )
        kind: Any = str | None if default is None else str
        text = entry.input_help(name) + _format_hint(hints[name])
        annotated = Annotated[kind, Parameter(help=text, negative=(), allow_leading_hyphen=True)]
        parameters.append(
            inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=annotated)
        )
    json_flag = inspect.Parameter("json_", inspect.Parameter.KEYWORD_ONLY, default=False, annotation=Json)
    run.__signature__ = inspect.Signature([*parameters, json_flag], return_annotation=int)  # type: ignore[attr-defined]
    run.__doc__ = inspect.getdoc(entry.function)
    run.__annotations__ = {p.name: p.annotation for p in [*parameters, json_flag]}
    return run


def _format_hint(hint: Any) -> str:
    """Return an example value or the valid choices for a flag's help."""
    inner = get_args(hint)
    if not inner:
        return f", such as {hint.example()!r}." if issubclass(hint, Quantity) else "."
    if type(None) in inner:
        return _format_hint(inner[0])
    if Ellipsis in inner:
        return f", such as '{inner[0].example()},{inner[0].example()}'."
    return f": {', '.join(inner)}."


def __getattr__(name: str) -> Callable[..., int]:
    """Build subcommands lazily, to keep startup fast."""
    if name not in ENTRIES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return _command(ENTRIES[name])


for _entry in ENTRIES.values():
    app.command(f"{__name__}:{_entry.name}", name=_entry.name, help=_entry.summary)
