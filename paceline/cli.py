"""The command line. Every job setting is a flag: `--workers 4` is short for `--set workers=4`."""

from __future__ import annotations

import codecs
import dataclasses
import inspect
import io
import json
import os
import re
import sys
import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from cyclopts import App, CycloptsError, Parameter
from rich.console import Console
from rich.text import Text

from paceline.cli_settings import OWN_FLAGS, settings_as_sets
from paceline.errors import JobError, PacelineError, SettingWarning, Suspended
from paceline.user_input import canonical

if TYPE_CHECKING:
    from paceline.artifacts.run import Run
    from paceline.job import Job

app = App(
    name="paceline",
    help="Distributed training for plain PyTorch loops.",
    version_flags=["--version"],
    suppress_keyboard_interrupt=False,
)

MAX_SIMULATED_PUSHES = 10_000_000

Sets = Annotated[list[str] | None, Parameter(name="--set", negative=(), help="A setting, as path=value; repeatable.")]
Json = Annotated[bool, Parameter(name="--json", negative=(), help="Print JSON instead of tables.")]

Resume = Annotated[str, Parameter(negative=(), help="Resume this run, runs/NAME, from its newest checkpoint.")]


@app.command
def train(target: str = "", /, *, resume: Resume = "", set_: Sets = None, json_: Json = False) -> int:
    """Train on this machine.

    TARGET is a job file (JOB.toml) or a train function (script.py:function). With --resume it can be omitted.
    """
    from paceline.runtime.api.launch import launch

    _show(launch(_job(target, set_, resume), progress=True, resume=resume), json_)
    return 0


def _show(run: Run, as_json: bool) -> None:
    from paceline.artifacts.events.best_effort_file import to_json
    from paceline.artifacts.report import summary_tables
    from paceline.artifacts.report.summary import load_summary

    summary = load_summary(run.folder)
    if as_json:
        print(to_json(summary))
        return
    console = _console()
    summary_tables.show(summary, console)
    console.print(f"run folder: {run.folder}", highlight=False, soft_wrap=True)


@app.command
def serve(
    target: str = "",
    /,
    *,
    resume: Resume = "",
    new_invitation: Annotated[bool, Parameter(negative=(), help="With --resume, revoke the old invitation.")] = False,
    set_: Sets = None,
    json_: Json = False,
) -> int:
    """Start the servers of a run, and wait for workers to join.

    TARGET is as for `train`, and can be omitted if workers bring their own script. To admit other machines, add
    --listen 0.0.0.0:7000.
    """
    from paceline import job as jobs
    from paceline.runtime.api import serve as serving

    job = _job(target, set_, resume) if target or resume else jobs.job(**jobs.with_sets({}, tuple(set_ or ())))
    launcher = serving.server_launcher(
        job, on_ready=serving.print_join_command, resume=resume, new_invitation=new_invitation
    )
    _show(launcher.run(), json_)
    return 0


@app.command
def join(
    where: str = "",
    target: str = "",
    /,
    *argv: str,
    rank: Annotated[int, Parameter(help="The rank to take, replacing its holder; default: any free rank.")] = -1,
    parallel: Annotated[str | None, Parameter(help="This worker's own split, as pipeline=2,micro_batches=8.")] = None,
    fsdp: Annotated[int | None, Parameter(help="This worker's FSDP ranks; default: the job's.")] = None,
    pipeline: Annotated[int | None, Parameter(help="This worker's pipeline ranks; default: the job's.")] = None,
    micro_batches: Annotated[int | None, Parameter(help="This worker's micro-batches; default: the job's.")] = None,
    memory: Annotated[str | None, Parameter(help="With machines: the memory to use, as 8GB; default: free.")] = None,
    stage_folder: Annotated[
        str, Parameter(help="With machines: where to save this stage; default: runs/.stages.")
    ] = "",
) -> int:
    """Join a served run as a worker: `paceline join HOST:PORT script.py:train`.

    The invitation is read from PACELINE_INVITATION or a prompt. HOST:PORT can be omitted, or replaced by a file that
    holds the invitation. The script defaults to the job's. Arguments after `--` go to the script.
    """
    from paceline.runtime.api import join as joining

    flags = {"parallel": parallel, "fsdp": fsdp, "pipeline": pipeline, "micro_batches": micro_batches}
    split = {key: value for key, value in flags.items() if value is not None}
    options = joining.MachineOptions.parse(memory, stage_folder)
    return joining.run([word for word in (where, target, *argv) if word], rank, split, options)


@app.command
def invite(folder: str = "", /) -> int:
    """Print the invitation to a run that this machine serves.

    FOLDER is runs/NAME, by default the newest. Keep the invitation secret: anyone who has it can join.
    """
    from paceline.runtime.cluster import invitation

    print(invitation.of_run(folder))
    return 0


