"""Store the rows of a benchmark in `benchmarks/results/`, and format them as Markdown.

`python -m benchmarks NAME --write` measures and stores. `python -m benchmarks.report NAME rows.jsonl [--long]` stores
output that was saved earlier; run it on the machine that measured, because it records that machine's hardware, and then
run `make docs`.
"""

import argparse
import datetime
import json
import os
import platform
import textwrap
from pathlib import Path
from typing import Any

import torch

from paceline.config.cpu_count import cores

RESULTS = Path(__file__).parent / "results"

Row = dict[str, Any]


def read(path: Path) -> list[Row]:
    """Return the rows of a JSON lines file. A later row replaces an earlier one of the same name."""
    rows: dict[str, Row] = {}
    for number, line in enumerate(path.read_text("utf-8").splitlines(), 1):
        if line.strip():
            try:
                one = json.loads(line)
                rows[one["name"]] = one
            except ValueError, KeyError, TypeError:
                raise SystemExit(f"{path.name}, line {number}: not a row of a benchmark") from None
    return list(rows.values())


def store(name: str, rows: list[Row], long: bool = False, took_s: float = 0.0, results: Path = RESULTS) -> None:
    """Replace the stored result of benchmark `name`."""
    if not rows:
        raise SystemExit(f"{name} has no rows, so its stored result is unchanged")
    result = {"date": datetime.date.today().isoformat(), "machine": machine(), "long": long}
    result |= {"took_s": round(took_s)} if took_s else {}
    result["rows"] = [row | {"name": row["name"].removeprefix(f"{name}: ")} for row in rows]
    (results / f"{name}.json").write_text(json.dumps(result, indent=1, ensure_ascii=False) + "\n", "utf-8")


def load(name: str, results: Path = RESULTS) -> dict[str, Any]:
    """Return a stored result, which is empty if the benchmark has never run."""
    path = results / f"{name}.json"
    return json.loads(path.read_text("utf-8")) if path.exists() else {}


def stored_section(name: str, results: Path = RESULTS) -> str:
    if not (result := load(name, results)):
        return f"`python -m benchmarks {name}` has not been run."
    return section(name, result["rows"], result["long"], f"{result['date']}: {result['machine']}")


def machine() -> str:
    """Describe this host's hardware and software."""
    cpu = platform.processor() or platform.machine()
    try:
        lines = Path("/proc/cpuinfo").read_text().splitlines()
        cpu = next(line.split(":", 1)[1].strip() for line in lines if line.startswith("model name"))
    except OSError, StopIteration:
        pass
    memory_gib = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    gpus = "".join(f", {torch.cuda.get_device_name(index)}" for index in range(torch.cuda.device_count()))
    return (
        f"{cores()} cores of {cpu}{gpus}, {memory_gib:.0f} GiB, {platform.system()}, "
        f"Python {platform.python_version()}, torch {torch.__version__}"
    )


def section(name: str, rows: list[Row], long: bool, measured_on: str) -> str:
    """Return the Markdown for one benchmark: its table, each distinct method once, its command and its hardware."""
    methods = list(dict.fromkeys(filter(None, map(_method, rows))))
    lines = ["| Measurement | Result | Target | Runs (range) | Medians |", "|---|--:|---|---|---|"]
    for row in rows:
        note = f" [{methods.index(_method(row)) + 1}]" if len(methods) > 1 and _method(row) else ""
        unit = f" {row['unit']}" if row.get("unit") else ""
        medians = "; ".join(f"{case}: {value:g}{unit}" for case, value in (row.get("medians") or {}).items())
        cells = [row["name"].removeprefix(f"{name}: ") + note, f"{row['ratio']:g}", _target(row), _runs(row), medians]
        lines.append("| " + " | ".join(cell.replace("|", "\\|").replace("\n", " ") for cell in cells) + " |")
    notes = [f"Method{f' [{i}]' if len(methods) > 1 else ''}: {method}." for i, method in enumerate(methods, 1)]
    notes.append(f"`python -m benchmarks {name}{' --long' if long else ''}` on {measured_on}.")
    wrapper = textwrap.TextWrapper(120, initial_indent="- ", subsequent_indent="  ", break_on_hyphens=False)
    return "\n".join([*lines, "", *map(wrapper.fill, notes)])


def _method(row: Row) -> str:
    return str(row.get("how", "")).strip().rstrip(".")


def _target(row: Row) -> str:
    if (target := row.get("target")) is None or (not target and "higher_is_better" not in row):  # Older rows had 0.
        return ""
    at_least = row.get("higher_is_better", row["passed"] == (row["ratio"] >= target))
    return f"{'≥' if at_least else '≤'} {target:g}, {'met' if row['passed'] else '**missed**'}"


def _runs(row: Row) -> str:
    low, high = row.get("spread") or (0, 0)
    return f"{row.get('repetitions', '')}{f' ({low:g} to {high:g})' if low != high else ''}".strip()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("name", help="the benchmark")
    parser.add_argument("rows", type=Path, help="the JSON lines that it printed")
    parser.add_argument("--long", action="store_true", help="it ran with --long")
    arguments = parser.parse_args()
    store(arguments.name, read(arguments.rows), arguments.long)
