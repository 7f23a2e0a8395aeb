"""The `describe` and `hardware` commands, which print model statistics and hardware profiles."""

import json
from typing import Annotated, Any

from cyclopts import Parameter
from rich.table import Table

from paceline.costs import memory
from paceline.costs import profile_file as profiles
from paceline.costs.hardware import Device
from paceline.costs.units import Bytes, BytesPerSecond, Count, Flops, FlopsPerSecond, Seconds, Watts
from paceline.errors import JobError
from paceline.plan.cli_support import Json, option, plain_console, plain_table
from paceline.plan.estimate.cluster import cluster
from paceline.plan.estimate.task import MAX_BATCH, matmul_dtype
from paceline.plan.models.description import Description
from paceline.plan.models.loading import describe as read
from paceline.utils.user_input import canonical


def describe(
    model: str,
    /,
    *,
    sequence: Annotated[int | None, option("Tokens per example, for a config.json or five numbers.")] = None,
    batch: Annotated[int, option("Micro-batch size.")] = 1,
    optimizer: Annotated[str, option("A torch.optim class, such as AdamW or SGD+momentum.")] = "AdamW",
    precision: Annotated[memory.Precision, option("Precision; mixed16 keeps 32-bit master weights.")] = "mixed16",
    on: Annotated[str, option("A device from `paceline hardware`, or the path of a profile.")] = "",
    json_: Json = False,
) -> int:
    """Show a model's parameters, FLOPs and memory by layer, without running it.

    MODEL is a Hugging Face config.json, a function that builds the model (script.py:build, as for `paceline bench`), or
    layers,hidden,heads,sequence,vocabulary.
    """
    if not 1 <= batch <= MAX_BATCH:
        raise JobError(f"batch = {batch}", f"give 1 to {MAX_BATCH:,} examples")
    optimizer = canonical(optimizer, memory.SLOTS)
    device = cluster(on, 1).device if on else None
    found = read(model, sequence).in_width(memory.WIDTHS[precision][0])
    totals = _totals(found, batch, optimizer, precision)
    if device is not None:
        totals |= _device_totals(device, totals, precision)
    if json_:
        layers = [
            {"name": x.name, "kind": x.kind, "repeated": x.repeated, "parameters": x.parameters, "flops": x.flops,
             "kept_bytes": x.kept_bytes}
            for x in found.layers
        ]  # fmt: skip
        table = {"name": found.name, "tokens": found.tokens, "layers": layers, "tables": found.tables}
        print(json.dumps({**table, **{key: float(value) for key, value in totals.items()}}, indent=2))
        return 0
    _show(found, totals, batch, f"{optimizer}, {precision}", device)
    return 0


def hardware(
    name: Annotated[str, Parameter(help="A profile to print as TOML.")] = "",
    /,
    *,
    json_: Json = False,
) -> int:
    """List the built-in hardware profiles, or show one. Use `paceline bench` to profile this host."""
    names = [canonical(name, profiles.shipped())] if name else list(profiles.shipped())
    found = {each: profiles.find(each) for each in names}
    if json_:
        print(json.dumps({each: profiles.to_table(profile) for each, profile in found.items()}, indent=2, default=str))
        return 0
    if name:
        path = profiles.place(name)
        print(path.read_text("utf-8") if path.parent == profiles.SHIPPED else profiles.to_toml(found[names[0]]), end="")
        return 0
    console = plain_console()
    table = plain_table("device", "memory", "bandwidth", "bfloat16 peak", "achieved", "power", left=["device"])
    for each, profile in found.items():
        for device in profile.devices:
            peak = device.peak_flops.get("bfloat16")
            reached = device.matmul_flops.get("bfloat16")
            numbers = (
                Bytes(device.memory_bytes),
                BytesPerSecond(device.memory_bytes_per_s or 0),
                FlopsPerSecond(peak) if peak else "-",
                FlopsPerSecond(reached) if reached else "-",
                Watts(device.power_w) if device.power_w else "-",
            )
            table.add_row(each, *map(str, numbers))
    console.print(table)
    ends: dict[str, list[str]] = {}
    for each, profile in sorted(found.items(), key=lambda item: not item[1].devices):
        for link in profile.links:
            ends.setdefault(link.name, []).append(each if profile.devices else "hosts")
    links = Table("link", "connects", box=None, pad_edge=False)
    for link_name, connected in ends.items():
        links.add_row(link_name, ", ".join(connected))
    console.print()
    console.print(links)
    return 0


def _device_totals(device: Device, totals: dict[str, Any], precision: str) -> dict[str, Any]:
    """Return the minimum step time on one device, and the needed and available memory."""
    rate = FlopsPerSecond(device.reached_flops(matmul_dtype(device, precision)))
    needed = memory.with_margin(Bytes(totals["state_bytes"] + totals["activation_bytes"]))
    return {
        "products_s": Seconds(totals["step_flops"] / rate),
        "products_flops_per_s": rate,
        "needed_bytes": needed,
        "memory_bytes": Bytes(device.memory_bytes),
    }


def _totals(found: Description, batch: int, optimizer: str, precision: memory.Precision) -> dict[str, Any]:
    states = memory.states(Count(found.parameters - found.frozen), optimizer, precision)
    frozen = found.frozen * memory.WIDTHS[precision][0]
    return {
        "parameters": found.parameters,
        "active_parameters": found.active_parameters,
        "frozen_parameters": Count(found.frozen),
        "forward_flops": Flops(found.forward_flops * batch),
        "step_flops": Flops(found.step_flops * batch),
        "activation_bytes": Bytes(found.kept * batch),
        "state_bytes": Bytes(states.total + frozen),
    }


def _show(found: Description, totals: dict[str, Any], batch: int, states: str, device: Device | None) -> None:
    console = plain_console()
    table = plain_table("layer", "kind", "times", "parameters", "forward", "kept", left=["layer", "kind"])
    for layer in found.layers:
        numbers = (str(Count(layer.parameters)), str(Flops(layer.flops)), str(Bytes(layer.kept_bytes)))
        table.add_row(layer.name, layer.kind, str(layer.repeated), *numbers)
    example = f"example of {found.tokens} tokens" if found.tokens > 1 else "example"
    console.print(f"{found.name}, for each {example}", style="bold")
    console.print(table)
    for name, (rows, dim) in found.tables.items():
        console.print(f"table {name}: {rows or 'any'} rows of {dim}, on the servers")
    active = f" ({totals['active_parameters']} active per token)" if found.parameters != found.active_parameters else ""
    frozen = f" ({found.frozen:,} frozen)" if found.frozen else ""
    console.print(f"parameters: {int(totals['parameters']):,}{active}{frozen}")
    console.print(f"states with {states}: {totals['state_bytes']}")
    mask = " (attention without masks or windows)" if found.tokens > 1 else ""
    step = f"{totals['step_flops']} forward and backward{mask}, {totals['activation_bytes']} of activations"
    console.print(f"a step of {batch}: {step}")
    if device is not None:
        needed = totals["needed_bytes"]
        there = totals["memory_bytes"]
        fits = "fits" if needed <= there else "does not fit"
        console.print(
            f"on one {device.name}: matmuls take {totals['products_s']} at {totals['products_flops_per_s']}; "
            f"states and activations with a margin of 10%, {needed} of {there}: {fits}",
            soft_wrap=True,
        )
