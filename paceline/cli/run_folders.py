"""The commands that read a run folder: `show` and `export`."""

from pathlib import Path
from typing import Annotated, Any

from cyclopts import Parameter

from paceline.cli.shared import Json, plain_console
from paceline.errors import JobError


def show(folder: str, /, *, json_: Json = False) -> int:
    """Summarise and plot a run. FOLDER is runs/NAME."""
    from paceline.monitor.live.progress import CONTROL
    from paceline.monitor.report import machines, plots, summary_tables
    from paceline.store.events.best_effort_file import to_json
    from paceline.store.events.event_types import Arrangement, Job
    from paceline.store.events.reader import last, replay
    from paceline.store.events.summary import load_summary

    if not (Path(folder) / "events").is_dir():
        raise JobError(f"{folder!r} is not a run folder", "give runs/NAME, a folder with events in it")
    if run := _federated_run(folder):
        print(to_json(run.summary()) if json_ else run)
        if not json_:
            print(f"picture: {run.plot()}")
        return 0
    if (job := last(Path(folder, "events", "launcher.jsonl"), Job)) is not None and job.ddp:
        from paceline.cli.watch import watch

        watch(folder, once=True, json_=json_)  # Such a run has no steps or metrics to plot.
        return 0
    summary = load_summary(Path(folder))
    if json_:
        print(to_json(summary))
        return 0
    console = plain_console()
    for line in machines.choice_lines(replay(Path(folder, machines.LEADER_LOG), Arrangement)):
        summary_tables.print_text(console, CONTROL.sub("", line))
    summary_tables.show(summary, console)
    summary_tables.show_weights(Path(folder), console)
    picture = Path(folder) / "run.png"
    plots.draw_run(Path(folder), picture)
    console.print(f"picture: {picture}", highlight=False, soft_wrap=True)
    return 0


def export(folder: str, out: str, /, *, best: Annotated[bool, Parameter(negative=())] = False) -> int:
    """Write the weights of a run, FOLDER, to OUT: the final ones, or else those of its newest checkpoint.

    OUT is a safetensors file. For a Hugging Face model it may be a folder, which from_pretrained loads.

    Args:
        folder: The run folder, runs/NAME.
        out: The file or folder to write.
        best: Write a federation's best model, as chosen by its `maximize` or `minimize` setting.
    """
    from paceline.store.export import export as write

    run = _federated_run(folder)
    if best and not run:
        raise JobError(f"--best needs the run folder of a federation, and {folder!r} is not one", "leave --best out")
    print(f"{out}: {run.export(out, best=best) if run else write(Path(folder), Path(out))}")
    return 0


def _federated_run(folder: str) -> Any:
    """Open a federation's run folder. For any other folder, return None without importing PyTorch."""
    if not Path(folder, "federation.toml").is_file():
        return None
    from paceline.federated.report import FederatedRun

    return FederatedRun(folder)
