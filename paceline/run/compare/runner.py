"""`paceline.compare()`: run each method in turn and report the results."""

import dataclasses
import os
import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.text import Text

from paceline import job as jobs
from paceline.config import presets
from paceline.errors import Interrupted, JobError, PacelineError
from paceline.job import Job
from paceline.launching.cluster import launcher_environment
from paceline.launching.script.loading import parse, verify
from paceline.monitor.report import comparison_plot
from paceline.monitor.report.comparison import Baseline, Comparison
from paceline.monitor.report.comparison import compare as compare_folders
from paceline.monitor.report.comparison_verdict import conclusion
from paceline.monitor.report.summary_tables import in_seconds, print_text
from paceline.run.api.launch import launch
from paceline.run.compare.grid import methods
from paceline.store.events import event_types as ev
from paceline.store.events.best_effort_file import best_effort
from paceline.store.events.event_log import paths
from paceline.store.events.reader import last
from paceline.store.run import make_folder

BASELINE_LABEL = "one worker"

BASELINE_RESET = (
    "most_workers", "servers", "assignment", "on_failure", "slow", "piece_bytes", "link", "link_bits_per_s", "network",
    "lanes", "listen", "advertise", "host", "port", "tls", "replicas", "machines",
)  # fmt: skip
"""Settings beyond the algorithm that only a distributed run needs."""


class Compared:
    """The results of a comparison. `exit_code` is that of the first failed run, or 0."""

    def __init__(self, comparison: Comparison, folder: Path, picture: Path, exit_code: int) -> None:
        self.comparison = comparison
        self.folder = folder
        self.picture = picture
        self.exit_code = exit_code

    def to_json(self) -> str:
        return self.comparison.to_json()

    def show(self, console: Console | None = None) -> None:
        """Print the table, the path of the plot and the conclusion."""
        console = console or Console()
        self.comparison.show(console)
        if self.picture.exists():
            print_text(console, f"picture: {self.picture}")
        console.print(Text(conclusion(self.comparison)))


def compare(
    train: Callable[[Any], Any] | str,
    job: Job | None = None,
    /,
    *,
    grid: Mapping[str, Sequence[Any]] | None = None,
    baseline: bool = False,
    seeds: int = 1,
    target: float | None = None,
    progress: bool = True,
    **settings: Any,
) -> Compared:
    """Train once for every combination of the values in `grid`, and compare time, loss and traffic.

    Args:
        train: The train function, or its path, as for `launch`.
        job: The settings that all methods share.
        grid: The values of each setting to vary, as in `{"when": ["bsp", "ssp:3"], "every": [1, 16]}`.
        baseline: Also train on one worker alone, at the global batch size of the first method.
        seeds: The number of runs of each method.
        target: The loss to time. By default it is the lowest loss that all runs reach, ignoring runs that learn far
            less than the rest.
        progress: Show the progress of each run.
        **settings: Fields of `Job` that override `job`.

    Returns:
        The results; `show()` prints them.

    Raises:
        JobError, ScriptError, AddressError: A method cannot run. All methods are checked before the first run.
    """
    found = methods(grid or {}, lambda point: jobs.job(job, **settings | point), baseline)
    if isinstance(train, str):
        found = {label: dataclasses.replace(made, script=train) for label, made in found.items()}
    return compare_methods(found, seeds, target, progress, None if isinstance(train, str) else train, baseline)


