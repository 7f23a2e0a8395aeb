"""The command line: train, serve, join, invite, compare, show, policies, presets, simulate.

Every setting of a job is a flag of its name, as in `--workers 4`, `--when ssp:3` or `--when.slack 3`, which is short
for `--set workers=4` and so on. Exit codes are those of `paceline.errors`.
"""

from __future__ import annotations

import codecs
import dataclasses
import inspect
import io
import json
import os
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, Any

from cyclopts import App, CycloptsError, Parameter
from rich.console import Console
from rich.markup import escape

from paceline.errors import JobError, PacelineError

if TYPE_CHECKING:
    from paceline.engines.run import Run
    from paceline.job import Job

app = App(
    name="paceline",
    help="Plain PyTorch training on machines that do not keep pace.",
    version_flags=["--version"],
    suppress_keyboard_interrupt=False,
)

OWN_FLAGS = {
    "train": ["--set", "--resume", "--json", "--help", "-h"],
    "serve": ["--set", "--resume", "--json", "--help", "-h"],
    "compare": ["--set", "--json", "--when", "--preset", "--grid", "--baseline", "--seeds", "--target", "--help", "-h"],
}

Sets = Annotated[list[str] | None, Parameter(name="--set", negative=(), help="A setting, as path=value; repeatable.")]
Json = Annotated[bool, Parameter(name="--json", negative=(), help="Print JSON instead of tables.")]

Resume = Annotated[str, Parameter(negative=(), help="Go on with this run, runs/NAME, from where it was saved.")]


@app.command
def train(target: str = "", /, *, resume: Resume = "", set_: Sets = None, json_: Json = False) -> int:
    """Train once: TARGET is a job file (JOB.toml) or a train function (script.py:function). With --resume, it is the
    run's own where none is given."""
    from paceline.engines.local import launch

    _show(launch(_job(target, set_, resume), progress=True, resume=resume), json_)
    return 0


def _show(run: Run, as_json: bool) -> None:
    """What became of a run that has ended."""
    from paceline.watch import tables
    from paceline.watch.records import to_json
    from paceline.watch.summary import load_summary

    summary = load_summary(run.folder)
    if as_json:
        print(to_json(summary))
        return
    console = _console()
    tables.show(summary, console)
    console.print(f"run folder: {run.folder}", highlight=False, soft_wrap=True)


@app.command
def serve(target: str = "", /, *, resume: Resume = "", set_: Sets = None, json_: Json = False) -> int:
    """Hold the model and the data's ledger for workers that join from anywhere: TARGET is as for `train`, and may be
    left out where they bring scripts of their own. With --listen HOST:PORT, as in --listen 0.0.0.0:7000, from other
    hosts too."""
    from paceline import job as jobs
    from paceline.engines import serving

    job = _job(target, set_, resume) if target or resume else jobs.job(**jobs.with_sets({}, tuple(set_ or ())))
    _show(serving.server_of(job, on_ready=serving.say_how_to_join, resume=resume).run(), json_)
    return 0


@app.command
def join(
    where: str = "",
    target: str = "",
    /,
    *argv: str,
    rank: Annotated[int, Parameter(help="The place to take, whoever has it; default: any that is free.")] = -1,
) -> int:
    """Be a worker of a run that is served elsewhere: `paceline join HOST:PORT script.py:train`.

    The invitation is in PACELINE_INVITATION, or asked for; HOST:PORT may be left out then, or be a file that holds the
    invitation. Without a script, the job's own is run. What stands behind `--` is the script's command line.
    """
    from paceline.engines import joining

    return joining.run([word for word in (where, target, *argv) if word], rank)


@app.command
def invite(folder: str = "", /) -> int:
    """Print the invitation to a run that is served here, for `paceline join` elsewhere: FOLDER is runs/NAME, the newest
    where none is given. Whoever has it can join: keep it secret."""
    from paceline.engines import invitation

    print(invitation.of_run(folder))
    return 0


