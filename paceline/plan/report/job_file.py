"""Write a plan as a job file for `paceline train`."""

import itertools
from collections.abc import Sequence
from typing import Any

import tomlkit

from paceline import job as jobs
from paceline.config.parallel import Parallel
from paceline.costs.units import Seconds
from paceline.plan.estimate import error_band
from paceline.plan.estimate.strategy import Strategy
from paceline.plan.estimate.task import Task
from paceline.plan.mixed.plans import MixedPlan
from paceline.plan.report import runnable
from paceline.plan.search import Plan

POLICIES = {"bsp": "bsp", "asp": "asp:inverse"}
CODECS = {"fp16": "half", "bf16": "half:bf16"}


def to_toml(plan: Plan, tasks: Sequence[Task], script: str) -> str:
    """Render a job with the plan's split, given one task per device type. Unsupported features go into the
    `not_yet` table, which makes `paceline train` reject the job."""
    task = tasks[0]
    strategy = plan.strategy
    pace = plan.pace
    micro_batch: int | list[int]
    k = pace.quorum(strategy.data)
    accumulate = strategy.micro_batches(plan.batch)
    micro_batch = strategy.micro_batch
    if isinstance(plan, MixedPlan) and strategy.pipeline == 1:
        accumulate = plan.micro_batches
        micro_batch = [max(1, round(count / accumulate)) for part in plan.parts for count in part.assigned]
    parallel = _parallel(strategy, accumulate, task)
    if strategy.pipeline > 1:  # the pipeline divides each batch itself
        micro_batch = accumulate * strategy.micro_batch
        accumulate = 1
    elif parallel.fsdp > 1 and isinstance(micro_batch, list):
        micro_batch = min(micro_batch)
    strategies = [part.strategy for part in plan.parts] if isinstance(plan, MixedPlan) else [strategy]
    when = (
        f"quorum:{k}" if pace.when == "quorum" else f"ssp:{pace.slack}" if pace.when == "ssp" else POLICIES[pace.when]
    )
    exchange = _exchange(plan, task)
    if parallel.ranks > 1:
        exchange["overlap"] = jobs.Job().overlap
    job = jobs.job(
        script=script,
        workers=strategy.data // parallel.fsdp,
        parallel=parallel,
        precision=_precision(tasks),
        recompute=any(each.recompute == "full" for each in strategies),
        batch_size=micro_batch if parallel.ranks > 1 and isinstance(micro_batch, int) else 0,
        when=when,
        accumulate=accumulate,
        args={"micro_batch": micro_batch},
        every=pace.every,
        **exchange,
    )
    changed = changed_settings(job)
    missing = runnable.unsupported(plan, task)
    count = runnable.hosts(plan, task.cluster)
    if missing:
        changed["not_yet"] = {
            "parts": missing,
            "runs_in": runnable.runner(plan, task),
            "nearest": runnable.nearest(tasks),
        }
    planned = f"{error_band.about(Seconds(plan.seconds))} a step of {plan.batch} examples on {plan.devices} devices"
    own = task.optimizer + (f" in {task.precision}" if job.precision == "fp32" else "")
    own += ", worker.accumulate()" if accumulate > 1 else ""
    own += ", and batches of args.micro_batch examples"
    lines = [f"# {plan}", f"# planned: {planned}", f"# the script must use: {own}"]
    if strategy.pipeline > 1 and strategy.schedule != "gpipe":
        lines.append(
            "# the planned memory needs worker.backward(); loss.backward() keeps all micro-batches' activations"
        )
    if count > 1 and not missing:
        lines.append(f"# on {count} hosts: {runnable.how_to_start(plan)}")
    if isinstance(micro_batch, list):
        lines.append(f"# in whole micro-batches: {accumulate * sum(micro_batch)} examples a step")
        lines.append("# each worker's loader has batch_size=worker.args['micro_batch'][worker.rank]")
    return "\n".join(lines) + "\n\n" + tomlkit.dumps(changed)


def _parallel(strategy: Strategy, micro_batches: int, task: Task) -> Parallel:
    """ZeRO 3 is FSDP. 1F1B becomes the default schedule, which also runs under a plain `loss.backward()`."""
    settings: dict[str, Any] = {"fsdp": strategy.data if strategy.shard == 3 else 1, "tensor": strategy.tensor}
    if strategy.pipeline > 1:
        settings |= {"pipeline": strategy.pipeline, "micro_batches": micro_batches}
        if strategy.schedule in ("gpipe", "interleaved"):
            settings["schedule"] = strategy.schedule
        stages = strategy.pipeline * strategy.chunks
        blocks = strategy.layers or (task.model.depth // stages,) * stages
        # Only a transformer's planned layers are the blocks that `train` finds.
        if task.model.shape and all(blocks) and (strategy.layers or strategy.chunks > 1):
            settings["cuts"] = tuple(itertools.accumulate(blocks[:-1]))
    return Parallel(**settings)


def _precision(tasks: Sequence[Task]) -> str:
    """The planner's other precisions have no master weights, so they are the script's own dtypes."""
    if tasks[0].precision != "mixed16":
        return "fp32"
    return "fp16" if any(task.dtype == "float16" for task in tasks) else "bf16"


def _exchange(plan: Plan, task: Task) -> dict[str, Any]:
    """Choose all-reduce for synchronous unsharded plans, and parameter servers otherwise."""
    pace = plan.pace
    overlaps = task.practice.data_overlap
    codec = CODECS.get(pace.codec, pace.codec)
    if pace.placement == "dedicated":
        servers: Any = {"count": plan.strategy.data, "placement": "dedicated"}
    elif not runnable.on_servers(plan):
        return {"via": "allreduce", "overlap": "push" if overlaps else "none", "codec": codec}
    else:
        servers = "colocated"
    return {"servers": servers, "overlap": "full" if overlaps else "none", "codec": codec}


def changed_settings(job: jobs.Job) -> dict[str, Any]:
    defaults = jobs.to_table(jobs.Job())
    return {key: value for key, value in jobs.to_table(job).items() if defaults.get(key) != value}