@app.command
def check(
    target: str,
    /,
    *,
    steps: Annotated[int, Parameter(help="The number of updates to compare.")] = 8,
    set_: Sets = None,
    json_: Json = False,
) -> int:
    """Verify that a script trains on two workers as in one process, and that it resumes correctly.

    TARGET is as for `train`. A difference is shown with its step, parameter and likely cause, and the exit code is 1.
    """
    from paceline.runtime.check import runner

    with Console(stderr=True).status("checking"):
        report = runner.check(_job(target, set_), steps)
    print(report.to_json() if json_ else report)
    return report.exit_code


@app.command
def compare(
    target: str,
    /,
    *,
    when: Annotated[list[str] | None, Parameter(negative=(), help="A policy, as ssp:3; repeatable.")] = None,
    preset: Annotated[
        list[str] | None, Parameter(negative=(), help="A name from `paceline presets`; repeatable.")
    ] = None,
    grid: Annotated[
        list[str] | None, Parameter(negative=(), help="A setting and its values, as every=1,16; repeatable.")
    ] = None,
    baseline: Annotated[bool, Parameter(negative=(), help="Add one worker alone, at the same global batch.")] = False,
    seeds: Annotated[int, Parameter(help="The number of seeds for each method.")] = 1,
    goal: Annotated[float | None, Parameter(name="--target", help="Target loss; default: one that all reach.")] = None,
    set_: Sets = None,
    json_: Json = False,
) -> int:
    """Run a job with every combination of the given settings, and compare time, loss and traffic."""
    from paceline.runtime.compare import grid as grids
    from paceline.runtime.compare.runner import compare_methods

    axes = {key: values for key, values in (("preset", preset), ("when", when)) if values}
    for key, values in grids.axes(grid or []).items():
        axes[key] = [*axes.get(key, []), *values]
    try:
        methods = grids.methods(
            axes,
            lambda point: _job(target, [*(set_ or []), *(f"{key}={value}" for key, value in point.items())]),
            baseline,
        )
    except JobError as error:
        divided = [repr(value) for text in grid or [] if "," in text for value in grids.axes([text]).popitem()[1]]
        is_part = any(value in error.what for value in divided)
        raise JobError(error.what, f"{error.fix}; {grids.FIX}" if is_part else error.fix) from None
    result = compare_methods(methods, seeds, goal, baseline=baseline)
    if json_:
        print(result.to_json())
    else:
        result.show(_console())
    return result.exit_code


@app.command
def show(folder: str, /, *, json_: Json = False) -> int:
    """Summarise and plot a run. FOLDER is runs/NAME."""
    from pathlib import Path

    from paceline.artifacts.events.best_effort_file import to_json
    from paceline.artifacts.report import plots, summary_tables
    from paceline.artifacts.report.summary import load_summary

    if not (Path(folder) / "events").is_dir():
        raise JobError(f"{folder!r} is not a run folder", "give runs/NAME, a folder with events in it")
    if run := _federated_run(folder):
        print(to_json(run.summary()) if json_ else run)
        if not json_:
            print(f"picture: {run.plot()}")
        return 0
    summary = load_summary(Path(folder))
    if json_:
        print(to_json(summary))
        return 0
    console = _console()
    summary_tables.show(summary, console)
    picture = Path(folder) / "run.png"
    plots.draw_run(Path(folder), picture)
    console.print(f"picture: {picture}", highlight=False, soft_wrap=True)
    return 0


@app.command
def export(folder: str, out: str, /) -> int:
    """Write the weights of a run, FOLDER, to OUT: the final ones, or else those of its newest checkpoint.

    OUT is a safetensors file. For a Hugging Face model it may be a folder, which from_pretrained loads.
    """
    from pathlib import Path

    from paceline.artifacts.export import export as write

    run = _federated_run(folder)
    print(f"{out}: {run.export(out) if run else write(Path(folder), Path(out))}")
    return 0


def _federated_run(folder: str) -> Any:
    """Open a federation's run folder. For any other folder, return None without importing PyTorch."""
    from pathlib import Path

    if not Path(folder, "federation.toml").is_file():
        return None
    from paceline.federated.report import FederatedRun

    return FederatedRun(folder)


@app.command
def policies(*, json_: Json = False, markdown: Annotated[bool, Parameter(negative=())] = False) -> int:
    """List the policies with their settings."""
    rows = _policy_rows()
    if json_:
        print(json.dumps(rows, indent=2))
    elif markdown:
        print(policies_markdown(), end="")
    else:
        from rich.table import Table

        table = Table("policy", "settings", "what it does", box=None, pad_edge=False)
        for row in rows:
            table.add_row(row["kind"], row["settings"], row["summary"])
        _console().print(table)
    return 0


