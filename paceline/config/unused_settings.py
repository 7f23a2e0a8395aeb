"""The settings that `machines` accept, but that do not do there what they are for. A run says so in one line each.

These belong to machines, and change no result. `combinations` refuses the settings that have no meaning, and
`run/launcher/modes.py` those that need workers.
"""

from collections.abc import Iterator
from typing import Any


def in_step(job: Any, is_in_accumulate: bool, has_worker_backward: bool) -> Iterator[str]:
    """Yield a line for each setting that needs a call which the script's first step has not made."""
    if job.machines > 1 and job.accumulate > 1 and not is_in_accumulate:
        yield f"accumulate = {job.accumulate} has no effect on a step outside `with worker.accumulate():`"
    if job.parallel.shares and job.parallel.micro_batches > 1 and not has_worker_backward:
        setting = f"parallel.micro_batches = {job.parallel.micro_batches}"
        yield f"{setting} has no effect with shares and loss.backward(); call worker.backward() to divide a share"


def at_start(job: Any) -> Iterator[str]:
    """Yield a line for each setting that is known from the job alone to miss its purpose."""
    if job.is_pooled and job.on_failure == "restart" and not any(job.saves):
        yield "on_failure = restart cannot replace a lost machine without checkpoints; set save_every"


def without_stages(job: Any, way: str) -> Iterator[str]:
    """Yield a line for each setting that needs a pipeline, while the machines use the `way` with this name."""
    if job.parallel.replicate:
        reason = "it only places layers on the stages of a pipeline"
        yield f"parallel.replicate has no effect among the machines with {way}, because {reason}"


def with_stages(job: Any) -> Iterator[str]:
    """Yield a line for each setting that has no effect while the machines form a pipeline."""
    if job.sum_codec not in ("none", "auto", "int8"):
        yield f"codec = {job.codec} has no effect in a pipeline, which sums no gradients; auto and 8bit act there too"
