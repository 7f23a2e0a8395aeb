"""What `--machines 2` costs in each step of a model that is too small for a second machine."""

import functools
import statistics

from benchmarks.harness import interleave, row
from benchmarks.pooled.recipes import PLAIN, POOLED, Rows, loss_agreement
from benchmarks.pooled.runs import Run
from benchmarks.pooled.tasks import Recipe

CHOOSING_STEPS, STEPS_PER_TURN = 10, 200
MLP = Recipe("mlp", steps=20_000, batch=64)
"""It has more steps than either side takes."""


def automatic_overhead(long: bool = False) -> Rows:
    """paceline's own time in a step of a tiny MLP, once `--machines 2` has chosen one machine alone."""
    with Run("plain", MLP) as plain, Run("served", MLP) as served:
        plain.start_plain()
        plain.wait_until_ready()
        plain.advance(CHOOSING_STEPS)
        served.start_served(bits_per_s=1e9, latency_s=0.0)
        served.wait_until_ready()
        served.advance(CHOOSING_STEPS)
        runs = {PLAIN: plain, POOLED: served}
        sides = {side: functools.partial(run.advance, STEPS_PER_TURN) for side, run in runs.items()}
        seen = interleave(sides, 31 if long else 15)
        choice, agreement = served.choice(), loss_agreement("a tiny MLP", plain, served, steps=CHOOSING_STEPS)
    if not agreement["passed"]:
        raise RuntimeError(f"The losses differ from one process's: {agreement}")
    if choice.flags[-1] != "--workers 1":
        raise RuntimeError(f"The machines chose {choice}, and not one machine alone.")
    own_ms = [1000 * (ours - theirs) for theirs, ours in zip(seen[PLAIN], seen[POOLED], strict=True)]
    how = (
        f"the time of a step minus that of one plain process, which took {1000 * statistics.median(seen[PLAIN]):.2f} "
        f"ms; the sides take turns of {STEPS_PER_TURN} steps; `serve` and `join` with TLS at 1 Gbit/s"
    )
    name, figures = "paceline's own time in a step of a tiny MLP / 1 ms", (own_ms, [1.0] * len(own_ms))
    yield row(name, figures, 1.0, "ms", cases=("found", "allowed"), how=how, higher_is_better=False)
