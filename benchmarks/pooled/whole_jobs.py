"""Whole jobs in one process, on two machines with `paceline run` and with DDP, and at the host's limit."""

import contextlib
import functools
import statistics
import sys
from collections import defaultdict

from benchmarks.harness import interleave, row
from benchmarks.pooled.recipes import DDP, FULL, JOBS, LIMIT, PLAIN, POOLED, Job, Rows, describe, loss_agreement
from benchmarks.pooled.runs import Run

STEPS = 8
TINY = Job("a tiny Llama with Trainer", FULL._replace(model="tiny-llama", batch=4, passes=2, tokens=64), 0.95)


def whole_lora(long: bool = False) -> Rows:
    """A whole job of SFTTrainer with LoRA."""
    return compare_commands(JOBS["sft"], STEPS, 5 if long else 2)


def whole_full(long: bool = False) -> Rows:
    """A whole job of full fine-tuning with Trainer, whose gradients take longer to send than to compute."""
    return compare_commands(JOBS["full"], STEPS, 5 if long else 2)


def whole_tiny(long: bool = False) -> Rows:
    """A whole job whose steps are too short for a second machine."""
    return compare_commands(TINY, 100, 5 if long else 2)


def compare_commands(job: Job, steps: int, rounds: int) -> Rows:
    """Run the job `rounds` times on each side. Yield the rows of the whole commands, and those of their steps."""
    recipe = job.recipe._replace(steps=steps)
    link = {"bits_per_s": job.bits_per_s, "latency_s": job.latency_s}
    starts = {
        POOLED: lambda run: run.start_unmodified(*job.flags, machines=job.machines, **link),
        PLAIN: Run.start_plain,
        DDP: lambda run: run.start_ddp(job.machines, **link),
        LIMIT: lambda run: run.start_plain(parts=job.machines),
    }
    step_s: dict[str, list[float]] = defaultdict(list)
    last: dict[str, Run] = {}
    with contextlib.ExitStack() as stack:

        def seconds(side: str) -> float:
            run = last[side] = stack.enter_context(Run("whole", recipe))
            taken_s = run.whole_command_s(functools.partial(starts[side], run))
            if len(run.losses()) != steps:
                raise RuntimeError(f"{side} took {len(run.losses())} steps of {steps}.")
            step_s[side].append(statistics.median(each["ended_s"] - each["began_s"] for each in run.reports("step")))
            print(f"{side}: {taken_s:.1f} s, and {step_s[side][-1]:.3g} s for a step.", file=sys.stderr, flush=True)
            return taken_s

        whole_s = interleave({side: functools.partial(seconds, side) for side in starts}, rounds)
        how = (
            f"{steps} steps, from the first command until the weights are saved and all commands have ended; "
            f"{describe(recipe, [job], command='run')}; paceline chose {last[POOLED].choice()} in its last run; "
            "DDP runs the same script under torchrun with Gloo on the same link, sums uncompressed gradients once in a "
            "step, and neither sends the initial weights nor looks for unused ones; a step's time is the median of "
            "its run"
        )
        for part, seen, targets in (
            ("the whole job", whole_s, {(DDP, POOLED): 1.0}),
            ("a step", step_s, {(PLAIN, POOLED): job.target}),
        ):
            for sides in (PLAIN, POOLED), (PLAIN, DDP), (PLAIN, LIMIT), (DDP, POOLED):
                name, times = f"{part}: {' / '.join(sides)}", (seen[sides[0]], seen[sides[1]])
                yield row(name, times, targets.get(sides), cases=sides, how=how, higher_is_better=True)
        yield loss_agreement(f"{POOLED} and {DDP}", last[PLAIN], last[POOLED], last[DDP], steps=min(steps, STEPS))
