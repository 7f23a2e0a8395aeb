"""Generate the reference pages and benchmark tables: `python -m docs.make`. With `--check`, fail if any is outdated."""

import dataclasses
import inspect
import re
import sys
import textwrap
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any, Literal, get_args, get_origin, get_type_hints

import tomlkit
from cyclopts import App

import paceline
from benchmarks import pages as benchmark_pages
from docs import signal_table
from paceline import cli, codecs, errors, federated, policies
from paceline import job as jobs
from paceline.cli import settings_help
from paceline.config import combinations
from paceline.config.presets import PRESETS, flags
from paceline.federated import algorithms
from paceline.federated.simulation import Options
from paceline.plan.calc.command import app as calc
from paceline.run.api.serve import Serving
from paceline.run.compare.runner import Compared
from paceline.train.base_worker import BaseWorker
from paceline.train.weight_average import WeightAverage
from paceline.train.worker import Joined
from tests.corpus.page import page as recipes_page
from tests.matrix.page import page as conformance_page

REFERENCE = Path(__file__).parent / "reference"
NOTICE = "<!-- Generated from the code by `make docs`. Do not edit. -->"

RETURNED = {"join": Joined, "serve": Serving, "compare": Compared, "Worker": WeightAverage}
HANDLES = (paceline.Worker, *RETURNED.values(), federated.FederatedWorker, federated.Federation, federated.SimulatedRun)
"""Classes that scripts receive and never construct."""

BACKENDS = ("servers", "allreduce", "gossip:ring", "shared")
SETTINGS: tuple[dict[str, Any], ...] = (
    {"when": "bsp"},
    {"when": "quorum:3"},
    {"when": "quorum:3,0.5,inverse"},
    {"when": "ssp:3"},
    {"when": "asp"},
    {"when": "asp:compensate"},
    {"every": 16},
    {"every": 16, "parts": 4, "delay": 2, "mix": 0.5},
    {"codec": "int8"},
    {"codec_down": "int8"},
    {"save_every": "60s"},
    {"on_failure": "restart"},
    {"overlap": "full"},
    {"servers": 2},
    {"servers": "colocated"},
    {"network": "100mbit"},
)


