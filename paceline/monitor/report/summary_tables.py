"""Print a run's summary as terminal tables."""

from collections.abc import Sequence
from pathlib import Path

from rich.cells import cell_len
from rich.console import Console
from rich.table import Table
from rich.text import Text

from paceline.policies.core import NO_WEIGHT
from paceline.store.events.cpu_steal import STEAL_THRESHOLD, describe_steal
from paceline.store.events.event_types import ACTIVITIES
from paceline.store.events.pipeline_timeline import Timeline, most_idle
from paceline.store.events.prediction_error import Calibration
from paceline.store.events.summary import Summary
from paceline.store.events.totals import describe_machines, is_pooled_run

PREDICTED = {
    "step_s": "step",
    "compute_s": "computing",
    "exchange_s": "communication, not overlapped",
    "others_s": "waiting for other workers",
    "update_s": "server update",
    "bytes_in": "received over sockets",
    "bytes_out": "sent over sockets",
    "worker_peak_bytes": "peak memory of a worker",
    "server_peak_bytes": "peak memory of a server",
}
UNITS = ("B", "kB", "MB", "GB", "TB")


def in_bytes(count: float) -> str:
    """
    >>> in_bytes(4_200_000), in_bytes(12)
    ('4.2 MB', '12 B')
    """
    for unit in UNITS[:-1]:
        if count < 1000:
            return f"{count:.0f} {unit}" if unit == "B" or count >= 100 else f"{count:.1f} {unit}"
        count /= 1000
    return f"{count:.1f} {UNITS[-1]}"


def in_seconds(time_s: float) -> str:
    """
    >>> in_seconds(0.0123), in_seconds(5.678), in_seconds(18.06), in_seconds(4321.4)
    ('0.012 s', '5.68 s', '18.1 s', '4321 s')
    """
    return f"{time_s:.{3 if time_s < 1 else 2 if time_s < 10 else 1 if time_s < 100 else 0}f} s"


def number(count: float) -> str:
    """
    >>> number(14370.0), number(1234567.8), number(7.25)
    ('14370', '1234568', '7.25')
    """
    return f"{count:.0f}" if count >= 100 or count == round(count) else f"{count:.3g}"


def in_rate(per_s: float) -> str:
    """
    >>> in_rate(1234.5), in_rate(2.46), in_rate(0.0312), in_rate(0)
    ('1234', '2.5', '0.031', '0')
    """
    return f"{per_s:.0f}" if per_s >= 10 else f"{per_s:.2g}"


def times(count: int) -> str:
    return "once" if count == 1 else f"{count} times"


def print_text(console: Console, text: str, style: str = "") -> None:
    """Print text literally. Given a plain string, rich would interpret `[tags]` and `:emoji:` codes."""
    console.print(Text(text, style), soft_wrap=True)


def table(title: str, *columns: str) -> Table:
    """Return an empty table. All columns but the first are right-aligned."""
    made = Table(title=Text(title, "bold"), title_justify="left", box=None, pad_edge=False)
    for i, column in enumerate(columns):
        made.add_column(Text(column), justify="right" if i else "left")
    return made


def show_table(shown: Table, console: Console) -> None:
    """Print a table's cells literally. If it is too wide, reduce the padding, wrap the headers, and finally move the
    remaining columns to a second table."""
    cells = [max((cell_len(str(cell)) for cell in column.cells), default=0) for column in shown.columns]
    heads = [str(column.header) for column in shown.columns]
    least = [max(width, *map(cell_len, head.split()), 1) for width, head in zip(cells, heads, strict=True)]
    count = len(least)
    while count > 2 and sum(least[:count]) + count - 1 > console.width:
        count -= 1
    widths = [max(pair) for pair in zip(map(cell_len, heads[:count]), least, strict=False)]
    gap = 2 if count == len(least) and sum(widths) + 2 * (count - 1) <= console.width else 1
    while sum(widths) + gap * (count - 1) > console.width:
        slack, widest = max((width - low, i) for i, (width, low) in enumerate(zip(widths, least, strict=False)))
        if not slack:
            break
        widths[widest] -= 1
    first = _select_columns(shown, range(count))
    first.title = shown.title
    for width, column in zip(widths, first.columns, strict=True):
        column.width = width
        column.overflow = "fold"
    first.padding = (0, gap, 0, 0)
    console.print(first)
    if count < len(least):
        show_table(_select_columns(shown, [0, *range(count, len(least))]), console)


def _select_columns(whole: Table, which: Sequence[int]) -> Table:
    part = table("", *(str(whole.columns[i].header) for i in which))
    rows = zip(*(whole.columns[i].cells for i in which), strict=True)
    for row, cells in zip(whole.rows, rows, strict=True):
        part.add_row(*(Text(cell) if isinstance(cell, str) else cell for cell in cells), style=row.style)
    return part


