"""The speed of pooled machines: steps of two models, a compressed link, a slow machine, and a whole command."""

from __future__ import annotations

import contextlib
import functools
import math
import statistics
from collections.abc import Callable, Iterator
from typing import Any

from benchmarks.harness import interleave, row
from benchmarks.pooled.runs import Run, slowed
from benchmarks.pooled.tasks import SLEEP_S, SLEEPING_BLOCKS, TOKENS, WIDTH, Recipe

Rows = Iterator[dict[str, Any]]

WARM_UP_STEPS, STEPS_PER_TURN = 2, 2
WHOLE_COMMAND_S = 600.0
LOSS_TOLERANCE_PERCENT = 0.1
PLAIN, POOLED = "one process", "two machines"
SETUP = (
    f"full fine-tuning in float32 with fused AdamW and clipping, 16 x {TOKENS} tokens, no dropout; `serve` and `join` "
    "with TLS, 20 ms each way; one thread in each process, and the same allocator settings on both sides"
)
IN_TURNS = f"{SETUP}; after {WARM_UP_STEPS} steps of warm-up, the sides take turns of {STEPS_PER_TURN} steps"


def pooled_distilbert(long: bool = False) -> Rows:
    """A step of DistilBERT on two machines (100 Mbit/s, 20 ms) against one plain process."""
    with _sides(_recipe("distilbert", long)) as (plain, pooled):
        seen = _take_turns({PLAIN: plain.advance, POOLED: pooled.advance}, long)
        yield _speedup("pooled_distilbert: a DistilBERT step at 100 Mbit/s", seen, 1.5)
        yield loss_agreement("pooled_distilbert", plain, pooled)


def pooled_smollm(long: bool = False) -> Rows:
    """A step of SmolLM2-135M, whose head is tied, against one plain process and against `worker.backward`."""
    recipe = _recipe("smollm", long)
    with _sides(recipe) as (plain, pooled), Run("worker-backward", recipe._replace(worker_backward=True)) as explicit:
        explicit.start_served()
        explicit.wait_until_ready()
        seen = _take_turns({PLAIN: plain.advance, POOLED: pooled.advance, "worker.backward": explicit.advance}, long)
        yield _speedup("pooled_smollm: a SmolLM2-135M step at 100 Mbit/s", seen, 1.4)
        yield row(
            "pooled_smollm: a step on two machines, the unchanged loop / `worker.backward`",
            (seen[POOLED], seen["worker.backward"]),
            1.05,
            cases=("unchanged loop", "worker.backward"),
            how=IN_TURNS,
            higher_is_better=False,
        )
        yield loss_agreement("pooled_smollm", plain, pooled, explicit)
        pooled.release()
        explicit.finish()


def pooled_sft_trainer(long: bool = False) -> Rows:
    """The gain of TRL's SFTTrainer from two machines on SmolLM2-135M, against the gain of the plain loop."""
    gains = {}
    for name, trainer in (("SFTTrainer", "SFTTrainer"), ("plain loop", "")):  # Both pairs at once exceed 24 GB.
        with _sides(_recipe("smollm", long)._replace(trainer=trainer)) as (plain, pooled):
            seen = _take_turns({PLAIN: plain.advance, POOLED: pooled.advance}, long)
            yield _speedup(f"pooled_sft_trainer: a SmolLM2-135M step at 100 Mbit/s with the {name}", seen, None)
            if trainer:
                yield loss_agreement("pooled_sft_trainer", plain, pooled)
        gains[name] = [statistics.median(one / two for one, two in zip(seen[PLAIN], seen[POOLED], strict=True))]
    yield row(
        "pooled_sft_trainer: the gain from two machines, SFTTrainer / the plain loop",
        (gains["SFTTrainer"], gains["plain loop"]),
        0.95,
        "x",
        cases=("SFTTrainer", "plain loop"),
        how="the two comparisons above, made one after the other",
        higher_is_better=True,
    )


def pooled_int8(long: bool = False) -> Rows:
    """A step of DistilBERT with int8 activations at 20 Mbit/s against one plain process."""
    with _sides(_recipe("distilbert", long), "--codec=int8", bits_per_s=20e6) as (plain, pooled):
        seen = _take_turns({PLAIN: plain.advance, POOLED: pooled.advance}, long)
        yield _speedup("pooled_int8: a DistilBERT step with int8 at 20 Mbit/s", seen, 1.3)
        yield loss_agreement("pooled_int8", plain, pooled, exact=False)


def pooled_half_speed(long: bool = False) -> Rows:
    """A step of DistilBERT when the second machine has half the speed, against the fast machine alone."""
    with _sides(_recipe("distilbert", long)) as (plain, pooled):

        def advance_slowed(steps: int) -> float:
            with slowed(pooled.pid_on(1), 2):
                return pooled.advance(steps)

        seen = _take_turns({PLAIN: plain.advance, POOLED: advance_slowed}, long)
        how = f"{IN_TURNS}; signals suspend the second machine for about 5 ms in every 10, so the limit is 1.5"
        yield _speedup("pooled_half_speed: a DistilBERT step with one machine at half speed", seen, 1.25, how)
        yield loss_agreement("pooled_half_speed", plain, pooled)