def policies_markdown() -> str:
    """The table of policies, from their declarations."""
    lines = [f"| `{row['kind']}` | {row['settings']} | {row['summary']} |\n" for row in _policy_rows()]
    return "| policy | settings | what it does |\n|---|---|---|\n" + "".join(lines)


def _policy_rows() -> list[dict[str, str]]:
    from paceline.policies import REGISTRY, settings

    rows = []
    for kind, cls in REGISTRY.items():
        shown = [
            key if default is dataclasses.MISSING else f"{key} = {json.dumps(default)}"
            for key, default in settings(cls).items()
        ]
        summary = " ".join((inspect.getdoc(cls) or "").split("\n\n")[0].split())
        rows.append({"kind": kind, "settings": ", ".join(shown) or "-", "summary": summary})
    return rows


app.command("paceline.plan.measure.command:bench", name="bench", help="Measure this host, for plans and simulations.")
app.command("paceline.cli_watch:watch", name="watch", help="Monitor a live or finished run, and name its bottleneck.")
app.command("paceline.cli_federate:app", name="federate", help="Federated learning: simulate, serve or join.")
app.command("paceline.plan.calc.command:app", name="calc", help="Answer a textbook question with its formula.")
app.command(
    "paceline.plan.commands.describe:hardware", name="hardware", help="List the hardware profiles, or show one."
)
app.command("paceline.plan.commands.plan:plan", name="plan", help="Recommend a parallelism strategy for a cluster.")
app.command("paceline.plan.commands.presets:presets", name="presets", help="List named algorithms, for --preset NAME.")
app.command(
    "paceline.plan.commands.describe:describe", name="describe", help="Show a model's parameters, FLOPs and memory."
)


