"""Run one side of a job in `benchmarks/pooled/recipes.py`, and print the time of each step. Nothing is stored.

    python -m benchmarks.pooled.try_recipe full paceline steps=3 tokens=128 --cuts=17

The side `all` compares the steps as the benchmark does, and `commands` compares whole commands with DDP. Both print
their rows, with the targets of the unchanged job. Flags of the form --KEY=VALUE go to `paceline serve`.
"""

import argparse
import json
import os
import tempfile
from collections.abc import Sequence
from pathlib import Path

from benchmarks.pooled.recipes import JOBS, Job, compare_steps
from benchmarks.pooled.runs import Run
from benchmarks.pooled.tasks import Recipe
from benchmarks.pooled.whole_jobs import compare_commands

SIDES = ("paceline", "plain", "limit", "ddp", "all", "commands")
JOB_FIELDS = ("machines", "bits_per_s", "latency_s", "slowdown")


def changed(job: Job, changes: Sequence[str]) -> Job:
    """Apply changes such as "tokens=128" to a job and its recipe. Raises ValueError for an invalid one."""
    for change in changes:
        key, _, text = change.partition("=")
        if key not in (known := (*JOB_FIELDS, *Recipe._fields)):
            raise ValueError(f"{key!r} is none of {', '.join(known)}")
        kind = type(getattr(job if key in JOB_FIELDS else job.recipe, key))
        if kind is bool and text not in ("true", "false"):
            raise ValueError(f"{key} is true or false, and not {text!r}")
        value = {key: text == "true" if kind is bool else kind(text)}
        job = job._replace(**value) if key in JOB_FIELDS else job._replace(recipe=job.recipe._replace(**value))
    return job


def run_side(job: Job, side: str) -> None:
    with Run(side, job.recipe) as run:
        if side == "paceline":
            job.start(run)
        elif side == "ddp":
            run.start_ddp(job.machines, job.bits_per_s, job.latency_s)
        else:
            run.start_plain(job.machines if side == "limit" else 1)
        run.wait_until_ready()
        print(f"start: {run.start_s():.1f} s", flush=True)
        for step in range(job.recipe.steps):
            seconds = job.advance(run) if side == "paceline" else run.advance(1)
            print(f"step {step + 1}: {seconds:.3f} s, loss {run.losses()[-1]:.6f}", flush=True)
        if side == "paceline":
            choice = run.choice()
            print(f"choice: {choice}, in {choice.seconds:.1f} s")


def main() -> None:
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter, allow_abbrev=False)
    parser.add_argument("job", choices=JOBS)
    parser.add_argument("side", choices=SIDES)
    fields = f"a field of `Recipe`, or {', '.join(JOB_FIELDS)}; `steps` is 3, and is the number of turns under `all`"
    parser.add_argument("changes", nargs="*", metavar="KEY=VALUE", help=fields)
    arguments, others = parser.parse_known_args()
    flags = [word for word in others if word.startswith("-")]
    changes = ["steps=3", *arguments.changes, *(word for word in others if word not in flags)]
    try:
        job = changed(JOBS[arguments.job]._replace(flags=flags), changes)
    except ValueError as error:
        parser.error(str(error))

    os.environ.setdefault("POOLED_RUNS", str(Path(tempfile.gettempdir(), "paceline-recipes")))
    if arguments.side in ("all", "commands"):
        steps = job.recipe.steps
        for row in compare_steps([job], steps) if arguments.side == "all" else compare_commands(job, steps, 1):
            print(json.dumps(row), flush=True)
    else:
        run_side(job, arguments.side)


if __name__ == "__main__":
    main()
