"""`paceline plan` for clusters with several device types."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from rich.console import Console

from paceline.errors import JobError
from paceline.plan.estimate.choices import Goal
from paceline.plan.estimate.cluster import Cluster
from paceline.plan.estimate.task import Task
from paceline.plan.mixed.compare import compare
from paceline.plan.mixed.plans import MixedPlan
from paceline.plan.pace import Quality
from paceline.plan.report import mixed_tables, runnable, tables


def answer(
    task: Task, clusters: Sequence[Cluster], goal: Goal, quality: Quality | None, given: Mapping[str, object],
    trained: float | None, top: int, as_json: bool, console: Console,
) -> list[MixedPlan]:  # fmt: skip
    """Print and return the best plans. Raises JobError for an unsupported goal or option, or if nothing fits."""
    if goal == "cost":
        raise JobError("--for cost on several kinds of devices", "use --for time")
    for key, value in given.items():
        fix = "omit this option, or plan for one device type"
        raise JobError(f"{key} = {value} for several kinds of devices", fix)
    wanted = (quality or Quality(float(task.batch))) if goal == "quality" else None
    found = compare(task, clusters, wanted, runnable.is_supported) if task.is_for_train else None
    if found is None or not found.plans:
        task = replace(task, is_for_train=False)
        found = compare(task, clusters, wanted)
    if not found.plans:
        raise tables.no_plan_error(found)
    plans = [plan for plan in found.plans[:top] if isinstance(plan, MixedPlan)]
    if as_json:
        print(mixed_tables.as_json(plans, found, task, clusters, trained))
    else:
        mixed_tables.show(plans, found, task, clusters, wanted, trained, console)
    return plans
