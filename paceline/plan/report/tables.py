"""Print ranked plans and rejected strategies as a table or as JSON."""

import json
from dataclasses import asdict
from typing import Any

from rich.console import Console

from paceline.costs.units import Bytes, Seconds
from paceline.errors import JobError
from paceline.plan.cli_support import plain_table
from paceline.plan.estimate.cluster import Cluster
from paceline.plan.estimate.error_band import about, relative_error, rounded
from paceline.plan.estimate.task import Task
from paceline.plan.goals import Ranking, paid_devices, server_hosts
from paceline.plan.pace import Quality
from paceline.plan.report import compression_advice, explain, runnable
from paceline.plan.search import Plan, SearchResult


def no_plan_error(found: SearchResult) -> JobError:
    """Build an error that lists the most common reasons for rejection."""
    reasons = sorted(found.dropped.values(), reverse=True)[:3]
    what = "; ".join(f"{count} x {reason} ({first})" for count, reason, first in reasons)
    if found.smallest is not None:
        least = found.smallest
        fix = f"give more or larger devices: the smallest needs {Bytes(least.memory.total)} ({least.strategy})"
    else:
        fix = "give other degrees, devices or batch"
    return JobError(f"no strategy of {found.looked_at} is left: {what}", fix)


def as_json(plans: list[Plan], answer: Ranking, trained: float | None, compressed: Plan | None = None) -> str:
    """Format the plans, and the `compressed` one that `compression_advice.advise` has found."""
    words = explain.explain(plans[0], answer.task(plans[0]), answer.found)
    more = {}
    if compressed is not None:
        words += compression_advice.sentences(compressed, plans[0], answer.task(compressed))
        more["with_codec_auto"] = _row(compressed, answer, trained)
    rows = [_row(each, answer, trained) for each in plans]
    return found_as_json(rows, answer.found, words, relative_error([answer.asked]), **more)


def found_as_json(
    rows: list[dict[str, Any]], found: SearchResult, words: list[str], error: float | None, **more: Any
) -> str:
    dropped = {kind: {"count": n, "reason": why, "first": one} for kind, (n, why, one) in found.dropped.items()}
    table = {"plans": rows, "step_error": error, "looked_at": found.looked_at, "dropped": dropped, "why": words}
    return json.dumps(table | more, indent=2)


def examples(task: Task) -> str:
    """Format the batch size."""
    each = f" of {task.model.tokens} tokens" if task.model.tokens > 1 else ""
    return f"{task.batch} {'example' if task.batch == 1 else 'examples'}{each}"


def quality_note(quality: Quality, task: Task, trained: float | None) -> str:
    words = f"Ranked by the time to a quality, at a noise scale of {quality.noise_scale:,g} examples "
    words += "(--noise-scale; default: the batch)."
    if trained is None:
        return words
    reached = f"{trained / 1e9:,g}B tokens reach in synchronous steps of {task.batch} examples"
    return f"{words}\nTraining is the time to the quality that {reached}."


def show(
    plans: list[Plan],
    answer: Ranking,
    task: Task,
    trained: float | None,
    console: Console,
    compressed: Plan | None = None,
) -> None:
    cluster = task.cluster
    step = "" if answer.quality else f"{examples(task)} a step, "
    console.print(
        f"{task.model.name}, {task.model.parameters} parameters, {step}"
        f"on {cluster.devices} x {cluster.device.name} in hosts of {cluster.per_host}, "
        f"{cluster.outer.name}{_groups(cluster)}",
    )
    rows = [_row(each, answer, trained) for each in plans]
    rate = "tokens/s" if task.model.tokens > 1 else "examples/s"
    columns = ["", "strategy", "runs in", "step", rate, "MFU", "memory"]
    columns += ["training"] if trained else []
    price = "training_price" if trained else "price_per_step"
    columns += [price.replace("_", " ")] if price in rows[0] else []
    table = plain_table(*columns, left=columns[:3])
    for i, (each, row) in enumerate(zip(plans, rows, strict=True)):
        extra = f" (devices: {each.devices})" if each.devices != cluster.devices else ""
        extra += f", batch {each.batch}" if answer.quality else ""
        cells = [
            str(i + 1),
            f"{each}{extra}",
            row["runs_in"],
            about(Seconds(each.seconds)),
            f"{rounded(row['tokens_per_s']):,.0f}",
            f"{row['mfu']:.0%}" if "mfu" in row else "-",
            about(Bytes(each.memory.total)),
        ]
        cells += [about(Seconds(row["training_s"]))] if trained else []
        cells += [f"{rounded(row[price]):,g}"] if price in row else []
        table.add_row(*cells)
    console.print(table)
    if answer.quality:
        console.print(quality_note(answer.quality, task, trained))
    winner = plans[0]
    its = answer.task(plans[0])
    for sentence in compression_advice.sentences(compressed, winner, its) if compressed else ():
        console.print(sentence)
    for sentence in explain.explain(winner, its, answer.found):
        console.print(sentence)
    if winner.efficiency < 0.9995:
        console.print(
            f"Each step of the best plan is assumed to make {winner.efficiency:.0%} of the progress of an "
            "uncompressed synchronous step.",
        )
    show_dropped(answer.found, console)


def show_dropped(found: SearchResult, console: Console) -> None:
    count = sum(count for count, _, _ in found.dropped.values())
    if count:
        console.print(f"{count:,} of {found.looked_at:,} strategies were dropped, such as:")
    for number, reason, first in sorted(found.dropped.values(), reverse=True)[:6]:
        console.print(f"  {number:,}: {reason} ({first})")


def _row(plan: Plan, answer: Ranking, trained: float | None) -> dict[str, Any]:
    task = answer.task(plan)
    used = explain.utilisation(plan, task)
    row: dict[str, Any] = {
        "strategy": asdict(plan.strategy),
        "runs_in": runnable.runner(plan, task),
        "not_in_train": runnable.unsupported(plan, task),
        "pace": asdict(plan.pace),
        "devices": plan.devices,
        "batch": plan.batch,
        "step_s": plan.seconds,
        "tokens_per_s": plan.batch * task.model.tokens / plan.seconds,
        "time_s": plan.time.by_kind(),
        "memory_bytes": plan.memory.total,
        "memory": plan.memory.by_kind(),
        "stage": plan.memory.stage,
        "score": answer.score(plan),
    }
    if used is not None:
        row |= {"mfu": used[0], "flops_per_device_per_s": float(used[1])}
    if plan.efficiency != 1.0:
        row["efficiency"] = plan.efficiency
    if hosts := server_hosts(plan, task.cluster):
        row["server_hosts"] = hosts
    price = task.cluster.device.price_per_hour
    devices = paid_devices(plan, task.cluster)
    if price is not None:
        row["price_per_step"] = plan.seconds / 3600 * devices * price
    if trained is not None:
        row["training_s"] = answer.training_s(plan, trained)
        if price is not None:
            row["training_price"] = row["training_s"] / 3600 * devices * price
    return row


def _groups(cluster: Cluster) -> str:
    if cluster.groups is None or cluster.hosts <= cluster.groups.hosts:
        return ""
    joined = cluster.uplink.name if cluster.uplink else f"{cluster.groups.oversubscription:g}:1"
    return f", in groups of {cluster.groups.hosts} hosts, {joined} between them"