@app.command
def compare(
    target: str,
    /,
    *,
    when: Annotated[list[str] | None, Parameter(negative=(), help="A policy, as ssp:3; repeatable.")] = None,
    preset: Annotated[
        list[str] | None, Parameter(negative=(), help="A method of `paceline presets`; repeatable.")
    ] = None,
    grid: Annotated[
        list[str] | None, Parameter(negative=(), help="A setting and its values, as every=1,16; repeatable.")
    ] = None,
    baseline: Annotated[bool, Parameter(negative=(), help="Add one worker alone, at the same global batch.")] = False,
    seeds: Annotated[int, Parameter(help="Run each method under so many seeds.")] = 1,
    goal: Annotated[float | None, Parameter(name="--target", help="The loss to time; default: one all reach.")] = None,
    set_: Sets = None,
    json_: Json = False,
) -> int:
    """Run the same job by several methods, every combination of the values given, and show what each did to time, loss
    and bytes."""
    from paceline.engines import grid as grids
    from paceline.engines.compare import compare_methods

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
    """Show where the time of a run went: FOLDER is runs/NAME."""
    from pathlib import Path

    from paceline.watch import plots, tables
    from paceline.watch.records import to_json
    from paceline.watch.summary import load_summary

    if not (Path(folder) / "events").is_dir():
        raise JobError(f"{folder!r} is no run folder", "give runs/NAME, a folder with events in it")
    summary = load_summary(Path(folder))
    if json_:
        print(to_json(summary))
        return 0
    console = _console()
    tables.show(summary, console)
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

    from paceline.engines.export import export as write

    print(f"{out}: {write(Path(folder), Path(out))}")
    return 0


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
            table.add_row(row["kind"], escape(row["settings"]), escape(row["summary"]))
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


app.command("paceline.measure.command:bench", name="bench", help="Measure this host, for plans and simulations.")
app.command("paceline.calc.command:app", name="calc", help="Answer a textbook question with its formula.")
app.command("paceline.plan.command:hardware", name="hardware", help="List the hardware profiles, or show one.")
app.command("paceline.plan.plan_command:plan", name="plan", help="Say which strategy to use for a model on a cluster.")
app.command("paceline.plan.presets:presets", name="presets", help="List named algorithms, for --preset NAME.")
app.command("paceline.plan.command:describe", name="describe", help="Say what a model is made of, without running it.")