def pooled_four_stages(long: bool = False) -> Rows:
    """The pipeline efficiency of four machines (100 Mbit/s, 20 ms) whose blocks sleep."""
    stages, micro_batches, examples = SLEEPING_BLOCKS, 16, 2
    repetitions = _turns(long)
    with Run("pooled", Recipe("sleeping", WARM_UP_STEPS + repetitions, micro_batches * examples)) as run:
        run.start_served(f"--micro-batches={micro_batches}", machines=stages)
        run.advance(WARM_UP_STEPS)
        seconds = [run.advance(1) for _ in range(repetitions)]
        run.finish()
    forward_s, activation_kb = examples * SLEEP_S, examples * TOKENS * WIDTH * 4 / 1e3
    yield row(
        "pooled_four_stages: share of the ideal efficiency m / (m + s - 1) on four machines",
        ([3 * forward_s * (micro_batches + stages - 1)] * repetitions, seconds),
        0.85,
        cases=("ideal", "four machines"),
        how=f"100 Mbit/s, 20 ms each way, TLS; {micro_batches} micro-batches with {activation_kb:.0f}"
        f" kB of activations each; a stage sleeps for {forward_s:g} s in forward, and twice as long in backward",
        higher_is_better=True,
    )


def pooled_whole_command(long: bool = False) -> Rows:
    """Whole commands, with start and saving, for a job that takes one process 10 minutes. Takes about 18 minutes."""
    with Run("plain", Recipe("distilbert", 100_000, stop_after_s=WHOLE_COMMAND_S)) as plain:
        plain_s = plain.whole_command_s(plain.start_plain)
        plain_losses = plain.losses()
    with Run("pooled", Recipe("distilbert", len(plain_losses))) as pooled:
        pooled_s = pooled.whole_command_s(pooled.start_served)
        pooled_losses = pooled.losses()
    if len(pooled_losses) != len(plain_losses):
        raise RuntimeError(f"Two machines took {len(pooled_losses)} steps, and one process took {len(plain_losses)}.")
    how = (
        f"{len(plain_losses)} steps, from the first command's start until the weights are saved and all commands have "
        f"ended; the last loss is {plain_losses[-1]:.4f} in one process and {pooled_losses[-1]:.4f} on two machines; "
        f"{SETUP}"
    )
    name = "pooled_whole_command: fine-tuning DistilBERT at 100 Mbit/s"
    yield _speedup(name, {PLAIN: [plain_s], POOLED: [pooled_s]}, 1.35, how)


def loss_agreement(
    benchmark: str, plain: Run, *pooled: Run, exact: bool = True, steps: int | None = None
) -> dict[str, Any]:
    """Return a row with the largest relative difference between a pooled run's loss and the plain process's."""
    pairs = [pair for run in pooled for pair in zip(run.losses()[:steps], plain.losses()[:steps], strict=True)]
    percent = max(100 * abs(ours / theirs - 1) if math.isfinite(ours) else math.inf for ours, theirs in pairs)
    return row(
        f"{benchmark}: largest difference from one process's training loss / {LOSS_TOLERANCE_PERCENT:g}%",
        ([percent], [LOSS_TOLERANCE_PERCENT]),
        1.0 if exact else None,
        "%",
        cases=("difference", "tolerance"),
        how=f"the losses of {len(plain.losses()[:steps])} steps are compared",
        higher_is_better=False,
    )


def _turns(long: bool) -> int:
    return 7 if long else 3


def _recipe(model: str, long: bool) -> Recipe:
    return Recipe(model, WARM_UP_STEPS + _turns(long) * STEPS_PER_TURN)


@contextlib.contextmanager
def _sides(recipe: Recipe, *flags: str, **link: Any) -> Iterator[tuple[Run, Run]]:
    """Yield a plain process and two machines that are about to take their first step. Both finish after the block."""
    with Run("plain", recipe) as plain, Run("pooled", recipe) as pooled:
        plain.start_plain()
        plain.wait_until_ready()
        pooled.start_served(*flags, **link)
        pooled.wait_until_ready()
        yield plain, pooled
        pooled.finish()
        plain.finish()


def _take_turns(sides: dict[str, Callable[[int], float]], long: bool) -> dict[str, list[float]]:
    """Return each side's step time in each turn. Only one side computes at a time."""
    for advance in sides.values():
        advance(WARM_UP_STEPS)
    return interleave({name: functools.partial(each, STEPS_PER_TURN) for name, each in sides.items()}, _turns(long))


def _speedup(name: str, seen: dict[str, list[float]], target: float | None, how: str = IN_TURNS) -> dict[str, Any]:
    name = f"{name}, {PLAIN} / {POOLED}"
    return row(name, (seen[PLAIN], seen[POOLED]), target, cases=(PLAIN, POOLED), how=how, higher_is_better=True)
