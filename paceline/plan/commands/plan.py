"""The `plan` command: recommend a parallelism strategy and estimate its time, memory and cost."""

# For a fast `--help`, annotations are evaluated eagerly (cyclopts reads them repeatedly) and the planner loads lazily.

import math
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Annotated

from paceline.costs.memory import SLOTS, Precision
from paceline.costs.units import Count, Money, Ratio, Share
from paceline.errors import JobError
from paceline.plan.cli_support import Json, option, plain_console, write_text
from paceline.plan.estimate.choices import Goal, Recompute, Schedule
from paceline.plan.models.description import Description
from paceline.plan.models.loading import describe
from paceline.utils.user_input import canonical

TOKENS_PER_STEP = 4e6
"""The default batch has about this many tokens, rounded to a power of two of examples per device."""

EXAMPLES_PER_DEVICE = 32
"""The default batch per device for models without tokens."""


def plan(
    model: str = "",
    /,
    *,
    on: Annotated[str, option("A device from `paceline hardware`, a profile's path, or a mix: a100:8,l4:16.")] = "",
    devices: Annotated[int | None, option("Number of devices; default: 8.")] = None,
    batch: Annotated[int | None, option("Global batch in examples; default: 4M tokens, or 32 per device.")] = None,
    goal: Annotated[Goal, option("Minimize step time, cost, or time to a target loss.", name="--for")] = "time",
    per_host: Annotated[int, option("Devices per host.")] = 8,
    network: Annotated[str, option("The link between hosts, from `paceline hardware links`.")] = "rdma 400",
    cards: Annotated[int | None, option("Network cards per host; default: one per device.")] = None,
    groups: Annotated[str, option("Racks or sites, as HOSTS:OVERSUBSCRIPTION (16:2) or HOSTS:NETWORK.")] = "",
    sequence: Annotated[int | None, option("Tokens per example, for a config.json or five numbers.")] = None,
    optimizer: Annotated[str, option("A torch.optim class, such as AdamW or SGD+momentum.")] = "AdamW",
    precision: Annotated[Precision, option("Precision; mixed16 keeps 32-bit master weights.")] = "mixed16",
    practice: Annotated[str, option("Training library: modern, fsdp, megatron-2021 or deepspeed-2021.")] = "modern",
    tensor: Annotated[int | None, option("Tensor-parallel degree.")] = None,
    pipeline: Annotated[int | None, option("Number of pipeline stages.")] = None,
    data: Annotated[int | None, option("Data-parallel degree.")] = None,
    context: Annotated[int | None, option("Context-parallel degree.")] = None,
    expert: Annotated[int | None, option("Expert-parallel degree.")] = None,
    micro_batch: Annotated[int | None, option("Micro-batch size.")] = None,
    schedule: Annotated[Schedule | None, option("Pipeline schedule.")] = None,
    chunks: Annotated[int | None, option("Model chunks per device in an interleaved schedule.")] = None,
    shard: Annotated[int | None, option("ZeRO stage, 0 to 3.")] = None,
    recompute: Annotated[Recompute | None, option("Activation recomputation.")] = None,
    expert_load: Annotated[float, option("Peak expert load relative to the mean (capacity factor).", Ratio)] = 1.0,
    jitter: Annotated[float, option("Relative standard deviation of a device's step time.", Share)] = 0.0,
    noise_scale: Annotated[float | None, option("Gradient noise scale in examples, for `--for quality`.")] = None,
    tokens: Annotated[str | None, option("Total training tokens, such as 300B.")] = None,
    price: Annotated[float | None, option("Price per device-hour.", Money)] = None,
    server_price: Annotated[float | None, option("Hourly price of a server host; default: 2 devices.", Money)] = None,
    margin: Annotated[float, option("Fraction of memory reserved for fragmentation.", Share)] = 0.1,
    top: Annotated[int, option("Number of plans to show.")] = 5,
    picture: Annotated[str, option("Plot the plans to this .svg or .png file.")] = "",
    out: Annotated[str, option("Write the best plan as a job file for `paceline train`.")] = "",
    script: Annotated[str, option("The train function to name in that job file.")] = "train.py:train",
    ledger: Annotated[str, option("Show the accuracy of past predictions in this runs folder.")] = "",
    all_: Annotated[bool, option("Also rank strategies that `paceline train` cannot run.", name="--all")] = False,
    json_: Json = False,
) -> int:
    """Recommend a parallelism strategy for MODEL on a cluster, with its step time, memory and cost.

    MODEL is as for `paceline describe`. Strategy options that you omit are searched. With this host's profile (`--on
    hardware.toml`, from `paceline bench --script`), the command instead ranks `paceline train` jobs of up to
    `--devices` workers. With several device types, it compares ways to divide the work. Strategies that `paceline
    train` cannot run are shown only with `--all`, or if no other is left.
    """
    from paceline.costs import profile_file
    from paceline.costs.groups import parse
    from paceline.plan.estimate.cluster import cluster
    from paceline.plan.estimate.task import Task
    from paceline.plan.estimate.task import practice as find_practice
    from paceline.plan.goals import best
    from paceline.plan.pace import Quality
    from paceline.plan.report import compression_advice, tables
    from paceline.plan.report.runnable import is_supported, unsupported
    from paceline.plan.search import Plan

    if ledger:
        from paceline.plan.report.prediction_accuracy import ledger_table

        plain_console(150).print(ledger_table(ledger))
        return 0
    if not model or not on:
        raise JobError("plan needs a model and devices", "as in `paceline plan config.json --on h100 --devices 64`")
    if top < 1:
        raise JobError(f"top = {top}", "show 1 plan or more")
    optimizer = canonical(optimizer, SLOTS)
    if on.lower().endswith(".toml") and (profile := profile_file.find(on)).exchanges:
        from paceline.plan.local_host import show

        show(model, profile, 8 if devices is None else devices, optimizer, top, out, script, json_, plain_console(150))
        return 0
    counts = {on: 8 if devices is None else devices}
    if ":" in on and not on.lower().endswith(".toml"):
        from paceline.plan.mixed.device_pools import parse as parse_kinds

        if devices is not None:
            raise JobError(f"devices = {devices} for {on}", "omit --devices, because --on already has the counts")
        counts = parse_kinds(on)
    in_groups = parse(groups) if groups else None
    clusters = [cluster(name, count, network, per_host, cards, jitter, in_groups) for name, count in counts.items()]
    found = describe(model, sequence)
    place = clusters[0]
    if price is not None:
        place = replace(place, device=replace(place.device, price_per_hour=price))
    if server_price is not None:
        place = replace(place, server_price_per_hour=server_price)
    check_tables(found)
    trained = float(Count(tokens)) if tokens else None
    if trained == 0:
        raise JobError("tokens = 0", "give the tokens of the whole training, as 300B")
    examples = batch if batch is not None else default_batch(found, sum(counts.values()))
    task = Task(found, examples, place, find_practice(practice), optimizer, precision, margin, expert_load, not all_)
    given = {
        "tensor": tensor, "pipeline": pipeline, "data": data, "context": context, "expert": expert,
        "micro_batch": micro_batch, "schedule": schedule, "chunks": chunks, "shard": shard, "recompute": recompute,
    }  # fmt: skip
    pinned = {key: value for key, value in given.items() if value is not None}
    quality = None if noise_scale is None else Quality(noise_scale)
    plans: Sequence[Plan]
    if len(clusters) > 1:
        from paceline.plan.commands.plan_mixed import answer as answer_mixed

        prices = {"price": price, "server_price": server_price}
        refused = {key: value for key, value in {**given, **prices}.items() if value is not None}
        plans = answer_mixed(task, clusters, goal, quality, refused, trained, top, json_, plain_console(150))
    else:
        answer = None if all_ else best(goal, task, pinned, quality, is_supported)
        if answer is None or not answer.found.plans:
            answer = best(goal, replace(task, is_for_train=False), pinned, quality)
        if not answer.found.plans:
            raise tables.no_plan_error(answer.found)
        plans = answer.found.plans[:top]
        compressed = compression_advice.advise(plans[0], answer.task(plans[0]), pinned)
        if json_:
            print(tables.as_json(plans, answer, trained, compressed))
        else:
            tables.show(plans, answer, task, trained, plain_console(150), compressed)
        task = answer.task(plans[0])
    if picture:
        from paceline.plan.report.plots import draw

        draw(plans, task, clusters, Path(picture))
        print(f"picture: {picture}") if not json_ else None
    if out:
        from paceline.plan.report.job_file import to_toml

        tasks = [replace(task, cluster=each) for each in clusters] if len(clusters) > 1 else [task]
        write_text(Path(out), to_toml(plans[0], tasks, script))
        if not json_:
            print(f"job: {out}" + (" (`paceline train` refuses it)" if unsupported(plans[0], task) else ""))
    return 0


def default_batch(model: Description, devices: int) -> int:
    """Return the default global batch size.

    >>> default_batch(describe("24,2048,16,2048,51200"), 24)
    1536
    """
    if model.tokens == 1:
        return EXAMPLES_PER_DEVICE * devices
    return devices * 2 ** max(0, round(math.log2(TOKENS_PER_STEP / model.tokens / devices)))


def check_tables(model: Description) -> None:
    """Reject a model that is mostly sparse tables, because the planner ignores their memory and traffic."""
    rows = sum(rows * dim if rows else math.inf for rows, dim in model.tables.values())
    if rows > model.parameters:
        raise JobError(
            f"{model.name} is mostly rows of sparse tables ({', '.join(model.tables)}), which the planner ignores",
            "train it data parallel: `plan --on hardware.toml` compares such jobs by a measured step, though "
            "without the traffic of sparse rows",
        )