@app.command
def simulate(
    *,
    workers: int = 4,
    servers: int = 1,
    via: Annotated[str, Parameter(help="The backend: servers, or allreduce (bsp only).")] = "servers",
    when: Annotated[list[str] | None, Parameter(negative=(), help="A policy, as ssp:3; repeatable.")] = None,
    examples: Annotated[
        int | None, Parameter(help="Examples in an epoch; default: 10,000, or 25 batches of each worker.")
    ] = None,
    batch: Annotated[int, Parameter(help="Examples in a worker's batch.")] = 32,
    epochs: int = 1,
    every: Annotated[str, Parameter(help="Steps between two exchanges, as in a job.")] = "1",
    compute_s: Annotated[str, Parameter(help="Compute time of a batch, as 0.1 or 100ms.")] = "0.1",
    slow: Annotated[dict[str, float] | None, Parameter(help="Slower workers, as --slow.3 5.0.")] = None,
    parameters_bytes: Annotated[str, Parameter(help="Size of the model, in bytes or with a unit.")] = "4MB",
    bandwidth_bits_per_s: Annotated[str, Parameter(help="Bandwidth of each link.")] = "1Gbit/s",
    latency_s: Annotated[str, Parameter(help="One-way latency of each link.")] = "0.5ms",
    json_: Json = False,
) -> int:
    """Predict the throughput and staleness of each policy by running the protocol on virtual time."""
    from rich.table import Table

    from paceline import job as jobs
    from paceline.config.values import convert
    from paceline.simulate import simulate as run

    examples = max(10_000, 25 * batch * workers) if examples is None else examples
    if (pushes := max(workers, examples // max(1, batch)) * epochs * servers) > MAX_SIMULATED_PUSHES:
        what = f"the simulation has {pushes:,} batches times servers, and the limit is {MAX_SIMULATED_PUSHES:,}"
        raise JobError(what, "reduce --workers, --servers, --examples or --epochs")
    rows = []
    policies = ["bsp", f"quorum:{max(1, workers - 1)}", "ssp:3", "asp"]
    for text in when or (policies if convert("via", str, via) == "servers" else ["bsp"]):
        job = jobs.job(when=text, workers=workers, servers=servers, via=via, slow=slow or {}, every=every)
        result = run(
            job,
            examples=examples,
            batch=batch,
            epochs=epochs,
            compute_s=convert("compute_s", float, compute_s),
            parameters_bytes=convert("parameters_bytes", int, parameters_bytes),
            bandwidth_bits_per_s=convert("bandwidth_bits_per_s", float, bandwidth_bits_per_s),
            latency_s=convert("latency_s", float, latency_s),
        )
        count = sum(result.staleness.values())
        mean = sum(tau * n for tau, n in result.staleness.items()) / count if count else 0.0
        rows.append(
            {
                "policy": jobs.label(job.when),
                "seconds": round(result.seconds, 3),
                "updates": result.updates,
                "examples_per_s": round(result.examples / result.seconds, 1) if result.seconds else 0.0,
                "mean_staleness": round(mean, 2),
                "max_staleness": max(result.staleness, default=0),
            }
        )
    if json_:
        print(json.dumps(rows, indent=2))
    else:
        table = Table(*rows[0], box=None, pad_edge=False)
        for row in rows:
            table.add_row(*[str(value) for value in row.values()])
        _console().print(table)
    return 0


def _console() -> Console:
    """Return a console that prints text literally, and is wide enough for every table when redirected."""
    return Console(markup=False, emoji=False, width=None if Console().is_terminal else 140)


def _job(target: str, sets: list[str] | None, resume: str = "") -> Job:
    """Build the job from TARGET and the flags. A resumed run keeps its settings unless TARGET is a job file."""
    from paceline import job as jobs

    if not (target or resume):
        raise JobError(
            "no training script or job file was given", "give a job file, script.py:function, or --resume runs/NAME"
        )
    if resume and not target.lower().endswith(".toml"):
        from paceline.artifacts.checkpoint_folder import check_run_folder

        check_run_folder(Path(resume))
        return jobs.load(f"{resume}/job.toml", (*([f"script={target}"] if target else []), *(sets or ())))
    if target.lower().endswith(".toml"):
        return jobs.load(target, tuple(sets or ()))
    return jobs.job(**jobs.with_sets({"script": target}, tuple(sets or ())))


def _canonical_flags(argv: Sequence[str]) -> list[str]:
    """Write flag names in lower case with hyphens. Values, nested keys and the script's arguments stay as typed."""
    end = argv.index("--") if "--" in argv else len(argv)
    ours = [re.sub(r"^--[\w-]+", lambda flag: flag[0].lower().replace("_", "-"), word) for word in argv[:end]]
    if ours[:1] == ["calc"] and ours[1:]:
        ours[1] = canonical(ours[1], app["calc"])
    return [*ours, *argv[end:]]


def main(argv: Sequence[str] | None = None) -> None:
    """Run the command line and exit. A closed output pipe, as with `head`, ends it quietly."""
    if argv is None:
        _use_utf8()
        argv = sys.argv[1:]
        warnings.formatwarning = _format_warning  # type: ignore[assignment]
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="replace")  # An unprintable character must not end a run.
    if set(argv[:1]) & OWN_FLAGS.keys() and not {"--help", "-h"} & set(argv):
        from paceline.runtime.cluster import launcher_environment
        from paceline.runtime.process import fork_client

        if launcher_environment.is_standalone(os.environ):
            fork_client.ensure_fork_server()  # It imports PyTorch while the job is parsed.
    try:
        code = run(argv)
        sys.stdout.flush()
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # Python flushes again at exit.
        code = 1
    sys.exit(code)


def _use_utf8() -> None:
    """Restart Python in UTF-8 mode if the locale has another encoding."""
    if codecs.lookup(sys.getfilesystemencoding()).name != "utf-8":
        os.environ["PYTHONUTF8"] = "1"
        os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])


def run(argv: Sequence[str]) -> int:
    """Run one command and return its exit code."""
    try:
        words = settings_as_sets(_canonical_flags(argv))
        result: Any = app(words, exit_on_error=False, print_error=False, result_action="return_value")
        if set(words[:1]) & OWN_FLAGS.keys() and {"--help", "-h"} & set(words):
            from paceline import cli_help

            Console().print(cli_help.shown())
        return result if isinstance(result, int) else 0
    except Suspended as saved:
        Console(stderr=True).print(Text(f"paceline: {saved}"), soft_wrap=True)
        return saved.exit_code
    except PacelineError as error:
        _print_error(error.what, error.fix)
        return error.exit_code
    except CycloptsError as error:
        command = " ".join(["paceline", *(error.command_chain or ())])
        shows = "shows its options" if error.command_chain else "lists the commands"
        _print_error(str(error), f"{command} --help {shows}")
        return 2
    except KeyboardInterrupt as interrupted:
        kept = f"; {interrupted}" if interrupted.args else ""
        Console(stderr=True).print(Text(f"interrupted: all processes have ended{kept}"), soft_wrap=True)
        return 130


def _print_error(what: str, fix: str) -> None:
    text = Text.assemble(("error: ", "bold red"), what, ("\n  fix: " if fix else "", "bold"), fix)
    Console(stderr=True).print(text, soft_wrap=True)


def _format_warning(
    message: Any, category: type[Warning], *location: Any, default: Any = warnings.formatwarning
) -> str:
    return f"warning: {message}\n" if category is SettingWarning else default(message, category, *location)


if __name__ == "__main__":
    main()
