"""Fine-tune each task with the exact sum and with each codec, and compare the runs that have the same seed."""

import statistics
from collections.abc import Iterator

import torch

from benchmarks.compressed_loss.tasks import TASKS, Task
from benchmarks.compressed_loss.training import EXACT, MACHINES, STEPS, Losses, fine_tune
from benchmarks.harness import row
from benchmarks.report import Row
from paceline.model.allocator import keep_freed_memory

SEEDS = (0, 1, 2)
LABELS = {EXACT: "exact", "int8": "8 bits", "int4": "4 bits", "int2": "2 bits", "sign": "signs"}
TARGETS_PERCENT = {"int4": 1.5, "int2": 3.0}


def compressed_loss(long: bool = False) -> Iterator[Row]:
    """The share of a fine-tuning's improvement in held-out loss that a sum of 4 or 2 bits loses.

    It takes about 30 minutes on one core. `--long` adds 8 bits and signs.
    """
    codecs = list(LABELS) if long else [EXACT, *TARGETS_PERCENT]
    keep_freed_memory()
    threads = torch.get_num_threads()
    torch.set_num_threads(1)  # The number of threads changes the rounding, and with it the results.
    try:
        for name, task in TASKS.items():
            yield from compare(name, {codec: [fine_tune(task, codec, seed) for seed in SEEDS] for codec in codecs})
    finally:
        torch.set_num_threads(threads)


def compare(name: str, runs: dict[str, list[Losses]]) -> Iterator[Row]:
    """Yield a task's row for each codec. `runs` has the same seeds, in the same order, for `EXACT` and each codec.

    Raises:
        ValueError: An exact run did not improve, so no share of its improvement can be given.
    """
    exact = runs[EXACT]
    improvements = [run.before - run.after for run in exact]
    if not all(improvement > 0 for improvement in improvements):
        raise ValueError(f"The held-out loss of {name} did not improve with the exact sum: {exact}")
    how = _method(TASKS[name], runs)
    for codec, compressed in runs.items():
        if codec == EXACT:
            continue
        lost = [100 * (ours.after - theirs.after) for ours, theirs in zip(compressed, exact, strict=True)]
        label = f"{name}, {LABELS[codec]}: lost share of the improvement, in percent"
        target = TARGETS_PERCENT.get(codec)
        result = row(label, (lost, improvements), target, "", cases=("lost", "gained"), how=how, higher_is_better=False)
        # The losses themselves say more than the two terms of the ratio.
        result["medians"] = {
            "before": _median([run.before for run in exact]),
            LABELS[EXACT]: _median([run.after for run in exact]),
            LABELS[codec]: _median([run.after for run in compressed]),
        }
        yield result


def _median(losses: list[float]) -> float:
    return round(statistics.median(losses), 4)


def _method(task: Task, runs: dict[str, list[Losses]]) -> str:
    facts = [
        task.description,
        f"{STEPS} steps of {MACHINES} x {task.rows} (machines, rows)",
        f"a peak learning rate of {task.learning_rate:g}",
        f"{task.held_out} held-out rows",
    ]
    for codec, seeds in runs.items():
        facts.append(f"final losses by seed, {LABELS[codec]}: {', '.join(f'{run.after:.4f}' for run in seeds)}")
    return "; ".join(facts)
