"""The commands of `paceline federate`. Each field of `Settings`, `Options` and `Limits` is a flag."""

from __future__ import annotations

import inspect
import json
import sys
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Annotated, Any

from cyclopts import App, Parameter

from paceline import federated
from paceline.artifacts.events.best_effort_file import to_json
from paceline.cli import settings_help
from paceline.config.values import convert, field_types
from paceline.errors import JobError
from paceline.federated import FederatedRun, Limits, Settings
from paceline.federated.deployment.serving import SET_BY_SITES
from paceline.federated.settings import SYNONYMS
from paceline.federated.simulation import Options
from paceline.job import toml_value
from paceline.user_input import canonical, read_toml

app = App(name="federate", help="Federated learning: train across sites that keep their data.")

Command = Callable[..., None]
Args = Annotated[dict[str, str] | None, Parameter(help="A value of `worker.args`, as --args.lr 0.1.")]
Argv = Annotated[str, Parameter(show=False, help="The words after `--`, as JSON.")]
Json = Annotated[bool, Parameter(name="--json", negative=(), help="Print JSON instead of text.")]
Resume = Annotated[str, Parameter(help="Continue this run, runs/NAME, after its last closed round.")]


def _flags(declared: type, without: Collection[str] = ()) -> Callable[[Command], Command]:
    """Add a dataclass's fields to a command's flags. The command's `**` parameter gets those that were given."""

    def add(command: Command) -> Command:
        parameters = [p for p in inspect.signature(command).parameters.values() if p.kind != p.VAR_KEYWORD]
        for name, text in settings_help.field_help(declared).items():
            if name not in without:
                names = [name, *(synonym for synonym, meant in SYNONYMS.items() if meant == name)]
                flag = Parameter([f"--{each.replace('_', '-')}" for each in names], help=text, group=declared.__name__)
                is_switch = field_types(declared)[name] in (bool, bool | None)
                hint: Any = Annotated[bool | None, flag] if is_switch else Annotated[str | None, flag]
                parameters.append(
                    inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=None, annotation=hint)
                )
                command.__annotations__[name] = hint
        command.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
        return command

    return add


@app.command
@_flags(Options)
@_flags(Settings, without=SET_BY_SITES)
def simulate(
    target: str = "",
    /,
    *,
    data: Annotated[str, Parameter(help='A quoted pattern, as "sites/*.csv". Each match is one client\'s data.')] = "",
    args: Args = None,
    argv: Argv = "",
    resume: Resume = "",
    json_: Json = False,
    **flags: Any,
) -> None:
    """Simulate a federation on this machine.

    TARGET is a train function (script.py:function) or a TOML file of settings. Arguments after `--` go to the script.
    """
    settings = _read(target) | flags | ({"data": data} if data else {}) | ({"argv": json.loads(argv)} if argv else {})
    if args:
        saved = FederatedRun(resume).settings.args if resume else {}
        settings["args"] = saved | convert("args", dict[str, Any], settings.get("args", {})) | _parsed(args)
    _show(federated.simulate(**settings | {"resume": resume or None}), json_)


@app.command
@_flags(Settings, without=SET_BY_SITES)
def serve(
    file: str = "",
    /,
    *,
    sites: Annotated[list[str] | None, Parameter(negative=(), help="Names to create keys for, as north,south.")] = None,
    listen: Annotated[str, Parameter(help="HOST:PORT, as 0.0.0.0:7000; default: only this host can join.")] = "",
    address: Annotated[
        str, Parameter(alias="--advertise", help="What sites dial, as HOST or HOST:PORT; default: all addresses.")
    ] = "",
    lease_s: Annotated[str, Parameter(help="The silence after which a link counts as dead; default: 120s.")] = "",
    timeout_s: Annotated[str, Parameter(help="The longest wait for sites to connect or answer; default: 1h.")] = "",
    max_model_bytes: Annotated[str, Parameter(help="The largest initial model; default: 16GB.")] = "",
    resume: Resume = "",
    json_: Json = False,
    **flags: Any,
) -> None:
    """Run a federation's server, and wait for its sites.

    FILE is a TOML file of settings. Those that only a simulation uses are ignored.
    """
    if file and not file.lower().endswith(".toml"):
        raise JobError(f"{file!r} is not a TOML file", "the server needs no script: each site gives its own to `join`")
    unused = ("data", *SET_BY_SITES, *field_types(Options))
    settings = {key: value for key, value in _read(file).items() if key not in unused} | flags
    own = {"listen": listen, "address": address, "lease_s": lease_s, "max_model_bytes": max_model_bytes}
    own |= {"sites": ",".join(sites or ()), "resume": resume, "timeout_s": timeout_s}
    _show(federated.serve(**settings | {key: value for key, value in own.items() if value}).wait(), json_)