def compare_methods(
    methods: Mapping[str, Job],
    seeds: int = 1,
    target: float | None = None,
    progress: bool = True,
    train: Callable[[Any], Any] | None = None,
    baseline: bool = False,
) -> Compared:
    """Run and compare arbitrary jobs. A failed run is reported, and an interrupted run ends the comparison.

    Args:
        methods: The job of each method, by label.
        seeds, target, progress, baseline: As for `compare`.
        train: A train function that replaces each job's script.

    Returns:
        The results. Their folder holds all runs, `compare.json` and `compare.png`.

    Raises:
        JobError, ScriptError, AddressError: A method cannot run.
    """
    if (place := launcher_environment.find(os.environ)) is not None:
        what = f"a comparison is several runs, and {place.launcher} has started {place.world} processes for one"
        raise JobError(what, "run it in one process, or start one run for each method")
    if seeds < 1:
        raise JobError(f"seeds = {seeds}", "give 1 or more: each method runs once for each seed")
    for script in {job.script for job in methods.values()} if train is None else ():
        verify(parse(script))
    console = Console(stderr=True, quiet=not progress)
    first = next(iter(methods.values()))
    if baseline:
        if BASELINE_LABEL in methods:
            raise JobError(
                f"a method is called {BASELINE_LABEL!r}, as the baseline is", "give that method another name"
            )
        methods = {**methods, BASELINE_LABEL: first}
    is_same_batch = True
    outer = make_folder(first, time.strftime("compare-%Y%m%d-%H%M%S"))
    for part in ("events", "log"):
        (outer / part).rmdir()
    exit_code = 0
    began_s = time.monotonic()
    runs = list(_runs(methods, seeds, outer))
    for number, (label, name, job) in enumerate(runs):
        if baseline and label == BASELINE_LABEL:
            job, is_same_batch = baseline_job(job, reference=outer / runs[0][2].name)
        left_s = (time.monotonic() - began_s) / number * (len(runs) - number) if number else 0.0
        left = f", about {in_seconds(left_s)} left" if number else ""
        console.rule(Text(f"{number + 1} of {len(runs)}: {name}{_slow(job)}{left}"), align="left")
        try:
            launch(train or job.script, job, progress=progress)
        except (KeyboardInterrupt, Interrupted) as signalled:
            if not (number or (outer / job.name).exists()):
                raise
            print_text(console, f"{name} was interrupted, and ends the comparison", style="red")
            exit_code = getattr(signalled, "exit_code", 130)
            break
        except PacelineError as error:
            if not (outer / job.name).exists():
                raise
            print_text(console, f"{name} failed: {error}", style="red")
            exit_code = exit_code or error.exit_code
    folders = {label: [outer / job.name for of, _, job in runs if of == label] for label in methods}
    begun = {label: [folder for folder in found if folder.exists()] for label, found in folders.items()}
    alone = Baseline(BASELINE_LABEL, is_same_batch) if baseline and begun[BASELINE_LABEL] else None
    comparison = compare_folders({label: found for label, found in begun.items() if found}, target, alone)
    picture = outer / "compare.png"
    with best_effort(outer):
        (outer / "compare.json").write_text(comparison.to_json(), "utf-8")
        comparison_plot.draw(comparison, picture)
    return Compared(comparison, outer, picture, exit_code)


def _runs(methods: Mapping[str, Job], seeds: int, outer: Path) -> Iterator[tuple[str, str, Job]]:
    """Yield each run's method, name and job. All methods run with one seed before the next seed starts."""
    for seed in range(seeds):
        for label, job in methods.items():
            name = f"{label}, seed {job.seed + seed}" if seeds > 1 else label
            folder = re.sub(r"[^\w.]+", "-", name)
            yield label, name, dataclasses.replace(job, seed=job.seed + seed, name=folder, runs=str(outer))


def _slow(job: Job) -> str:
    slowed = [f"worker {rank} made {factor:g} times slower" for rank, factor in sorted(job.slow.items())]
    return ", " + ", ".join(slowed) if slowed else ""


def baseline_job(job: Job, reference: Path) -> tuple[Job, bool]:
    """Return the job that trains as `job` does on one worker, and whether its global batch is known to be the same.

    Batch sizes are read from `reference`, a run of `job`, because a script may compute them from the rank or the world
    size. A job with gradient accumulation keeps the size of its micro-batches, which memory usually limits.
    """
    logs = [path for name, path in paths(reference).items() if name.startswith("worker-")]
    sizes = [loader.batch_size for path in logs if (loader := last(path, ev.Loader))]
    batch_size = sum(sizes) if len(sizes) >= job.workers and all(sizes) else 0
    accumulate = job.accumulate
    if accumulate > 1 and batch_size % job.workers == 0:
        batch_size = batch_size // job.workers
        accumulate = accumulate * job.workers
    defaults = Job()
    settings = presets.PLAIN | {key: getattr(defaults, key) for key in BASELINE_RESET}
    if job.machines > 1:  # One machine runs the model whole.
        settings["parallel"] = {"blocks": job.parallel.blocks}
    first = reference / "events" / "worker-0.jsonl"
    model = last(first, ev.Model)
    start = last(first, ev.Start)
    if not (model and model.spec.get("tables")):  # sparse tables exist only on servers
        settings |= {"via": "allreduce", "overlap": "none"}  # The optimizer steps in place, and nothing is sent.
    if (job.network or job.link_bits_per_s) and start:  # each worker stood for a whole machine
        settings["threads"] = start.threads
    alone = jobs.job(job, **settings, workers=1, batch_size=batch_size, accumulate=accumulate)
    return alone, bool(batch_size) or accumulate == job.accumulate * job.workers
