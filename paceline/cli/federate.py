"""The commands of `paceline federate`. Each field of `Settings`, `Options` and `Limits` is a flag."""

import contextlib
import inspect
import json
import logging
import re
import sys
import threading
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Annotated, Any, TextIO, cast

from cyclopts import App, Parameter

from paceline import federated
from paceline.cli import settings_help
from paceline.config.values import convert, field_types
from paceline.errors import JobError, Suspended
from paceline.federated import FederatedRun, Limits, Settings
from paceline.federated.deployment.site_file import limits_from
from paceline.federated.simulation import Options
from paceline.job import toml_value
from paceline.launching.processes.setup import fast_exit
from paceline.monitor.live.best_effort_stderr import BestEffortStderr
from paceline.store.events.best_effort_file import to_json
from paceline.utils.user_input import canonical, read_toml

logger = logging.getLogger(__name__)

app = App(name="federate", help="Federated learning: train across sites that keep their data.")

Command = Callable[..., None]
Args = Annotated[dict[str, str] | None, Parameter(help="A value of `worker.args`, as --args.lr 0.1.")]
Schedule = Annotated[
    dict[str, str] | None, Parameter(help='A value of `worker.args` for each round, as --schedule.lr "[0.1,0.05]".')
]
Argv = Annotated[str, Parameter(show=False, help="The words after `--`, as JSON.")]
Json = Annotated[bool, Parameter(name="--json", negative=(), help="Print JSON instead of text.")]
Resume = Annotated[str, Parameter(help="Continue this run, runs/NAME, after its last closed round.")]
Listen = Annotated[str, Parameter(help="HOST:PORT, as 0.0.0.0:7000; default: only this host can join.")]
Advertise = Annotated[str, Parameter(help="What sites dial, as HOST or HOST:PORT; default: all addresses.")]

OWN_FLAGS = ("script", "argv", "args", "schedule", "dirichlet")
"""The settings that the commands declare themselves, and one that only a stored run sets."""


def _flags(declared: type, without: Collection[str] = ()) -> Callable[[Command], Command]:
    """Add a dataclass's fields to a command's flags. The command's `**` parameter gets those that were given."""

    def add(command: Command) -> Command:
        parameters = [p for p in inspect.signature(command).parameters.values() if p.kind != p.VAR_KEYWORD]
        for name, text in settings_help.field_help(declared).items():
            if name not in without:
                flag = Parameter(help=text, group=declared.__name__)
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
@_flags(Settings, without=OWN_FLAGS)
def simulate(
    target: str = "",
    /,
    *unused: Annotated[str, Parameter(show=False)],
    data: Annotated[str, Parameter(help='A quoted pattern, as "sites/*.csv". Each match is one client\'s data.')] = "",
    args: Args = None,
    schedule: Schedule = None,
    argv: Argv = "",
    resume: Resume = "",
    json_: Json = False,
    **flags: Any,
) -> None:
    """Simulate a federation on this machine.

    TARGET is a train function (script.py:function) or a TOML file of settings. Arguments after `--` go to the script.
    """
    if data and (unused or (Path(data).suffix == Path(target).suffix != "" and not target.endswith((".py", ".toml")))):
        fix = f'quote the pattern, as in --data "{Path(data).with_name("*" + Path(data).suffix)}"'
        raise JobError(f"--data takes one pattern, but the shell has expanded it to {data} and more", fix)
    if unused:
        raise JobError(f"unexpected argument {unused[0]!r}", "put the script's own arguments after --")
    settings: dict[str, Any] = _read(target) | flags
    if data:
        settings["data"] = data
    if argv:
        settings["argv"] = json.loads(argv)
    settings |= _merged(settings, resume, args=args, schedule=schedule)
    settings["resume"] = resume or None
    _show(federated.simulate(**settings), json_)


@app.command
def enrol(
    folder: str,
    /,
    *,
    sites: Annotated[list[str] | None, Parameter(negative=(), help="Names to create keys for, as north,south.")] = None,
    listen: Listen = "",
    advertise: Advertise = "",
) -> None:
    """Create the server's certificate and the sites' keys once, for all studies, and print the key files' paths.

    FOLDER is what `serve --enrolment` takes. An existing one keeps its keys.
    """
    for file in federated.enrol(folder, sites=",".join(sites or ()), listen=listen, advertise=advertise).values():
        print(file)


