"""Run the code blocks of a page from top to bottom. CONTRIBUTING.md describes their marks."""

import contextlib
import re
import shlex
import socket
from pathlib import Path
from typing import NamedTuple

from paceline import cli
from tests.support.terminals import Terminal

ROOT = Path(__file__).resolve().parents[2]
GUIDES = sorted(ROOT.glob("docs/guides/*.md"))
README, TUTORIAL = ROOT / "README.md", ROOT / "docs/tutorial.md"

BLOCK = re.compile(r'^(?:<!-- ([\w ]+?)(?:: ([^\n]*))? -->\n)?```(\w*)(?: title="([^\n]+)")?\n(.*?)^```', re.M | re.S)


class Block(NamedTuple):
    mark: str
    argument: str
    language: str
    file: str
    text: str

    @property
    def is_run(self) -> bool:
        return self.mark not in ("not run", "run by") and bool(self.file or self.language == "sh")


def blocks(page: Path) -> list[Block]:
    return [Block(*found) for found in BLOCK.findall(page.read_text("utf-8"))]


def runnable_guides(*, with_extras: bool) -> list[Path]:
    pages = [page for page in GUIDES if any(block.is_run for block in blocks(page))]
    return [page for page in pages if ("<!-- needs: transformers -->" in page.read_text("utf-8")) == with_extras]


def follow(page: Path, folder: Path) -> None:
    """Write the page's files into `folder`, and assert that each of its commands succeeds there."""
    try:
        _run_blocks(page, folder)
    finally:
        for invitation in folder.glob("runs/*/invitation"):  # A failure may have left a detached run.
            cli.run(["stop", str(invitation.parent)])


def _run_blocks(page: Path, folder: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = f"127.0.0.1:{probe.getsockname()[1]}"
    for block in filter(lambda block: block.is_run, blocks(page)):
        text = block.text.replace("0.0.0.0:7000", address)
        lines = [line for line in text.replace("\\\n", "").splitlines() if line and not line.startswith("#")]
        if block.file:
            (folder / block.file).write_text(text, "utf-8")
        elif block.mark == "together":
            _run_together(lines, folder, block.argument.split())
        else:
            for line in lines:
                _run_together([line], folder, [])


def _run_together(lines: list[str], folder: Path, awaited: list[str]) -> None:
    with contextlib.ExitStack() as stack:
        terminals = []
        for line in lines:
            if len(terminals) == 1:
                terminals[0].wait_for(lambda: all((folder / path).exists() for path in awaited))
            typed = re.sub(r"\bINVITATION\b", awaited[0], line) if awaited else line
            terminals.append(stack.enter_context(Terminal(folder, shlex.join(["bash", "-ec", typed]))))
        for terminal in reversed(terminals):  # A server would keep waiting for a joiner that has failed.
            terminal.expect_exit()
