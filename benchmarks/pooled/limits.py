"""The traffic of pooled machines at the start, their loss with int8, and a model that is too large for one machine."""

from __future__ import annotations

import math
import re
import sys

from benchmarks.harness import Unavailable, row
from benchmarks.pooled.runs import CommandFailed, Run
from benchmarks.pooled.speed import Rows, loss_agreement
from benchmarks.pooled.tasks import HELD_OUT, TOKENS, WIDTH, Recipe
from benchmarks.scaling_jobs import MODULES

QUALITY = Recipe("minilm", steps=200, batch=8)
SEEDS = 3
CAPPED = Recipe("smollm", steps=3, batch=4)
CAP_BYTES = 2_400_000_000
"""SmolLM2's weights, gradients and AdamW state take 2.15 GB, and the imported libraries take about 0.4 GB."""
OUT_OF_MEMORY = re.compile(r"can't allocate memory|Cannot allocate memory|MemoryError|bad_alloc")


def pooled_traffic(long: bool = False) -> Rows:
    """The second machine's traffic until the end of DistilBERT's first step, apart from the activations."""
    recipe = Recipe("distilbert", steps=1)
    with Run("traffic", recipe) as run:
        run.start_served()
        run.advance(1)
        total_mb = run.remote_bytes() / 1e6
        run.finish()
    activations_mb = 2 * recipe.batch * TOKENS * WIDTH * 4 / 1e6
    yield row(
        "pooled_traffic: traffic up to the second step, beyond activations / 5 MB",
        ([total_mb - activations_mb], [5.0]),
        1.0,
        "MB",
        cases=("two machines", "allowed"),
        how=f"DistilBERT; the second host's interface carried {total_mb:.2f} MB in both directions, including packet "
        f"headers, of which one batch's activations and their gradients are {activations_mb:.2f} MB; both machines "
        "have the pretrained weights, and seed the new layers alike",
        higher_is_better=False,
    )


def pooled_int8_loss(long: bool = False) -> Rows:
    """The held-out loss of MiniLM after 200 steps with int8 activations, against one plain process. Needs no root."""
    pairs = [_held_out_losses(QUALITY._replace(seed=seed)) for seed in range(SEEDS)]
    chance = math.log(MODULES)
    if any(plain > 0.95 * chance for plain, _ in pairs):
        raise Unavailable(f"One process learned too little for a comparison: the held-out losses are {pairs}.")
    losses = ", ".join(f"{plain:.4f} and {int8:.4f}" for plain, int8 in pairs)
    yield row(
        "pooled_int8_loss: difference from one process's held-out loss with int8 / 0.5%",
        ([100 * abs(int8 / plain - 1) for plain, int8 in pairs], [0.5] * SEEDS),
        1.0,
        "%",
        cases=("difference", "tolerance"),
        how=f"MiniLM learns which of {MODULES} standard library modules a passage is from, in {QUALITY.steps} steps of "
        f"{QUALITY.batch} examples in 2 micro-batches, over loopback; on {HELD_OUT} held-out passages, chance is "
        f"{chance:.2f}, and the seeds' losses in one process and with int8 are {losses}",
        higher_is_better=False,
    )


def pooled_memory(long: bool = False) -> Rows:
    """Two machines train SmolLM2-135M under a memory cap at which one process fails, even with recomputation."""
    _require_failure_under_cap()
    with Run("capped", CAPPED, CAP_BYTES) as pooled, Run("plain", CAPPED) as plain:
        try:
            pooled.start_served()
            pooled.finish()
            trained = True
        except CommandFailed as error:
            print(error, file=sys.stderr)
            trained = False
        yield row(
            "share of runs in which two machines train and save under a memory cap at which one process fails",
            ([float(trained)], [1.0]),
            1.0,
            "",
            cases=("finished runs", "attempts"),
            how=f"{CAPPED.steps} AdamW steps of SmolLM2-135M in float32, {CAPPED.batch} x {TOKENS} tokens; "
            f"RLIMIT_DATA is {CAP_BYTES / 1e9:g} GB for each machine, and the server has no cap; one plain process "
            "with activation checkpointing runs out of memory under that cap",
            higher_is_better=True,
        )
        if trained:
            plain.start_plain()
            plain.finish()
            yield loss_agreement("pooled_memory", plain, pooled)


def _held_out_losses(recipe: Recipe) -> tuple[float, float]:
    """Return the losses of one process and of two machines with int8. Nothing is timed, so they run side by side."""
    with Run("plain", recipe) as plain, Run("int8", recipe) as pooled:
        plain.release()
        plain.start_plain()
        pooled.start_local("--codec=int8", "--micro-batches=2")
        pooled.finish()
        plain.finish()
        return plain.reports("held_out")[0]["loss"], pooled.reports("held_out")[0]["loss"]


def _require_failure_under_cap() -> None:
    """Check that one process can load the model under the cap, and then runs out of memory while it trains."""
    with Run("plain-capped", CAPPED._replace(recompute=True), CAP_BYTES) as run:
        run.start_plain()
        run.wait_until_ready()
        try:
            run.advance(CAPPED.steps)
        except CommandFailed as error:
            if OUT_OF_MEMORY.search(str(error)):
                return
            raise
    raise Unavailable(f"One process trains within {CAP_BYTES / 1e9:g} GB on this host. Lower CAP_BYTES.")
