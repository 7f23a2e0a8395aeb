"""The commands that run a job: `train`, `serve`, `join`, `invite`, `stop` and `compare`."""

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from cyclopts import Parameter
from rich.console import Console

from paceline.cli.shared import Json, Resume, Sets, plain_console
from paceline.errors import JobError

if TYPE_CHECKING:
    from paceline.job import Job
    from paceline.store.run import Run

Detach = Annotated[bool, Parameter(negative=(), help="Continue in the background, with the output in a log file.")]
NewInvitation = Annotated[bool, Parameter(negative=(), help="With --resume, revoke the old invitation.")]


def train(target: str = "", /, *, resume: Resume = "", set_: Sets = None, json_: Json = False) -> int:
    """Run a train function on this machine.

    TARGET is a job file (JOB.toml) or a train function (script.py:function). With --resume it can be omitted.
    """
    from paceline.run.api.launch import launch

    show_run(launch(job_from_arguments(target, set_, resume), progress=True, resume=resume), json_)
    return 0


def serve(
    target: str = "",
    /,
    *,
    resume: Resume = "",
    new_invitation: NewInvitation = False,
    detach: Detach = False,
    set_: Sets = None,
    json_: Json = False,
) -> int:
    """Start the servers of a run, and wait for workers to join.

    TARGET is as for `train`, and can be omitted if workers bring their own script. To admit other machines, add
    --listen 0.0.0.0:7000. The run saves checkpoints unless you give --save-every 0.
    """
    from paceline import job as jobs
    from paceline.cli import background
    from paceline.run.api import serve as serving

    job = (
        job_from_arguments(target, set_, resume)
        if target or resume
        else jobs.job(**jobs.with_sets({}, tuple(set_ or ())))
    )
    if detach:
        flags = {"resume": resume, "new-invitation": new_invitation, "json": json_}
        return background.serve(target, flags, set_ or [], Path(resume, "log") if resume else Path(job.runs))
    on_ready = background.serve_announcer()
    launcher = serving.server_launcher(job, on_ready=on_ready, resume=resume, new_invitation=new_invitation)
    show_run(launcher.run(), json_)
    return 0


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
    devices: Annotated[
        str | None, Parameter(help="With machines: how many GPUs to offer, or all. Each counts as a machine.")
    ] = None,
    memory: Annotated[
        str | None,
        Parameter(
            help="With machines: memory for training on each device, as 8GB, beside Python's own; default: free."
        ),
    ] = None,
    stage_folder: Annotated[
        str, Parameter(help="With machines: where to save this stage; default: runs/.stages.")
    ] = "",
    mirror: Annotated[str, Parameter(help="Copy each checkpoint to this folder, for `serve --resume` here.")] = "",
    fetch: Annotated[
        bool, Parameter(negative=(), help="Download the run's project into a new folder, and join from there.")
    ] = False,
    yes: Annotated[bool, Parameter(negative=(), help="With --fetch, do not ask first.")] = False,
    detach: Detach = False,
) -> int:
    """Add this machine to a run that was started elsewhere.

    The invitation is read from PACELINE_INVITATION or a prompt. WHERE can be omitted, or be HOST:PORT or a file that
    holds the invitation. TARGET, as in script.py:train, defaults to the run's script or command. Arguments after `--`
    go to the script, or replace the command.
    """
    flags = {"parallel": parallel, "fsdp": fsdp, "pipeline": pipeline, "micro_batches": micro_batches}
    split = {key: value for key, value in flags.items() if value is not None}
    own: dict[str, object] = {"rank": rank, "memory": memory, "stage-folder": stage_folder, "mirror": mirror}
    own |= {"devices": devices, **split}
    words = [*filter(None, (where, target)), *argv]
    if fetch:
        from paceline.cli.fetch import fetch_and_join

        return fetch_and_join(words, own, not yes, detach)
    if detach:
        from paceline.cli import background

        return background.join(words, own)
    from paceline.check.joining import join_check
    from paceline.launching.machine_options import MachineOptions
    from paceline.run.api.run import join_if_command

    options = MachineOptions.parse(memory, stage_folder, devices)
    if join_if_command(words, rank, split, options, mirror, join_check):
        return 0
    from paceline.run.api import join as joining

    return joining.run(words, rank, split, options, mirror)


def invite(folder: str = "", /) -> int:
    """Print the invitation to a run that this machine serves.

    FOLDER is runs/NAME, by default the newest. Keep the invitation secret: anyone who has it can join.
    """
    from paceline.launching.cluster import invitation

    print(invitation.of_run(folder))
    return 0


def stop(
    folder: str = "",
    /,
    *,
    wait_s: Annotated[float, Parameter(help="How many seconds to wait for the run to end.")] = 600.0,
) -> int:
    """End a run as Ctrl-C does: it saves a checkpoint and its weights, and its workers exit.

    FOLDER is runs/NAME, by default the only run that is training. On a machine with only a `paceline join --detach`,
    or given its log file, that process leaves the run as after SIGTERM.
    """
    from paceline.launching import stop_request

    if not wait_s >= 0:
        raise JobError(f"--wait-s {wait_s}", "give 0 or more seconds")
    run = stop_request.running(folder)
    with Console(stderr=True).status("saving and stopping"):
        outcome = stop_request.stop(run, wait_s)
    print(outcome)
    return 0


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
    from paceline.run.compare import grid as grids
    from paceline.run.compare.runner import compare_methods

    axes = {key: values for key, values in (("preset", preset), ("when", when)) if values}
    for key, values in grids.axes(grid or []).items():
        axes[key] = [*axes.get(key, []), *values]
    try:
        methods = grids.methods(
            axes,
            lambda point: job_from_arguments(
                target, [*(set_ or []), *(f"{key}={value}" for key, value in point.items())]
            ),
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
        result.show(plain_console())
    return result.exit_code


def job_from_arguments(target: str, sets: list[str] | None, resume: str = "") -> Job:
    """Build the job from TARGET and the flags. A resumed run keeps its settings unless TARGET is a job file."""
    from paceline import job as jobs

    if not (target or resume):
        raise JobError(
            "no training script or job file was given", "give a job file, script.py:function, or --resume runs/NAME"
        )
    if resume and not target.lower().endswith(".toml"):
        from paceline.store.checkpoints.checkpoint_folder import check_run_folder
        from paceline.store.resume_undo import undo_killed

        check_run_folder(Path(resume))
        undo_killed(Path(resume))
        return jobs.load(f"{resume}/job.toml", (*([f"script={target}"] if target else []), *(sets or ())))
    if target.lower().endswith(".toml"):
        return jobs.load(target, tuple(sets or ()))
    return jobs.job(**jobs.with_sets({"script": target}, tuple(sets or ())))


def show_run(run: Run, as_json: bool) -> None:
    from paceline.monitor.report import machines, summary_tables
    from paceline.store.events.best_effort_file import to_json
    from paceline.store.events.summary import load_summary

    summary = load_summary(run.folder)
    if as_json:
        print(to_json(summary))
        return
    console = plain_console()
    if run.job.is_pooled:
        summary_tables.print_text(console, "\n".join(machines.closing_lines(run.folder, summary)))
        return
    summary_tables.show(summary, console)
    summary_tables.show_weights(run.folder, console)
    console.print(f"run folder: {run.folder}", highlight=False, soft_wrap=True)