@app.command
@_flags(Limits)
def join(
    target: str,
    /,
    *,
    key: Annotated[str, Parameter(help="The site's key file.")],
    data: Annotated[str | None, Parameter(help="The value of `worker.data`, such as a path.")] = None,
    args: Args = None,
    argv: Argv = "[]",
    folder: Annotated[str, Parameter(help="The site's state, log and model; default: NAME.site beside the key.")] = "",
    seed: Annotated[int | None, Parameter(help="Reproduce a simulation with this seed; default: secret seeds.")] = None,
    address: Annotated[str, Parameter(help="The server's HOST:PORT; default: the key file's.")] = "",
    reconnect_s: Annotated[str, Parameter(help="How long to retry while the server is unreachable.")] = "1h",
    **flags: Any,
) -> None:
    """Take part in a federation as one site.

    TARGET is the site's train function, script.py:function. Arguments after `--` go to the script.
    """
    if "local_layers" in flags:
        flags["local_layers"] = flags["local_layers"].replace(",", " ").split()
    limits = Limits(**{name: convert(name, field_types(Limits)[name], value) for name, value in flags.items()})
    before, sys.argv = sys.argv, [target.partition(":")[0], *json.loads(argv)]
    try:
        model = federated.join(
            target,
            key,
            data=data,
            args=_parsed(args),
            folder=folder,
            limits=limits,
            seed=seed,
            address=address,
            reconnect_s=reconnect_s,
        )
    finally:
        sys.argv = before
    print(f"model: {model}")


@app.command
def add(folder: str, name: str, /) -> None:
    """Create a key for the site NAME, and print the key file's path. FOLDER is the server's run folder."""
    print(federated.add_site(folder, name))


@app.command(name="list")
def list_(folder: str, /, *, json_: Json = False) -> None:
    """List the sites with their last recorded status. FOLDER is the server's run folder."""
    sites = federated.list_sites(folder)
    width = max(map(len, sites), default=0)
    print(to_json(sites) if json_ else "\n".join(f"{name:{width}}  {sites[name]}" for name in sites) or "no sites")


@app.command
def revoke(folder: str, name: str, /) -> None:
    """Invalidate the key of the site NAME, and disconnect it. FOLDER is the server's run folder."""
    federated.revoke_site(folder, name)
    print(f"revoked {name}")


def _read(target: str) -> dict[str, Any]:
    """Return the settings that a script or TOML file stands for. A file's script is looked up beside it first."""
    if not target.lower().endswith(".toml"):
        return {"script": target} if target else {}
    known = [*field_types(Settings), *field_types(Options), *inspect.signature(federated.serve).parameters]
    table = {canonical(key, known, SYNONYMS): value for key, value in read_toml(target, "federation file").items()}
    script, colon, function = str(table.get("script", "")).partition(":")
    if (beside := Path(target).parent / script).is_file():
        table["script"] = f"{beside}{colon}{function}"
    return table


def _parsed(args: dict[str, str] | None) -> dict[str, Any]:
    return {name.replace("-", "_"): toml_value(text) for name, text in (args or {}).items()}


def _show(run: FederatedRun, as_json: bool) -> None:
    print(to_json(run.summary()) if as_json else run)
