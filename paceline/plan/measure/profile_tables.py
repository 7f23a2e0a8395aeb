"""Print a hardware profile as a table."""

from rich.console import Console

from paceline.costs.hardware import Profile, Spread, Work
from paceline.monitor.report.summary_tables import in_bytes, show_table, table
from paceline.store.events.cpu_steal import STEAL_THRESHOLD, describe_steal

SMALL = ("", "m", "µ", "n")
BUSY = 0.25
"""A load per core above this makes the measurements too low."""
LARGE = ("", "k", "M", "G", "T", "P", "E")


def in_units(value: float, unit: str) -> str:
    """A figure with a decimal prefix.

    >>> in_units(1.234e10, "bit/s"), in_units(0.0000215, "s"), in_units(0.0, "s"), in_units(999.7, "B/s")
    ('12.3 Gbit/s', '21.5 µs', '0 s', '1 kB/s')
    """
    step, prefixes = (1000.0, SMALL) if 0 < value < 0.9995 else (0.001, LARGE)
    i = 0
    while (value < 0.9995 if step > 1 else value >= 999.5) and i < len(prefixes) - 1:
        value, i = value * step, i + 1
    return f"{float(f'{value:.3g}'):g} {prefixes[i]}{unit}"


def show(profile: Profile, console: Console) -> None:
    """Print the host's facts, then a row for each figure, with its 10th and 90th percentile."""
    host = profile.host
    facts = [host.cpu, f"{host.cores} cores", f"{in_bytes(host.memory_bytes)} of memory", host.system]
    facts += [f"Python {host.python}", f"PyTorch {host.torch}"]
    console.print(f"{profile.name}: {', '.join(facts)}", soft_wrap=True)
    rows = table("", "what", "figure", "median", "10%", "90%")
    rows.title = None
    rows.columns[1].justify = "left"

    def add(what: str, figure: str, key: str, value: float, unit: str, spread: Spread) -> None:
        ends = [in_units(end, unit) for end in spread.get(key, ())] or ["-", "-"]
        rows.add_row(what, figure, in_units(value, unit), *ends)

    def add_work(what: str, part: str, work: Work) -> None:
        add(what, f"{part}, per step", "", work.step_s, "s", {})
        add(what, f"{part}, per MB", "", 1e6 * work.byte_s, "s", {})

    def add_part(what: str, figure: str, value: float) -> None:
        rows.add_row(what, figure, f"{value:.3g} ×", "-", "-")

    for device in profile.devices:
        add(device.name, "copy, one thread", "copy_bytes_per_s", device.copy_bytes_per_s, "B/s", device.spread)
        for dtype, flops in device.matmul_flops.items():
            add(device.name, f"{dtype} matmuls", f"matmul_flops.{dtype}", flops, "flop/s", device.spread)
    for link in profile.links:
        add(link.name, "latency, one way", "latency_s", link.latency_s, "s", link.spread)
        for payload, rate in link.curve:
            add(link.name, f"{in_bytes(payload)} payloads", f"curve.{payload}", rate, "bit/s", link.spread)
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
            add(model.name, part, f"{part}_s", getattr(model, f"{part}_s"), "s", model.spread)
        if model.together is not None:
            add_part(model.name, "speed, all cores busy", model.together)
        if model.in_run is not None:
            add_part(model.name, "compute slowdown in a run", model.in_run.computing)
            add_part(model.name, "exchange slowdown in a run", model.in_run.exchange)
            for role in ("worker", "server"):
                aside_s = getattr(model.in_run, f"{role}_s")
                add(model.name, f"{role}'s background CPU time per step", "", aside_s, "s", {})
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
        threads = f"{model.threads} thread{'s' * (model.threads > 1)}"
        text = f"{model.name}: {size}, a step takes {in_units(model.step_s, 's')} with {threads}"
        console.print(text, soft_wrap=True)
