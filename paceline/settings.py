"""The settings of a job for people: in groups, with their choices and defaults, from the job's own declaration."""

from __future__ import annotations

import ast
import dataclasses
import inspect
import textwrap
from typing import Any, Literal, get_args, get_origin, get_type_hints

from rich.console import Group
from rich.panel import Panel
from rich.table import Table
from rich.text import Text

from paceline.job import Job, label
from paceline.placement import Servers, to_plain
from paceline.policies import REGISTRY, Policy

GROUPS = {
    "How workers keep pace": ("when", "workers", "most_workers", "servers", "via", "assignment", "accumulate"),
    "Local steps": ("autotune", "every", "outer", "parts", "delay", "mix"),
    "When something goes wrong": ("on_loss", "on_nan", "save_every", "keep", "replicas", "lease_s", "start_s"),
    "Where others reach it": ("listen", "host", "port", "tls"),
    "How bytes move": ("link", "overlap", "codec", "codec_down", "lanes", "piece_bytes", "link_bits_per_s", "network"),
    "This run": ("args", "batch_size", "name", "runs", "seed", "threads", "slow", "script"),
}
"""Settings that are in none follow as a group of their own."""

FORMS = {"when": " KIND, as ssp:3", "servers": " NUMBER", "args": ".NAME VALUE", "slow": ".WORKER TIMES"}
"""What follows the flag, where its type does not say it."""


def shown() -> Group:
    """All settings, a panel for each group."""
    fields = {field.name: field for field in dataclasses.fields(Job)}
    rest = tuple(name for name in fields if not any(name in names for names in GROUPS.values()))
    types, docs = get_type_hints(Job), descriptions()
    panels = []
    for title, names in [*GROUPS.items(), *([("More", rest)] if rest else [])]:
        rows = Table.grid(padding=(0, 2, 0, 0))
        rows.add_column(no_wrap=True)
        for name in names:
            flag = Text.assemble((f"--{name.replace('_', '-')}", "cyan"), FORMS.get(name, _form(types[name])))
            rows.add_row(flag, _described(docs.get(name, ""), _choices(types[name]), _default(fields[name])))
        panels.append(Panel(rows, title=f"Settings: {title}", title_align="left"))
    note = (
        "Each is also a key of a job file, with _ for -. `paceline policies` lists the policies' settings. "
        "So is `preset`, which sets several at once: `paceline presets` lists them."
    )
    return Group(*panels, note)


def descriptions() -> dict[str, str]:
    """What the declaration says of each setting."""
    body = ast.parse(textwrap.dedent(inspect.getsource(Job))).body[0]
    assert isinstance(body, ast.ClassDef)
    return {
        ast.unparse(field.target): " ".join(str(doc.value.value).split())
        for field, doc in zip(body.body, body.body[1:], strict=False)
        if isinstance(field, ast.AnnAssign) and isinstance(doc, ast.Expr) and isinstance(doc.value, ast.Constant)
    }


def _form(kind: Any) -> str:
    return {int: " INT", float: " FLOAT", str: " TEXT"}.get(kind, "")


def _choices(kind: Any) -> str:
    if kind is Policy:
        return ", ".join(REGISTRY)
    return ", ".join(map(str, get_args(kind))) if get_origin(kind) is Literal else ""


def _default(field: dataclasses.Field[Any]) -> str:
    made = field.default if field.default_factory is dataclasses.MISSING else field.default_factory()
    if isinstance(made, Policy):
        return label(made)
    return str(to_plain(made) if isinstance(made, Servers) else made or (0 if made == 0 else ""))


def _described(text: str, choices: str, default: str) -> Text:
    parts = [(part, "bold" if i % 2 else "") for i, part in enumerate(text.split("`"))]
    notes = [f" [{name}: {value}]" for name, value in (("choices", choices), ("default", default)) if value]
    return Text.assemble(*parts, ("".join(notes), "dim"))