def table(header: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    cells = ([" ".join(str(cell).split()).replace("|", r"\|") for cell in row] for row in [header, *rows])
    first, *rest = (f"| {' | '.join(row)} |" for row in cells)
    return "\n".join([first, "|---" * len(header) + "|", *rest])


def summary(item: Any) -> str:
    return (inspect.getdoc(item) or "").split("\n\n")[0]


def markdown(docstring: str | None) -> Iterator[str]:
    """Convert a Google-style docstring to Markdown paragraphs."""
    for paragraph in filter(None, re.split(r"\n\n(?=\S)|\n(?=\w+:\n)", docstring or "")):
        title, _, body = paragraph.partition("\n")
        body = textwrap.dedent(body)
        if title in ("Args:", "Raises:", "Attributes:"):
            yield f"**{title}**"
            yield re.sub(r"^(\S[^:\n]*):", r"- `\1`:", body, flags=re.MULTILINE)
        elif title in ("Returns:", "Yields:"):
            yield f"**{title}** {body}"
        elif title.startswith(">>>") or title in ("Example:", "Examples:"):
            yield f"```python\n{paragraph if title.startswith('>>>') else body.strip('`')}\n```"
        else:
            yield paragraph


def signature(name: str, item: Callable[..., Any]) -> str:
    parameters = [p.replace(annotation=p.empty) for p in inspect.signature(item).parameters.values()]
    return f"`{name}{inspect.Signature([p for p in parameters if p.name != 'self'])}`"


def entry(name: str, item: Any, level: int = 2) -> Iterator[str]:
    """Document an object and, for a module or class, its public members."""
    yield f"{'#' * level} {name}"
    if callable(item) and item not in HANDLES:
        yield signature(name, item)
    yield from markdown(inspect.getdoc(item))
    for key, member in members(item).items():
        prefix = name if inspect.ismodule(item) else item.__name__
        yield from entry(f"{prefix}.{key}", member, level + 1)


def members(item: Any) -> dict[str, Any]:
    if hasattr(item, "__all__"):
        return {key: getattr(item, key) for key in item.__all__}
    if inspect.ismodule(item):
        found = {key: value for key, value in vars(item).items() if inspect.getmodule(value) is item}
    elif item in (*HANDLES, paceline.Run, federated.FederatedRun):
        inherited = vars(BaseWorker) if item is paceline.Worker else {}
        found = {key: getattr(item, key) for key in (*inherited, *vars(item))}
    else:
        return {}
    return {
        key: value
        for key, value in found.items()
        if not key.startswith("_") and (inspect.isfunction(value) or isinstance(value, property | cached_property))
    }


def api_page() -> Iterator[str]:
    yield "# Python API"
    yield (
        "Separate pages cover [`Job`](job.md), the [policy classes](policies.md), "
        "[federated learning](federated-api.md), and the "
        "[Hugging Face](../guides/libraries.md) and [Lightning](../guides/libraries.md) integrations."
    )
    elsewhere = {"Job", "PacelineError", *(cls.__name__ for cls in policies.REGISTRY.values())}
    for name in dict.fromkeys(["launch", "join", "serve", "compare", "Worker", "Run", *paceline.__all__]):
        if name not in elsewhere:
            yield from entry(f"paceline.{name}", getattr(paceline, name))
        if name in RETURNED:
            yield from entry(RETURNED[name].__name__, RETURNED[name], level=3)
    yield from entry("paceline.ray.launch", paceline.ray.launch)
    yield from entry("paceline.spark.launch", paceline.spark.launch)
    for function in (jobs.job, jobs.load):
        yield from entry(f"paceline.job.{function.__name__}", function)
    yield "## paceline.errors"
    classes = [cls for cls in vars(errors).values() if inspect.isclass(cls) and issubclass(cls, BaseException)]
    rows = [(f"`{cls.__name__}`", getattr(cls, "exit_code", ""), summary(cls)) for cls in classes]
    yield table(["Class", "Exit code", "Meaning"], rows)


def commands(app: App) -> dict[str, App]:
    return {name: app[name] for name in app if not name.startswith("-") and name not in app[name].alias}


def options(command: App) -> Iterator[tuple[str, str, str]]:
    """Yield the name, default and help of each argument that the usage line does not cover."""
    for argument in command.assemble_argument_collection(parse_docstring=True):
        if any(group.name in ("Settings", "Options") for group in argument.parameter.group):
            continue  # The federation settings have their own page.
        if argument.show and (argument.parameter.help or argument.name.startswith("-")):
            default = argument.field_info.default
            shown = f"`{default}`" if default and default is not argument.field_info.empty else ""
            choices = ", ".join(f"`{choice}`" for choice in argument.get_choices() or ())
            text = (argument.parameter.help or "") + (f" Choices: {choices}." if choices else "")
            yield f"`{argument.name}`", "required" if argument.required else shown, text


def cli_page() -> Iterator[str]:
    yield "# Command line"
    yield "`train`, `serve`, `check` and `compare` also accept every [job key](job.md) as a flag."
    yield "[Troubleshooting](troubleshooting.md#exit-codes) lists the exit codes."
    named = commands(cli.app)
    federate = named.pop("federate")
    yield from command_entries(named, level=2)
    yield "## paceline federate"
    yield "`simulate` and `serve` also accept the [federation settings](federated-settings.md) as flags."
    yield from command_entries({f"federate {name}": each for name, each in commands(federate).items()}, level=3)


def command_entries(named: dict[str, App], level: int) -> Iterator[str]:
    for name, command in named.items():
        yield f"{'#' * level} paceline {name}"
        positional = [a for a in command.assemble_argument_collection() if a.show and not a.name.startswith("-")]
        usage = "".join(f" {a.name}" if a.required else f" [{a.name}]" for a in positional)
        yield f"`paceline {name}{usage}`"
        yield re.split(r"\n+(?:Args:|Parameters)\n", inspect.getdoc(command.default_command) or "")[0]
        if arguments := list(options(command)):
            yield table(["Argument", "Default", "Meaning"], arguments)
        if name == "calc":
            yield "`paceline calc NAME --help` describes the inputs of a calculation."
            rows = [(f"`{key}`", summary(item.default_command)) for key, item in commands(calc).items()]
            yield table(["Name", "Calculates"], rows)


def job_page() -> Iterator[str]:
    yield "# Job keys"
    yield (
        "Each key is a keyword of `paceline.launch` and `paceline.Job`, a key of a TOML job file, and a command-line "
        "flag. [Input](input.md) shows the three forms. [`preset`](presets.md) sets several keys at once."
    )
    defaults = jobs.to_table(paceline.Job()) | {"when": jobs.label(paceline.Job().when)}
    descriptions, types = settings_help.descriptions(), get_type_hints(paceline.Job)
    ungrouped = [key for key in defaults if not any(key in keys for keys in settings_help.GROUPS.values())]

    def row(key: str) -> tuple[str, str, str]:
        choices = ", ".join(f"`{choice}`" for choice in get_args(types[key]) if get_origin(types[key]) is Literal)
        default = tomlkit.item(defaults[key]).as_string() or "{}"
        return f"`{key}`", f"`{default}`", descriptions[key] + (f" Choices: {choices}." if choices else "")

    for title, keys in {**settings_help.GROUPS, "Other keys": ungrouped}.items():
        if keys:
            yield f"## {title}"
            yield table(["Key", "Default", "Meaning"], map(row, keys))


def federated_api_page() -> Iterator[str]:
    yield "# Federated API"
    yield "Start with the [guide](../guides/federated.md). [`Settings`](federated-settings.md) has its own page."
    for name in dict.fromkeys(["simulate", "serve", "join", *federated.__all__]):
        if name != "Settings":
            yield from entry(f"paceline.federated.{name}", getattr(federated, name))


def federated_settings_page() -> Iterator[str]:
    yield "# Federation settings"
    yield (
        "Each key is a keyword of `paceline.federated.simulate` and `serve`, a key of a TOML file, and a flag such as "
        "`--local-steps 10`. The flag of a Boolean takes no value. Unless a default is given, it is 0, false or empty."
    )
    for title, declared in ("Settings", federated.Settings), ("Simulation only", Options):
        yield f"## {title}"
        yield table(
            ["Key", "Meaning"], [(f"`{key}`", text) for key, text in settings_help.field_help(declared).items()]
        )
    yield "## Algorithms"
    yield "Set `algorithm` to `kind:first,second`, such as `fedprox:0.1`."
    for kind, cls in sorted(algorithms.REGISTRY.items()):
        yield f"### {kind}"
        if defaults := ", ".join(f"`{field.name}={field.default!r}`" for field in dataclasses.fields(cls)):
            yield f"Options: {defaults}."
        yield from markdown(inspect.getdoc(cls))


def policies_page() -> Iterator[str]:
    yield "# Policies"
    yield (
        "Set `when` to a policy object or to its short form `kind:first,second`, such as `quorum:3` or "
        "`asp:compensate,0.1`. [Consistency](../concepts/consistency.md) helps you choose."
    )
    for kind, cls in policies.REGISTRY.items():
        yield f"## {kind}"
        yield signature(f"paceline.policies.{cls.__name__}", cls)
        yield from markdown((inspect.getdoc(cls) or "").split("\n\n>>>")[0])


def codecs_page() -> Iterator[str]:
    yield "# Codecs"
    yield (
        "Set `codec` or `codec_down` to `kind:first,second`, such as `topk:1%,fp16` or `powersgd:2`. The sizes are for "
        "a float32 matrix of 1,024 × 1,024 with default options. See the "
        "[compression guide](../guides/slow-links.md#compress-the-gradient-sum)."
    )
    for kind, cls in sorted(codecs.REGISTRY.items()):
        defaults = ", ".join(f"`{field.name}={field.default!r}`" for field in dataclasses.fields(cls))
        yield f"## {kind}"
        yield f"Bits per element: {32 * codecs.share(kind):.3g}." + (f" Options: {defaults}." if defaults else "")
        yield from markdown(inspect.getdoc(cls))


def presets_page() -> Iterator[str]:
    yield "# Presets"
    yield (
        '`--preset NAME` or `preset="NAME"` applies the settings below, shown for four workers. Explicit settings take '
        "precedence. `paceline presets script.py:train` also estimates the traffic for your model."
    )
    rows = [(f"`{name}`", preset.does, preset.paper, f"`{flags(name, 4)}`") for name, preset in PRESETS.items()]
    yield table(["Preset", "Algorithm", "Paper", "Settings"], rows)


def combinations_page() -> Iterator[str]:
    yield "# What combines with what"
    yield "A **no** raises an error. [All exclusions](#all-exclusions) lists the reason and the fix of each."
    columns = combinations.CAPABILITIES
    for title, names in (("Front ends", combinations.FRONT_ENDS), ("Capabilities", columns)):
        yield f"## {title}"
        yield table(["", *columns], [[name, *(support(name, column) for column in columns)] for name in names])
        if limits := [f"- {a} with {b}: {text}" for (a, b), text in combinations.LIMITS.items() if a in names]:
            yield "\n".join(limits)
    yield (
        '"Elastic joining" is a range of workers, as in `--workers 2:4`. A '
        "[range of machines](machines.md#a-range-of-machines), as in `--machines 1:4`, is one worker, and also works "
        "with Trainer, accelerate and Lightning."
    )
    yield (
        '"auto" is `preset="auto"`, which hides a slow link. A federation has '
        "[settings of its own](federated-settings.md): its sites always take local steps, and may come and go."
    )
    yield "## Backends"
    yield "The columns are values of `via`."
    rows = []
    for setting in SETTINGS:
        label = ", ".join(f"{key} = {value}" for key, value in setting.items())
        rows.append([f"`{label}`", *(outcome(via, setting) for via in BACKENDS)])
    yield table(["Setting", *(f"`{via}`" for via in BACKENDS)], rows)
    yield "## All exclusions"
    yield table(["Feature", "Does not support", "Reason", "Fix"], exclusion_rows())


def exclusion_rows() -> list[list[str]]:
    """Return a row for each exclusion. Front ends with the same exclusion share a row."""
    features: dict[combinations.Exclusion, list[str]] = {}
    for each in combinations.conflicts([*combinations.EXCLUSIONS, *combinations.FEATURES]):
        key = each._replace(first="") if each.first in combinations.FRONT_ENDS else each
        features.setdefault(key, []).append(each.first)
    return [[", ".join(names), key.second, key.reason, key.fix] for key, names in features.items()]


def support(first: str, second: str) -> str:
    if first == second:
        return "–"
    if any(combinations.conflicts([first, second])):
        return "**no**"
    return "in part" if {(first, second), (second, first)} & combinations.LIMITS.keys() else "yes"


def outcome(via: str, setting: dict[str, Any]) -> str:
    """Build a job with this combination, and say what its validation does."""
    try:
        jobs.job(workers=4, via=via, **setting)
    except errors.JobError:
        return "**no**"
    return "yes"


PAGES = {
    "api.md": api_page,
    "cli.md": cli_page,
    "job.md": job_page,
    "federated-api.md": federated_api_page,
    "federated-settings.md": federated_settings_page,
    "policies.md": policies_page,
    "codecs.md": codecs_page,
    "presets.md": presets_page,
    "combinations.md": combinations_page,
    "signals.md": lambda: signal_table.page(table),
    "conformance.md": lambda: conformance_page(table),
    "recipes.md": lambda: recipes_page(table),
}


def main() -> None:
    texts = {REFERENCE / name: "\n\n".join([NOTICE, *page()]) + "\n" for name, page in PAGES.items()}
    for path, text in (texts | benchmark_pages.rendered()).items():
        if not path.exists() or path.read_text("utf-8") != text:
            if "--check" in sys.argv:
                sys.exit(f"{path} is out of date; run `make docs`")
            path.write_text(text, "utf-8")


if __name__ == "__main__":
    main()
