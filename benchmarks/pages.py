"""Fill the tables and draw the chart from the stored results. `make docs` and `python -m benchmarks --write` do this.

A table stands between `<!-- NAME -->` and `<!-- /NAME -->`. On the page of all results, NAME is a benchmark. On the
manual's page about speed, it is one of `summaries.TABLES`.
"""

import re
from collections.abc import Callable
from pathlib import Path

from benchmarks import chart, report, summaries

ROOT = Path(__file__).parent.parent
SPEED, REFERENCE, CHART = ROOT / "docs/speed.md", ROOT / "benchmarks/README.md", ROOT / "docs/images/speed.svg"
BLOCK = re.compile(r"<!-- (\w+) -->\n.*?<!-- /\1 -->", re.DOTALL)


def rendered(results: Path = report.RESULTS) -> dict[Path, str]:
    """Return the text that each file should have."""
    return {
        REFERENCE: _filled(REFERENCE, lambda name: report.stored_section(name, results)),
        SPEED: _filled(SPEED, lambda name: summaries.table(name, results)),
        CHART: chart.updated(CHART, results),
    }


def refresh() -> None:
    for page, text in rendered().items():
        page.write_text(text, "utf-8")


def names_on(page: Path) -> list[str]:
    """Return the names of the page's tables."""
    return BLOCK.findall(page.read_text("utf-8"))


def _filled(page: Path, table: Callable[[str], str]) -> str:
    text = page.read_text("utf-8")
    return BLOCK.sub(lambda found: f"<!-- {found[1]} -->\n\n{table(found[1])}\n\n<!-- /{found[1]} -->", text)