def show(summary: Summary, console: Console) -> None:
    """Print the summary. Machines that form the only worker use no policy, and compute nothing on the server."""
    is_pooled = is_pooled_run(summary.machines, len(summary.workers))
    discards = ("discarded",) if any(row.discarded for row in summary.workers) else ()
    workers = table(
        "Worker time breakdown", "worker", "steps", "examples", "ex/s", *ACTIVITIES, *discards, "loss", "in", "out"
    )
    for row in summary.workers:
        cells = [str(row.worker), str(row.steps), number(row.examples), number(row.examples_per_s)]
        cells += [f"{100 * share:.0f}%" if row.steps else "-" for share in row.shares.values()]
        cells += [*(str(row.discarded) for _ in discards), _loss(row.loss, row.not_finite)]
        workers.add_row(*cells, *_traffic(row.bytes_in, row.bytes_out, row.status))
    if is_pooled:  # The worker's number and its traffic with the server say nothing.
        workers = _select_columns(workers, range(1, len(workers.columns) - 2))
        workers.title = Text("Time breakdown", "bold")
    show_table(workers, console)
    servers = table("Servers", "server", "updates", "updating", "idle", "in", "out")
    for server in summary.servers:
        cells = [str(server.updates), in_seconds(server.apply_s), in_seconds(server.idle_s)]
        cells += _traffic(server.bytes_in, server.bytes_out, server.status)
        servers.add_row(str(server.server), *(cells if server.status != "did not finish" else ["-"] * len(cells)))
    if not is_pooled or any(server.updates for server in summary.servers):
        show_table(servers, console)
    for timeline in most_idle(summary.pipelines):
        show_table(_pipeline(timeline, max(20, min(100, console.width - 15)), is_pooled), console)
    if summary.machine_bytes:
        print_text(console, f"traffic between the machines: {in_bytes(summary.machine_bytes)}")
    if summary.network:
        print_text(console, f"emulated network: {summary.network}")
    who = "the script" if is_pooled else "worker {}"
    for name, status in [
        *((who.format(row.worker), row.status) for row in summary.workers),
        *((f"server {server.server}", server.status) for server in summary.servers if not is_pooled),
    ]:
        if status != "finished":
            print_text(console, f"{name} {status}", style="yellow")
    for row in summary.workers:
        if row.not_finite:
            text = f"{who.format(row.worker)} logged a NaN or infinite loss {times(row.not_finite)}"
            print_text(console, text, style="yellow")
    if len(summary.staleness) > 1 or summary.max_staleness:
        staleness = table("Staleness (updates between read and use)", "updates", "gradients", "")
        most = max(summary.staleness.values())
        for tau, count in summary.staleness.items():
            staleness.add_row(str(tau), str(count), "█" * max(1, round(30 * count / most)))
        staleness.columns[2].justify = "left"
        show_table(staleness, console)
    if summary.calibration is not None:
        show_table(predicted(summary.calibration), console)
    if summary.stolen > STEAL_THRESHOLD and not is_pooled:
        print_text(console, describe_steal(summary.stolen), style="yellow")
    explained = {NO_WEIGHT: "without examples (filler or skipped batches)"}
    discarded = ", ".join(f"{count} {explained.get(reason, reason)}" for reason, count in summary.discarded.items())
    skipped = sum(epoch.skipped for epoch in summary.epochs)
    epochs = sum(1 for epoch in summary.epochs if epoch.examples)
    whole = sum(1 for epoch in summary.epochs if epoch.used == epoch.examples > 0)
    used = f"; complete epochs: {whole} of {epochs}" if epochs and not summary.has_ended_early else ""
    method = describe_machines(summary.machines, summary.fewest_machines) if is_pooled else summary.policy
    unused = f"; discarded gradients: {discarded or 'none'}" if discarded or not is_pooled else ""
    totals = (
        f"{method}: {summary.updates} updates, {number(summary.examples)} examples in "
        f"{in_seconds(summary.seconds)} ({number(summary.examples_per_s)}/s){unused}{used}"
        + (f", {skipped} examples skipped" if skipped else "")
    )
    console.print(Text(totals))
    if summary.has_ended_early:
        print_text(console, "Ctrl-C has ended this run early, so its model is partly trained.", style="yellow")


def show_weights(folder: Path, console: Console) -> None:
    """Name the file with the run's final weights, if it has one."""
    if (weights := folder / "model.safetensors").exists():
        print_text(console, f"weights: {weights}")


def _pipeline(timeline: Timeline, width: int, is_pooled: bool) -> Table:
    has_weights = any(span.kind == "weights" for span in timeline.spans)
    legend = "F forward, B backward" + ", W weight gradients" * has_weights
    title, member = (f"Pipeline, {timeline.figures}", "machine") if is_pooled else (timeline.title, "rank")
    made = table(title, member, "idle", f"{in_milliseconds(timeline.seconds)} ({legend}, . idle)")
    for rank, idle in enumerate(timeline.idle):
        made.add_row(str(rank), f"{idle:.0%}", timeline.strip(rank, width))
    return made


def predicted(calibration: Calibration) -> Table:
    """Return the table of the predicted and measured step."""
    made = table("A worker's step: predicted and measured", "", "predicted", "measured", "error")
    for key, what in PREDICTED.items():
        show_it = in_bytes if key.endswith("_bytes") or key.startswith("bytes_") else in_milliseconds
        before = getattr(calibration.predicted, key)
        after = getattr(calibration.measured, key)
        error = calibration.errors.get(key)
        note = " (as measured)" if key == "compute_s" and calibration.computing == "run" else ""
        if before or after:
            shown = "-" if error is None else f"{100 * error:+.1f}%"
            made.add_row(what + note, show_it(before), show_it(after), shown)
    return made


def in_milliseconds(time_s: float) -> str:
    """
    >>> in_milliseconds(0.01234)
    '12.34 ms'
    """
    return f"{1000 * time_s:.2f} ms"


def _loss(loss: float | None, not_finite: int) -> str:
    return f"{loss:.3g}" if loss is not None else "not finite" if not_finite else "-"


def _traffic(bytes_in: int, bytes_out: int, status: str) -> tuple[str, str]:
    """Format both byte counts, or dashes for a process that died before reporting them."""
    if not bytes_in + bytes_out and status != "finished":
        return "-", "-"
    return in_bytes(bytes_in), in_bytes(bytes_out)
