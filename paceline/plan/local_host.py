"""Rank `paceline train` jobs for this host, using its measured profile."""

import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import tomlkit
from rich.console import Console

from paceline import job as jobs
from paceline.costs.hardware import Profile
from paceline.costs.units import Bytes, Seconds
from paceline.errors import JobError
from paceline.job import Job
from paceline.model.spec import ModelSpec, OptimizerSpec, TensorSpec
from paceline.plan.cli_support import plain_table, write_text
from paceline.plan.estimate.error_band import about, rounded
from paceline.plan.goals import sort_with_ties
from paceline.plan.report.job_file import changed_settings
from paceline.policies import Quorum
from paceline.simulate.prediction.cpu_costs import estimate_compute_time, find_model
from paceline.simulate.prediction.step_time import predict
from paceline.store.events.prediction_error import StepProfile
from paceline.utils.phrases import plural

BATCH = 1
"""The assumed batch size if no input tensor has a batch dimension."""

MAX_WORKERS = 128

SAME_SPEED = 0.05
"""Predictions within this fraction are a tie, because they are no more accurate than that."""


@dataclass(frozen=True)
class LocalPlan:
    """A job with its predicted step. Throughput counts only examples that reach an update."""

    job: Job
    step: StepProfile
    examples_per_s: float

    def __str__(self) -> str:
        job = self.job
        servers = self.job.servers
        placed = servers.placement if servers.placement == "colocated" else plural(job.shards, "server")
        placed = "all-reduce" if job.exchange.complete == "summed" else placed
        return f"{jobs.label(job.when)}, {plural(job.workers, 'worker')}, {placed}, overlap {job.overlap}"


def local_plans(target: str, profile: Profile, workers: int, optimizer: str = "AdamW") -> list[LocalPlan]:
    """Rank jobs of up to `workers` workers by throughput; fewer workers win ties. Compute is assumed to scale linearly
    with threads. Raises JobError if the profile has no measurement of the model."""
    if not 1 <= workers <= MAX_WORKERS:
        raise JobError(f"devices = {workers}", f"give 1 to {MAX_WORKERS} workers for one host")
    spec, batch = _model(target, optimizer)
    if find_model(profile, spec, 1) is None:
        numel = sum(tensor.numel for tensor in spec.tensors)
        fix = f"measure it: `paceline bench --script {target}`"
        raise JobError(f"profile {profile.name!r} has no model of {numel} parameters", fix)
    plans = [_plan(job, profile, spec, batch) for job in _jobs(workers)]

    def seconds(plan: LocalPlan) -> float:
        return 1 / plan.examples_per_s

    return sort_with_ties(plans, seconds, SAME_SPEED, lambda plan: (plan.job.workers, seconds(plan)))


def _jobs(workers: int) -> list[Job]:
    found = []
    for n in sorted({1, workers, *(2**i for i in range(10) if 2**i < workers)}):
        policies = ["bsp"] if n == 1 else ["bsp", f"quorum:{n - 1}", "ssp:3", "asp"]
        for when in policies:
            for servers in (1, "colocated") if n > 1 else (1,):
                found += [jobs.job(when=when, workers=n, servers=servers, overlap=o) for o in ("none", "push", "full")]
        found += [jobs.job(via="allreduce", workers=n, overlap=overlap) for overlap in ("none", "push")]
    return found


def _plan(job: Job, profile: Profile, spec: ModelSpec, batch: int) -> LocalPlan:
    threads = max(1, (profile.host.cores or 1) // job.workers)
    model = find_model(profile, spec, threads)
    assert model is not None
    step = predict(job, profile, spec, estimate_compute_time(job, profile, model, threads))
    used = job.when.k if isinstance(job.when, Quorum) else job.workers
    return LocalPlan(job, step, used * batch / step.step_s)


def _model(target: str, optimizer: str) -> tuple[ModelSpec, int]:
    """Return the model's spec and batch size without allocating its weights."""

    from paceline.plan.measure.model_step import build
    from paceline.utils.torch_private import FakeTensorMode

    if ":" not in target:
        raise JobError(
            f"cannot plan {target!r} with a measured host profile",
            "give the script.py:build that `paceline bench` measured",
        )
    with FakeTensorMode(allow_non_fake_inputs=True):
        built = build(target)
        rows = tuple(
            TensorSpec(name, tuple(p.shape), str(p.dtype).removeprefix("torch."), 0 if p.requires_grad else -1)
            for name, p in built.model.named_parameters()
        )
        sizes = [len(x) for x in built.batch if getattr(x, "ndim", 0)]
    cls = f"torch.optim.{optimizer.lower()}:{optimizer}"
    return ModelSpec(rows, (), (OptimizerSpec(cls, ({},), elementwise=True),)), (sizes or [BATCH])[0]


def show(
    target: str, profile: Profile, workers: int, optimizer: str, top: int, out: str, script: str, as_json: bool,
    console: Console,
) -> None:  # fmt: skip
    """Print the best jobs, and write the first to `out` if given."""
    plans = local_plans(target, profile, workers, optimizer)[:top]
    if as_json:
        print(json.dumps([_row(plan) for plan in plans], indent=2))
    else:
        table = plain_table("", "job", "examples/s", "step", "memory", left=["", "job"])
        for i, plan in enumerate(plans):
            step = plan.step
            memory = about(Bytes(step.worker_peak_bytes)) if step.worker_peak_bytes else "-"
            table.add_row(
                str(i + 1), str(plan), f"{rounded(plan.examples_per_s):,.0f}", about(Seconds(step.step_s)), memory
            )
        console.print(table)
        first = plans[0].step
        kinds = {"computing": first.compute_s, "exchange": first.exchange_s, "waiting for others": first.others_s}
        kinds["update"] = first.update_s
        console.print(
            f"Step time of the best job: {', '.join(f'{kind} {about(Seconds(s))}' for kind, s in kinds.items())}.\n"
            f"Jobs within {SAME_SPEED:.0%} of each other count as equally fast: fewer workers come first.",
        )
        console.print("Predicted from the profile's measurements. For past accuracy, use --ledger runs.")
    if out:
        changed = tomlkit.dumps(changed_settings(jobs.job(plans[0].job, script=script)))
        write_text(Path(out), f"# {plans[0]}: {plans[0].examples_per_s:,.0f} examples/s predicted\n\n{changed}")
        if not as_json:
            print(f"job: {out}")


def _row(plan: LocalPlan) -> dict[str, Any]:
    job = plan.job
    axes = {"when": jobs.label(job.when), "workers": job.workers, "via": job.via, "placement": job.servers.placement}
    return {
        **axes,
        "overlap": job.overlap,
        "examples_per_s": plan.examples_per_s,
        "step": msgspec.to_builtins(plan.step),
    }
