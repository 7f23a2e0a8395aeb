"""Steps on eight machines. Their layers sleep in place of computing, so that all of them can share one host."""

from benchmarks.pooled.recipes import FULL, LORA, Job, Rows, compare_steps

MACHINES = 8
JOBS = {
    "lora": Job(
        "Trainer with LoRA on eight machines", LORA._replace(model="sleeping-llama", passes=16), 6.0, machines=MACHINES
    ),
    "pipeline": Job(
        "Trainer on a pipeline of eight machines",
        FULL._replace(model="sleeping-llama", passes=32),
        5.0,
        machines=MACHINES,
        flags=[f"--pipeline={MACHINES}"],
    ),
}


def large_eight_machines(long: bool = False) -> Rows:
    """A step of LoRA with 16 passes and one of a pipeline with 32, on eight machines at 100 Mbit/s and 20 ms."""
    for job in JOBS.values():
        yield from compare_steps([job], 7 if long else 3)


def large_eight_slower_machines(long: bool = False) -> Rows:
    """The same steps with three times the sleeps, so that eight Trainers leave the host's cores some idle time."""
    for job in JOBS.values():
        slower = job._replace(recipe=job.recipe._replace(sleep_s=3 * job.recipe.sleep_s))
        yield from compare_steps([slower], 7 if long else 3)
