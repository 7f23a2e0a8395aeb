"""Decide whether `paceline train` can run a plan, and suggest alternatives if it cannot."""

from collections.abc import Sequence
from dataclasses import replace

from paceline.config import combinations
from paceline.costs.units import Bytes, Seconds
from paceline.plan.estimate.cluster import Cluster
from paceline.plan.estimate.error_band import about
from paceline.plan.estimate.strategy import missing_in_train
from paceline.plan.estimate.task import Task
from paceline.plan.goals import server_hosts
from paceline.plan.mixed.plans import MixedPlan
from paceline.plan.search import Plan, search

DEGREES = ("tensor", "pipeline", "context", "expert")


def unsupported(plan: Plan, task: Task) -> list[str]:
    """Name the parts of a plan that `paceline train` cannot run."""
    found = missing_in_train(plan.strategy, task)
    found += [f"{each.second} with {each.first}" for each in combinations.conflicts(features(plan))]
    if plan.pace.codec != "none" and plan.strategy.shard == 3:  # A job's codec applies only between its workers.
        found.append("compression between FSDP ranks")
    if on_servers(plan) and (count := hosts(plan, task.cluster)) > 1:
        found.append(f"servers on {count} hosts")
    if isinstance(plan, MixedPlan) and plan.strategy.shard == 3:
        sizes = {size for part in plan.parts for size in part.assigned}
        found += ["unequal batches on FSDP ranks"] if len(sizes) > 1 else []
    return found


def features(plan: Plan) -> list[str]:
    """Name the features of a plan's job, as the table of combinations does."""
    strategy = plan.strategy
    pace = plan.pace
    is_split = strategy.shard == 3 or strategy.tensor * strategy.pipeline > 1
    workers = 1 if strategy.shard == 3 else strategy.data
    used = {
        "split models": is_split,
        "all-reduce": not on_servers(plan),
        "colocated servers": on_servers(plan) and pace.placement == "colocated",
        "policies other than bsp": pace.when != "bsp",
        "local steps": pace.every > 1,
        "compression": pace.codec != "none",
        "compression between split workers": pace.codec != "none" and is_split and workers > 1 and pace.every == 1,
    }
    return [name for name, is_used in used.items() if is_used]


def is_supported(plan: Plan, task: Task) -> bool:
    return not unsupported(plan, task)


def hosts(plan: Plan, cluster: Cluster) -> int:
    """Count the plan's hosts, including dedicated servers."""
    used = [part.devices for part in plan.parts] if isinstance(plan, MixedPlan) else [plan.devices]
    return sum(-(-devices // cluster.per_host) for devices in used) + server_hosts(plan, cluster)


def on_servers(plan: Plan) -> bool:
    """Return whether the plan needs parameter servers."""
    return plan.pace.placement == "dedicated" or plan.strategy.shard == 1 or plan.pace.when != "bsp"


def how_to_start(plan: Plan) -> str:
    """Say how to start a plan on several hosts."""
    if "split models" in features(plan):
        return "`paceline train` under torchrun or SLURM, with one process for each device"
    return "`paceline serve` with its job on one, and `paceline join` for each worker"


def runner(plan: Plan, task: Task) -> str:
    """Name the software that can run a plan: "train", another library, or "none"."""
    strategy = plan.strategy
    pace = plan.pace
    if is_supported(plan, task):
        return "train"
    by_speed = isinstance(plan, MixedPlan) and plan.way == "examples by speed"
    if pace.when != "bsp" or pace.every > 1 or pace.codec != "none" or by_speed:
        return "none"
    if any(getattr(strategy, key) > 1 for key in DEGREES):
        return "Megatron-Core" if task.model.shape else "torch pipelining"
    return "FSDP" if strategy.shard > 1 else "DDP"


def nearest(tasks: Sequence[Task]) -> str:
    """Describe the fastest plan that `train` supports on one of the device types, or why none fits."""
    best = (float("inf"), "")
    why = ""
    for task in tasks:
        found = search(replace(task, is_for_train=True), keep=1)
        if found.plans:
            pinned = {key: getattr(found.plans[0].strategy, key) for key in ("data", "tensor", "pipeline", "shard")}
            wanted = {"on": task.cluster.device.name, "devices": task.cluster.devices, **pinned}
            flags = " ".join(f"--{key} {value}" for key, value in wanted.items())
            words = f"{found.plans[0]}, {about(Seconds(found.plans[0].seconds))} a step ({flags})"
            best = min(best, (found.plans[0].seconds, words))
        elif found.smallest:
            why = f"each device would need {about(Bytes(found.smallest.memory.total))}"
        else:
            why = max(found.dropped.values())[1]
    return best[1] or f"none, as {why}"


def support_notes(plan: Plan, tasks: Sequence[Task]) -> list[str]:
    words = []
    if missing := unsupported(plan, tasks[0]):
        words += [f"`paceline train` cannot run the best plan yet: it lacks {', '.join(missing)}."]
        words += [f"The fastest supported plan: {nearest(tasks)}."]
    elif (count := hosts(plan, tasks[0].cluster)) > 1:
        words += [f"The best plan needs {count} hosts: {how_to_start(plan)}."]
    if tasks[0].is_for_train:
        words += ["These are plans that `paceline train` runs. `--all` adds those that need another library."]
    if any(task.cluster.device.kind == "gpu" for task in tasks):
        words += ["`train` is untested on GPUs. These times omit its gradient copies through host memory."]
    return words
