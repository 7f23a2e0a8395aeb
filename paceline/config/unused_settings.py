"""The settings that `machines` accept, but that do not do there what they are for. A run says so in one line each.

`combinations` refuses the settings that have no meaning. Those here are accepted, because released programs give them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from paceline.config import backends
from paceline.config.values import label
from paceline.policies import BSP


class Unused(NamedTuple):
    """Job `keys` that miss their purpose if `applies(job)`. `setting(job)` shows their values, and `text` continues."""

    keys: tuple[str, ...]
    applies: Callable[[Any], Any]
    setting: Callable[[Any], str]
    text: str


_ONE_WORKER = "has no effect, because the machines form the run's only worker"
_OWN_LINKS = "has no effect on the links between the machines"
_LOCAL_STEP_KEYS = ("every", "outer", "parts", "delay", "mix")


def _changed(job: Any, *keys: str) -> str:
    """Return those of the settings that differ from their defaults, with their values."""
    return ", ".join(f"{key} = {getattr(job, key)}" for key in keys if getattr(job, key) != getattr(type(job), key))


def _unless_default(keys: tuple[str, ...], text: str) -> Unused:
    return Unused(keys, lambda job: _changed(job, *keys), lambda job: _changed(job, *keys), text)


IN_ONE_WORKER = (
    _unless_default(
        _LOCAL_STEP_KEYS,
        "saves no traffic, because the machines form one worker and share every step. It still sends the weights "
        "through the outer optimizer of local steps, which can change the result; remove it, or use workers instead",
    ),
    Unused(("when",), lambda job: job.when != BSP(), lambda job: f"when = {label(job.when)}", _ONE_WORKER),
    _unless_default(("assignment",), _ONE_WORKER),
    _unless_default(("merge",), _ONE_WORKER),
    _unless_default(("scheduler_steps",), _ONE_WORKER),
    Unused(
        ("via",),
        lambda job: not isinstance(job.exchange, backends.Servers),
        lambda job: f"via = {job.via}",
        "has no effect on how the machines sum their gradients, because it connects several workers",
    ),
    Unused(
        ("on_loss",),
        lambda job: job.on_failure == "continue",
        lambda job: "on_failure = continue",
        'has no effect, because a lost machine ends the run\'s only worker; use "restart" with save_every',
    ),
    Unused(
        ("on_loss",),
        lambda job: job.on_failure == "restart" and not any(job.saves),
        lambda job: "on_failure = restart",
        "cannot replace a lost machine without checkpoints; set save_every",
    ),
    Unused(
        ("servers",),
        lambda job: job.shards > 1,
        lambda job: f"servers = {job.shards}",
        "has no effect on the machines, which hold the weights and sum the gradients themselves",
    ),
    _unless_default(("piece_bytes",), _OWN_LINKS),
    _unless_default(("lanes",), _OWN_LINKS),
    _unless_default(("overlap",), f"{_OWN_LINKS}, which always send while they compute"),
    _unless_default(("link_bits_per_s",), f"{_OWN_LINKS}; `network` slows those down"),
    Unused(
        ("link",),
        lambda job: job.link in ("shm", "unix"),
        lambda job: f"link = {job.link}",
        f"{_OWN_LINKS}, which use TCP",
    ),
)
"""These apply if several machines form the run's only worker."""

WITH_MACHINES = (
    Unused(
        ("parallel.tensor_plan",),
        lambda job: job.parallel.tensor_plan,
        lambda job: "parallel.tensor_plan",
        "has no effect, because machines do not split a layer's tensors",
    ),
)
"""These apply to any number of workers."""

WITHOUT_STAGES = (
    Unused(
        ("codec",),
        lambda job: job.codec == "int8" and job.sum_codec == "none",
        lambda job: "codec = int8",
        "compresses only a pipeline's activations; 8bit or auto compresses the gradient sum",
    ),
    Unused(
        ("parallel.replicate",),
        lambda job: job.parallel.replicate,
        lambda job: "parallel.replicate",
        "only places layers on the stages of a pipeline",
    ),
)
"""These apply whenever the machines use a way other than a pipeline over several of them."""


def in_step(job: Any, is_in_accumulate: bool, has_worker_backward: bool) -> Iterator[str]:
    """Yield a line for each setting that needs a call which the script's first step has not made."""
    if job.machines > 1 and job.accumulate > 1 and not is_in_accumulate:
        yield f"accumulate = {job.accumulate} has no effect on a step outside `with worker.accumulate():`"
    if job.parallel.shares and job.parallel.micro_batches > 1 and not has_worker_backward:
        setting = f"parallel.micro_batches = {job.parallel.micro_batches}"
        yield f"{setting} has no effect with shares and loss.backward(); call worker.backward() to divide a share"


def at_start(job: Any) -> Iterator[str]:
    """Yield a line for each setting that is known from the job alone to miss its purpose."""
    for each in (*(IN_ONE_WORKER if job.is_pooled else ()), *(WITH_MACHINES if job.machines > 1 else ())):
        if each.applies(job):
            yield f"{each.setting(job)} {each.text}"


def without_stages(job: Any, way: str) -> Iterator[str]:
    """Yield a line for each setting that needs a pipeline, while the machines use the `way` with this name."""
    for each in WITHOUT_STAGES:
        if each.applies(job):
            yield f"{each.setting(job)} has no effect among the machines with {way}, because it {each.text}"


def with_stages(job: Any) -> Iterator[str]:
    """Yield a line for each setting that has no effect while the machines form a pipeline."""
    if job.sum_codec not in ("none", "auto"):
        yield f"codec = {job.codec} has no effect in a pipeline, which sums no gradients; auto covers that way too"
