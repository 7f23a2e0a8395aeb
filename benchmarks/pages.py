"""Fill the manual's tables from the stored results. `make docs` and `python -m benchmarks NAME --write` do this.

A benchmark's table stands between `<!-- NAME -->` and `<!-- /NAME -->`, on exactly one page. The README repeats a few
figures between the markers `summary`.
"""

from __future__ import annotations

import re
from pathlib import Path

from benchmarks import report

ROOT = Path(__file__).parent.parent
README, SPEED, REFERENCE = ROOT / "README.md", ROOT / "docs" / "speed.md", ROOT / "docs" / "reference" / "benchmarks.md"
BLOCK = re.compile(r"<!-- (\w+) -->\n.*?<!-- /\1 -->", re.DOTALL)

STEPS = (
    ("SFTTrainer with LoRA on SmolLM2-135M, 8 passes of one row", "recipes_sft", "SFTTrainer with LoRA"),
    ("the same, if one machine has half the speed", "recipes_sft", "SFTTrainer with LoRA, one machine at half speed"),
    ("the same with QLoRA and an 8-bit optimizer, on equal machines", "recipes_qlora", "SFTTrainer with QLoRA"),
    ("full fine-tuning of that model with Trainer", "recipes_full", "full fine-tuning with Trainer"),
    ("ResNet-50 on 32 images, with batch norm, at 1 Gbit/s", "recipes_resnet", "ResNet-50 at 1 Gbit/s"),
    ("LoRA on distilgpt2, one pass of 8 rows", "automatic_steps", "LoRA, equal machines, 100 Mbit/s"),
    ("a tiny MLP", "automatic_steps", "a tiny MLP, equal machines, 100 Mbit/s"),
)
"""The README's labels, each with its benchmark and its job."""

COMMANDS = (
    ("LoRA on distilgpt2", "--machines 2", "automatic_lora"),
    ("LoRA on distilgpt2", "--workers 2 --preset auto", "scaling_lora"),
    ("a small GPT from scratch", "--workers 2 --preset auto", "scaling_gpt"),
)


def rendered(results: Path = report.RESULTS) -> dict[Path, str]:
    """Return the text that each page should have."""

    def block(found: re.Match[str]) -> str:
        name = found[1]
        body = _summary(results) if name == "summary" else report.stored_section(name, results)
        return f"<!-- {name} -->\n{body}\n<!-- /{name} -->"

    return {page: BLOCK.sub(block, page.read_text("utf-8")) for page in (README, SPEED, REFERENCE)}


def refresh() -> None:
    for page, text in rendered().items():
        page.write_text(text, "utf-8")


def names_on(page: Path) -> list[str]:
    """Return the benchmarks whose tables the page has."""
    return BLOCK.findall(page.read_text("utf-8"))


def _summary(results: Path) -> str:
    lines = ["| job | setting | speed against one plain process | time of the whole command |", "|---|---|---|---|"]
    for label, name, job in STEPS:
        (row,) = (
            row for row in report.load(name, results)["rows"] if row["name"].startswith(f"{job}: one process / `")
        )
        lines.append(f"| {label} | `--machines 2` | {_speed(row)} per step | |")
    for label, flags, name in COMMANDS:
        rows = report.load(name, results)["rows"]
        (row,) = (row for row in rows if "one process / paceline" in row["name"])
        times = dict(row["medians"])
        for other in rows:
            times |= {side: s for side, s in other["medians"].items() if side.startswith(("DDP", "post-local"))}
        others = "; ".join(f"{side}: {seconds:.0f} s" for side, seconds in times.items() if side != "paceline")
        lines.append(f"| {label} | `{flags}` | {_speed(row)} | {times['paceline']:.0f} s; {others} |")
    return "\n".join(lines)


def _speed(row: report.Row) -> str:
    low, high = row.get("spread") or (0, 0)
    return f"**{row['ratio']:.2f}×** ({f'{low:.2f} to {high:.2f}' if low != high else 'one run'})"