@app.command
def simulate(
    *,
    workers: int = 4,
    servers: int = 1,
    via: Annotated[str, Parameter(help="Where updates meet: servers, or allreduce, which goes with bsp.")] = "servers",
    when: Annotated[list[str] | None, Parameter(negative=(), help="A policy, as ssp:3; repeatable.")] = None,
    examples: Annotated[
        int | None, Parameter(help="Examples in an epoch; default: 10,000, or 25 batches of each worker.")
    ] = None,
    batch: Annotated[int, Parameter(help="Examples in a worker's batch.")] = 32,
    epochs: int = 1,
    every: Annotated[str, Parameter(help="Steps between two exchanges, as in a job.")] = "1",
    compute_s: Annotated[float, Parameter(help="Seconds that a batch takes.")] = 0.1,
    slow: Annotated[dict[str, float] | None, Parameter(help="Slower workers, as --slow.3 5.0.")] = None,
    parameters_bytes: int = 4_000_000,
    bandwidth_bits_per_s: float = 1e9,
    latency_s: float = 0.0005,
    json_: Json = False,
) -> int:
    """Predict, on virtual time and by the same protocol code, what each policy does to the pace."""
    from rich.table import Table

    from paceline import job as jobs
    from paceline.simulate import simulate as run

    rows = []
    policies = ["bsp", f"quorum:{max(1, workers - 1)}", "ssp:3", "asp"]
    for text in when or (policies if via == "servers" else ["bsp"]):
        job = jobs.job(when=text, workers=workers, servers=servers, via=via, slow=slow or {}, every=every)
        result = run(
            job,
            examples=max(10_000, 25 * batch * workers) if examples is None else examples,
            batch=batch,
            epochs=epochs,
            compute_s=compute_s,
            parameters_bytes=parameters_bytes,
            bandwidth_bits_per_s=bandwidth_bits_per_s,
            latency_s=latency_s,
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
    """Standard output; where that is no terminal, wide enough for every table."""
    console = Console()
    return console if console.is_terminal else Console(width=140)


def _job(target: str, sets: list[str] | None, resume: str = "") -> Job:
    """The job that TARGET and the settings describe; a script alone goes on with those of the run `resume`. Raises
    JobError."""
    from paceline import job as jobs

    if not (target or resume):
        raise JobError("there is no target", "give a job file, script.py:function, or --resume runs/NAME")
    if resume and not target.endswith(".toml"):
        return jobs.load(f"{resume}/job.toml", (*([f"script={target}"] if target else []), *(sets or ())))
    if target.endswith(".toml"):
        return jobs.load(target, tuple(sets or ()))
    return jobs.job(**jobs.with_sets({"script": target}, tuple(sets or ())))


def settings_as_sets(argv: Sequence[str]) -> list[str]:
    """Write a job's settings among the flags of `train`, `serve` and `compare` as `--set path=value`; what stands
    behind `--` is the script's command line.

    >>> settings_as_sets(["train", "a.py:fit", "--workers", "4", "--when.slack=2", "--json"])
    ['train', 'a.py:fit', '--set', 'workers=4', '--set', 'when.slack=2', '--json']
    >>> settings_as_sets(["train", "a.py:fit", "--", "--lr", "0.5"])
    ['train', 'a.py:fit', '--set', 'argv=["--lr", "0.5"]']
    """
    own = OWN_FLAGS.get(argv[0] if argv else "")
    if own is None:
        return list(argv)
    out: list[str] = []
    rest = iter(argv)
    for word in rest:
        if word == "--":
            return [*out, "--set", f"argv={json.dumps([*rest], ensure_ascii=False)}"]
        flag, equals, value = word.partition("=")
        if not flag.startswith("--") or flag in own:
            out.append(word)
            if flag in own and flag not in ("--json", "--help", "--baseline") and not equals:
                out.extend([value] if (value := next(rest, "")) else [])
            continue
        path = flag[2:].replace("-", "_")
        if not equals:
            value = next(rest, "")
            if not value or value.startswith("--"):
                raise JobError(f"{flag} has no value", f"write it as {flag} VALUE")
        out += ["--set", f"{path}={value}"]
    return out


def main(argv: Sequence[str] | None = None) -> None:
    """Run the command line and exit with its code; without a word where nobody reads the output any more, as `head`
    does when it has enough."""
    if argv is None:
        _use_utf8()
        argv = sys.argv[1:]
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="replace")  # what a console cannot show ends no run
    if set(argv[:1]) & OWN_FLAGS.keys() and not {"--help", "-h"} & set(argv):
        from paceline.engines import environment, prepared

        if environment.is_alone(os.environ):
            prepared.prepare()  # gets ready while the job is read
    try:
        code = run(argv)
        sys.stdout.flush()
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # for what is still to be flushed
        code = 1
    sys.exit(code)


def _use_utf8() -> None:
    """Start anew in Python's UTF-8 mode where the machine's language is another, or none: in arguments, names of files
    and output, text is text."""
    if codecs.lookup(sys.getfilesystemencoding()).name != "utf-8":
        os.environ["PYTHONUTF8"] = "1"
        os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])


def run(argv: Sequence[str]) -> int:
    """Run one command; its exit code."""
    errors = Console(stderr=True)
    try:
        words = settings_as_sets(argv)
        result: Any = app(words, exit_on_error=False, print_error=False, result_action="return_value")
        if set(words[:1]) & OWN_FLAGS.keys() and {"--help", "-h"} & set(words):
            from paceline import settings

            Console().print(settings.shown())
        return result if isinstance(result, int) else 0
    except PacelineError as error:
        errors.print(f"[bold red]error:[/] {escape(error.what)}", highlight=False, soft_wrap=True)
        if error.fix:
            errors.print(f"  [bold]fix:[/] {escape(error.fix)}", highlight=False, soft_wrap=True)
        return error.exit_code
    except CycloptsError as error:
        errors.print(f"[bold red]error:[/] {escape(str(error))}", highlight=False, soft_wrap=True)
        command = " ".join(["paceline", *(error.command_chain or ())])
        shows = "shows its options" if error.command_chain else "lists the commands"
        errors.print(f"  [bold]fix:[/] {command} --help {shows}", highlight=False, soft_wrap=True)
        return 2
    except KeyboardInterrupt as interrupted:
        kept = f"; {interrupted}" if interrupted.args else ""
        errors.print(f"interrupted: all processes have ended{kept}", highlight=False, markup=False, soft_wrap=True)
        return 130


if __name__ == "__main__":
    main()
