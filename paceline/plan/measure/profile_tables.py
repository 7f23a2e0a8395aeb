"""Print a hardware profile as a table."""

from rich.console import Console

from paceline.costs.hardware import Profile, Spread, Work
from paceline.costs.units import BitsPerSecond, BytesPerSecond, FlopsPerSecond, Quantity, Seconds
from paceline.monitor.report.summary_tables import in_bytes, show_table, table
from paceline.store.events.cpu_steal import STEAL_THRESHOLD, describe_steal
from paceline.utils.phrases import plural

BUSY = 0.25
"""A load per core above this makes the measurements too low."""


def show(profile: Profile, console: Console) -> None:
    """Print the host's facts, then a row for each figure, with its 10th and 90th percentile."""
    host = profile.host
    facts = [host.cpu, f"{host.cores} cores", f"{in_bytes(host.memory_bytes)} of memory", host.system]
    facts += [f"Python {host.python}", f"PyTorch {host.torch}"]
    console.print(f"{profile.name}: {', '.join(facts)}", soft_wrap=True)
    rows = table("", "what", "figure", "median", "10%", "90%")
    rows.title = None
    rows.columns[1].justify = "left"

    def add(what: str, figure: str, key: str, value: float, unit: type[Quantity], spread: Spread) -> None:
        ends = [str(unit(end)) for end in spread.get(key, ())] or ["-", "-"]
        rows.add_row(what, figure, str(unit(value)), *ends)

    def add_work(what: str, part: str, work: Work) -> None:
        add(what, f"{part}, per step", "", work.step_s, Seconds, {})
        add(what, f"{part}, per MB", "", 1e6 * work.byte_s, Seconds, {})

    def add_part(what: str, figure: str, value: float) -> None:
        rows.add_row(what, figure, f"{value:.3g} ×", "-", "-")

    for device in profile.devices:
        add(device.name, "copy, one thread", "copy_bytes_per_s", device.copy_bytes_per_s, BytesPerSecond, device.spread)
        for dtype, flops in device.matmul_flops.items():
            add(device.name, f"{dtype} matmuls", f"matmul_flops.{dtype}", flops, FlopsPerSecond, device.spread)
    for link in profile.links:
        add(link.name, "latency, one way", "latency_s", link.latency_s, Seconds, link.spread)
        for payload, rate in link.curve:
            add(link.name, f"{in_bytes(payload)} payloads", f"curve.{payload}", rate, BitsPerSecond, link.spread)
    for exchange in profile.exchanges:
        for part in ("push", "stage", "send", "take"):
            add_work(f"exchange, {exchange.name}", part, getattr(exchange, part))
    if profile.serving is not None:
        add_work("server", "sum", profile.serving.sum)
        for optimizer, work in profile.serving.update.items():
            add_work("server", f"update, {optimizer}", work)
        add_part("server", "speed, all cores busy", profile.serving.together)
    for model in profile.models:
        for part in ("forward", "backward", "optimizer"):
            add(model.name, part, f"{part}_s", getattr(model, f"{part}_s"), Seconds, model.spread)
        if model.together is not None:
            add_part(model.name, "speed, all cores busy", model.together)
        if model.in_run is not None:
            add_part(model.name, "compute slowdown in a run", model.in_run.computing)
            add_part(model.name, "exchange slowdown in a run", model.in_run.exchange)
            for role in ("worker", "server"):
                aside_s = getattr(model.in_run, f"{role}_s")
                add(model.name, f"{role}'s background CPU time per step", "", aside_s, Seconds, {})
        if model.crowded is not None:
            add_part(model.name, "extra slowdown with three processes per core", model.crowded)
    show_table(rows, console)
    if host.load > BUSY * max(1, host.cores):
        text = f"this host was busy before (load {host.load:g} on {host.cores} cores): measure again when it is not"
        console.print(text, style="yellow", soft_wrap=True)
    if host.stolen > STEAL_THRESHOLD:
        text = f"meanwhile {describe_steal(host.stolen)}: measure again when it is quieter"
        console.print(text, style="yellow", soft_wrap=True)
    for model in profile.models:
        size = f"{model.parameters} parameters ({in_bytes(model.parameters_bytes)})"
        threads = plural(model.threads, "thread")
        text = f"{model.name}: {size}, a step takes {Seconds(model.step_s)} with {threads}"
        console.print(text, soft_wrap=True)
