"""Print heterogeneous plans as a table or as JSON."""

from collections.abc import Sequence
from dataclasses import asdict, replace
from typing import Any

from rich.console import Console

from paceline.costs.units import Bytes, Seconds
from paceline.plan.cli_support import plain_table
from paceline.plan.estimate.cluster import Cluster
from paceline.plan.estimate.error_band import about, relative_error, rounded
from paceline.plan.estimate.strategy import format_runs
from paceline.plan.estimate.task import Task
from paceline.plan.mixed.plans import MixedPlan, PoolPlan
from paceline.plan.pace import Quality
from paceline.plan.report import runnable
from paceline.plan.report.explain import caveats, throughput_note, where_time_goes
from paceline.plan.report.tables import examples, found_as_json, quality_note, show_dropped
from paceline.plan.search import SearchResult


def as_json(
    plans: Sequence[MixedPlan], found: SearchResult, task: Task, clusters: Sequence[Cluster], trained: float | None
) -> str:
    error = relative_error([replace(task, cluster=cluster) for cluster in clusters])
    words = explain(plans[0], task, clusters)
    return found_as_json([_row(plan, found, task, trained) for plan in plans], found, words, error)


def show(
    plans: Sequence[MixedPlan],
    found: SearchResult,
    task: Task,
    clusters: Sequence[Cluster],
    quality: Quality | None,
    trained: float | None,
    console: Console,
) -> None:
    devices = " and ".join(f"{cluster.devices} x {cluster.device.name}" for cluster in clusters)
    console.print(
        f"{task.model.name}, {task.model.parameters} parameters, {examples(task)} a step, "
        f"on {devices}, {clusters[0].outer.name}",
    )
    rate = "tokens/s" if task.model.tokens > 1 else "examples/s"
    columns = ["", "plan", "runs in", "step", rate, "fullest device", *(["training"] if trained else [])]
    table = plain_table(*columns, left=columns[:3])
    for i, plan in enumerate(plans):
        row = _row(plan, found, task, trained)
        cells = [str(i + 1), str(plan), row["runs_in"], about(Seconds(plan.seconds))]
        cells += [f"{rounded(row['tokens_per_s']):,.0f}", f"{about(Bytes(plan.memory.total))} on {plan.fullest.name}"]
        table.add_row(*cells, *([about(Seconds(row["training_s"]))] if trained else []))
    console.print(table)
    if quality:
        console.print(quality_note(quality, task, trained))
    for sentence in explain(plans[0], task, clusters):
        console.print(sentence)
    show_dropped(found, console)


def explain(plan: MixedPlan, task: Task, clusters: Sequence[Cluster]) -> list[str]:
    honest = caveats(plan, [replace(task, cluster=cluster) for cluster in clusters])
    used = {part.name for part in plan.parts}
    guesses = [line for cluster in clusters if cluster.device.name in used for line in throughput_note(cluster.device)]
    idle = [cluster.device.name for cluster in clusters if cluster.device.name not in used]
    words = [*honest, where_time_goes(plan), *guesses, *(_pool_summary(part, plan) for part in plan.parts)]
    return words + (
        [f"{' and '.join(idle)} left out: a step with them takes longer, however it is shared."] if idle else []
    )


def _pool_summary(part: PoolPlan, plan: MixedPlan) -> str:
    whole = sum(sum(each.assigned) for each in plan.parts)
    what = "examples on its replicas" if part.strategy.pipeline == 1 else "layers on its stages"
    return (
        f"{part.name}: {format_runs(part.assigned)} {what}, {sum(part.assigned) / whole:.0%} of all; "
        f"computes for {part.busy_s / plan.seconds:.0%} of the step; "
        f"{about(Bytes(part.memory.total))} of {Bytes(part.capacity_bytes)}."
    )


def _row(plan: MixedPlan, found: SearchResult, task: Task, trained: float | None) -> dict[str, Any]:
    tokens_per_s = plan.batch * task.model.tokens / plan.seconds
    parts = [
        {"device": part.name, "devices": part.devices, "strategy": asdict(part.strategy), "given": part.assigned,
         "busy_s": part.busy_s, "memory_bytes": part.memory.total}
        for part in plan.parts
    ]  # fmt: skip
    row: dict[str, Any] = {"way": plan.way, "parts": parts, "pace": asdict(plan.pace), "batch": plan.batch}
    row |= {
        "step_s": plan.seconds,
        "tokens_per_s": tokens_per_s,
        "time_s": plan.time.by_kind(),
        "efficiency": plan.efficiency,
    }
    row |= {"runs_in": runnable.runner(plan, task), "not_in_train": runnable.unsupported(plan, task)}
    return row | ({"training_s": task.steps(trained) * found.score(plan)} if trained else {})
