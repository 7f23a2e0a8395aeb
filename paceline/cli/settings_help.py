"""Build the help text of the job settings from the declaration of `Job`."""

import ast
import dataclasses
import inspect
import re
import textwrap
from typing import Any, Literal, get_args, get_origin, get_type_hints

from rich.console import Group
from rich.panel import Panel
from rich.table import Table
from rich.text import Text

from paceline.job import Job
from paceline.job import shown as shown_value
from paceline.policies import REGISTRY, Policy

GROUPS = {
    "Synchronisation": (
        "when",
        "workers",
        "most_workers",
        "servers",
        "via",
        "assignment",
        "accumulate",
        "scheduler_steps",
    ),
    "Local SGD": ("autotune", "every", "outer", "parts", "delay", "mix", "merge"),
    "Machines and large models": ("machines", "fewest_machines", "parallel", "precision", "recompute"),
    "Programs written for torchrun": ("ddp", "max_restarts"),
    "Fault tolerance": (
        "on_failure",
        "on_nan",
        "on_mismatch",
        "save_every",
        "keep",
        "accept_changes",
        "copy_base",
        "stop_s",
        "replicas",
        "lease_s",
        "reconnect_s",
        "start_s",
    ),
    "Machines over ssh": ("hosts", "send", "env", "remote_devices", "remote_python", "remote_folder"),
    "Addresses": ("listen", "advertise", "host", "port", "tls"),
    "Communication": ("link", "overlap", "codec", "codec_down", "lanes", "piece_bytes", "link_bits_per_s", "network"),
    "Monitoring": ("log_with",),
    "This run": (
        "args",
        "batch_size",
        "name",
        "runs",
        "seed",
        "threads",
        "slow",
        "script",
        "argv",
        "command",
        "offer_project",
        "patch_torch",
    ),
}
"""Settings that are not listed here appear under "More"."""

FORMS = {
    "when": " KIND, as ssp:3",
    "servers": " NUMBER",
    "args": ".NAME VALUE",
    "slow": ".WORKER TIMES",
    "parallel": ".KEY VALUE",
    "recompute": " [K]",
    "offer_project": "",
    "ddp": "",
    "accept_changes": "",
}
"""What follows the flag, where its type does not say it."""


def shown() -> Group:
    """All settings, a panel for each group."""
    fields = {field.name: field for field in dataclasses.fields(Job)}
    rest = tuple(name for name in fields if not any(name in names for names in GROUPS.values()))
    types = get_type_hints(Job)
    docs = descriptions()
    panels = []
    for title, names in [*GROUPS.items(), *([("More", rest)] if rest else [])]:
        rows = Table.grid(padding=(0, 2, 0, 0))
        rows.add_column(no_wrap=True)
        for name in names:
            flag = Text.assemble((f"--{name.replace('_', '-')}", "cyan"), FORMS.get(name, _form(types[name])))
            rows.add_row(flag, _described(docs.get(name, ""), _choices(types[name]), _default(fields[name])))
        panels.append(Panel(rows, title=f"Settings: {title}", title_align="left"))
    note = (
        "Each setting is also a key of a job file. `paceline policies` lists the settings of each policy. "
        "`preset` selects several settings at once; `paceline presets` lists the choices."
    )
    return Group(*panels, note)


def field_help(declared: type) -> dict[str, str]:
    """Describe each field of a dataclass with its choices and default, from its docstring or the class's `Args`."""
    listed = re.findall(r"^ {4}(\w+): (.+(?:\n {8}.+)*)", inspect.getdoc(declared) or "", re.MULTILINE)
    docs = dict(listed) | descriptions(declared)
    types = get_type_hints(declared)
    texts = {}
    for field in dataclasses.fields(declared):
        default = "" if field.default in (dataclasses.MISSING, None, (), 0) else field.default
        notes = {"Choices": _choices(types[field.name]), "Default": default}
        texts[field.name] = " ".join([*docs[field.name].split(), *(f"{k}: {v}." for k, v in notes.items() if v)])
    return texts


def descriptions(declared: type = Job) -> dict[str, str]:
    """Return the docstring of each field of a dataclass."""
    body = ast.parse(textwrap.dedent(inspect.getsource(declared))).body[0]
    assert isinstance(body, ast.ClassDef)
    return {
        ast.unparse(field.target): " ".join(str(doc.value.value).split())
        for field, doc in zip(body.body, body.body[1:], strict=False)
        if isinstance(field, ast.AnnAssign) and isinstance(doc, ast.Expr) and isinstance(doc.value, ast.Constant)
    }


def _form(kind: Any) -> str:
    return {int: " INT", float: " FLOAT", str: " TEXT", bool: " true|false"}.get(kind, "")


def _choices(kind: Any) -> str:
    if kind is Policy:
        return ", ".join(REGISTRY)
    return ", ".join(map(str, get_args(kind))) if get_origin(kind) is Literal else ""


def _default(field: dataclasses.Field[Any]) -> str:
    if field.name in ("machines", "workers", "save_every"):  # They depend on the command, as their descriptions say.
        return ""
    made = field.default if field.default_factory is dataclasses.MISSING else field.default_factory()
    return "" if made in ([], {}) else shown_value(made)


def _described(text: str, choices: str, default: str) -> Text:
    parts = [(part, "bold" if i % 2 else "") for i, part in enumerate(text.split("`"))]
    notes = [f" [{name}: {value}]" for name, value in (("choices", choices), ("default", default)) if value]
    return Text.assemble(*parts, ("".join(notes), "dim"))