@app.command
@_flags(Settings, without=OWN_FLAGS)
def serve(
    file: str = "",
    /,
    *,
    enrolment: Annotated[str, Parameter(help="The folder of `enrol`, or an earlier run; default: new keys.")] = "",
    sites: Annotated[
        list[str] | None,
        Parameter(negative=(), help="Names to create keys for, as north,south, or to select from the enrolment."),
    ] = None,
    script: Annotated[str, Parameter(help="The name of a script that the lasting sites have listed.")] = "",
    args: Args = None,
    schedule: Schedule = None,
    listen: Listen = "",
    advertise: Advertise = "",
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
        raise JobError(f"{file!r} is not a TOML file", "each site has its own script, which --script can select")
    table = _read(file)
    unused = ("data", "argv", *field_types(Options))
    settings = {key: value for key, value in table.items() if key not in unused} | flags
    settings |= _merged(settings, resume, args=args, schedule=schedule)
    if settings.get("args") and not (args or enrolment or resume or settings.keys() & {"schedule", "enrolment"}):
        settings.setdefault("check", None)  # A file's args may be meant for its simulation only.
    own = {"listen": listen, "advertise": advertise, "lease_s": lease_s, "max_model_bytes": max_model_bytes}
    own |= {"sites": ",".join(sites or ()), "resume": resume, "timeout_s": timeout_s}
    own |= {"enrolment": enrolment, "script": script}
    with _stderr_without_blocking():
        if table.get("argv"):
            logger.warning("argv = %s is not sent: each site chooses its script's command line", table["argv"])
        settings.update((key, value) for key, value in own.items() if value)
        run = federated.serve(**settings).wait()
    _show(run, json_)


@app.command
def site(file: str, /) -> None:
    """Run a lasting site, which takes part in one study after another until it is stopped.

    FILE is a TOML file with the site's key, data and limits, and the scripts that may run.
    """
    federated.run_site(file)


@app.command
@_flags(Limits, without=("allow",))
def join(
    target: str,
    /,
    *,
    key: Annotated[str, Parameter(help="The site's key file.")],
    data: Annotated[str | None, Parameter(help="The value of `worker.data`, such as a path.")] = None,
    args: Args = None,
    allow: Annotated[
        list[str] | None,
        Parameter(negative=(), help="What the server may choose, as args.lr=0..1 or algorithm=fedavg,fedadam."),
    ] = None,
    argv: Argv = "[]",
    folder: Annotated[str, Parameter(help="The site's state, log and model; default: NAME.site beside the key.")] = "",
    seed: Annotated[int | None, Parameter(help="Reproduce a simulation with this seed; default: secret seeds.")] = None,
    address: Annotated[str, Parameter(help="The server's HOST:PORT; default: the key file's.")] = "",
    reconnect_s: Annotated[str, Parameter(help="How long to retry while the server is unreachable or paused.")] = "1h",
    **flags: Any,
) -> None:
    """Take part in a federation as one site.

    TARGET is the site's train function, script.py:function. Arguments after `--` go to the script.
    """
    limits = limits_from(flags, allow=dict(map(_rule, allow or ())))
    before = sys.argv
    sys.argv = [target.partition(":")[0], *json.loads(argv)]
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
    """Create a key for the site NAME, and print the key file's path. FOLDER is an enrolment or a run folder."""
    print(federated.add_site(folder, name))


@app.command(name="list")
def list_(folder: str, /, *, json_: Json = False) -> None:
    """List the sites with their last recorded status. FOLDER is an enrolment or a run folder."""
    sites = federated.list_sites(folder)
    width = max(map(len, sites), default=0)
    print(to_json(sites) if json_ else "\n".join(f"{name:{width}}  {sites[name]}" for name in sites) or "no sites")


@app.command
def revoke(folder: str, name: str, /) -> None:
    """Invalidate the key of the site NAME, and disconnect it. FOLDER is an enrolment or a run folder."""
    federated.revoke_site(folder, name)
    print(f"revoked {name}")


def _read(target: str) -> dict[str, Any]:
    """Return the settings that a script or TOML file stands for. A file's script is looked up beside it first."""
    if not target.lower().endswith(".toml"):
        return {"script": target} if target else {}
    known = [*field_types(Settings), *field_types(Options), *inspect.signature(federated.serve).parameters]
    table = {canonical(key, known): value for key, value in read_toml(target, "federation file").items()}
    script, colon, function = str(table.get("script", "")).partition(":")
    if (beside := Path(target).parent / script).is_file():
        table["script"] = f"{beside}{colon}{function}"
    return table


def _parsed(args: dict[str, str] | None) -> dict[str, Any]:
    return {name.replace("-", "_"): toml_value(text) for name, text in (args or {}).items()}


def _merged(settings: dict[str, Any], resume: str, **tables: dict[str, str] | None) -> dict[str, Any]:
    """Return each table that has flags, on top of the file's table and the resumed run's."""
    merged = {}
    for name, flags in tables.items():
        if flags:
            saved = getattr(FederatedRun(resume).settings, name) if resume else {}
            merged[name] = saved | convert(name, dict[str, Any], settings.get(name, {})) | _parsed(flags)
    return merged


def _rule(text: str) -> tuple[str, Any]:
    """Parse NAME=RULE. A rule that is no range, list or table is one or more values with commas between them."""
    name, equals, rule = text.partition("=")
    if not (name and equals and rule):
        raise JobError(f"--allow {text}", 'write it as NAME=RULE, such as args.lr=0..1 or "args.lr=*"')
    if rule == "*" or re.fullmatch(r"[-+\d.e]*\.\.[-+\d.e]*", rule):
        return name.replace("-", "_"), rule
    value = toml_value(rule)
    return name.replace("-", "_"), value if isinstance(value, list | dict) else list(map(toml_value, rule.split(",")))


@contextlib.contextmanager
def _stderr_without_blocking() -> Iterator[None]:
    """Hold back what a stalled terminal does not accept, so that no message can stop the server's thread."""
    stderr = BestEffortStderr()
    ended = threading.Event()
    # `BestEffortStderr` finds the real stream under this name.
    proxy = SimpleNamespace(
        write=stderr.write, flush=stderr.flush, isatty=sys.stderr.isatty, rich_proxied_file=sys.stderr
    )

    def catch_up() -> None:
        while not ended.wait(0.2):
            stderr.catch_up()

    with stderr.without_blocking(), contextlib.redirect_stderr(cast(TextIO, proxy)):
        threading.Thread(target=catch_up, name="paceline-stderr", daemon=True).start()
        try:
            yield
        except Suspended as suspended:
            if not stderr.catch_up():  # The run is saved, and a scheduler does not wait for the terminal.
                fast_exit(suspended.exit_code)
            raise
        finally:
            ended.set()


def _show(run: FederatedRun, as_json: bool) -> None:
    print(to_json(run.summary()) if as_json else run)
