"""Output as a terminal would show it: each line once when it is finished, progress bars while they run."""

import io
import re
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from rich.console import Console

from paceline.monitor.live.progress import Progress
from paceline.monitor.live.terminal_output import MAX_LINE_BYTES, MAX_LINES, Screen

CHUNKS = ["a", "bc ", "é", "\n", "\n", "\r", "\x1b[A", "\x1b[2A", "\x1b[2K", "\x1b[31m"]


def bar(text: str, place: int = 0) -> str:
    """How tqdm draws a bar, `place` lines below the first one."""
    return "\n" * place + f"\r{text}" + "\x1b[A" * place


def shown(*parts: str) -> tuple[list[str], list[str]]:
    """The finished lines and the unfinished ones after some output."""
    screen = Screen()
    return [line for part in parts for line in screen.feed(part.encode())], screen.unfinished


@given(st.lists(st.sampled_from(CHUNKS), max_size=40), st.lists(st.integers(1, 5), min_size=1))
def test_it_does_not_matter_how_output_is_cut(chunks: list[str], sizes: list[int]) -> None:
    data = "".join(chunks).encode()
    whole, cut = Screen(), Screen()
    expected, found = whole.feed(data), []
    while data:
        for size in sizes:
            found += cut.feed(data[:size])
            data = data[size:]
    assert found == expected
    assert cut.unfinished == whole.unfinished
    assert cut.end() == whole.end()


@given(st.lists(st.text("ab é", max_size=5)))
def test_plain_lines_come_as_they_are(lines: list[str]) -> None:
    screen = Screen()
    for end in ("\n", "\r\n"):
        text = "".join(line + end for line in [*lines, "last"])
        assert screen.feed(text.encode()) == [*lines, "last"]
        assert screen.unfinished == []


def test_a_diagnostic_behind_a_bar_gets_its_own_line() -> None:
    warning = "paceline: the schedule will not finish"
    assert shown(bar("10%"), f"{warning}\n", f"{warning}!\n", bar("20%")) == ([warning, f"{warning}!"], ["20%"])
    assert shown(f"the script quotes {warning}\n") == ([f"the script quotes {warning}"], [])


def test_a_bar_is_one_line_that_is_finished_once() -> None:
    run = [bar(f"{n}%") for n in range(0, 101, 10)]
    assert shown(*run) == ([], ["100%"])
    assert shown(*run, "\n", "then text\n") == (["100%", "then text"], [])
    assert shown(*run, "\n", *run) == (["100%"], ["100%"])
    assert shown("10%\r", "20%\r") == ([], ["20%"])
    assert shown(*run, bar("    "), "\r", "text\n", "more\n") == (["text", "more"], []), "a bar that was cleared"


def test_a_bar_within_a_bar() -> None:
    outer = [bar(f"epoch {n}") for n in range(3)]
    inner = [bar(f"step {n}", place=1) for n in range(5)]
    assert shown(outer[0], *inner) == ([], ["epoch 0", "step 4"])
    closed = [bar("step 5"), "\n"]
    lines, left = shown(outer[0], *inner, *closed, outer[1], *inner, *closed, outer[2], *inner)
    assert lines == ["step 5", "step 5"]
    assert left == ["epoch 2", "step 4"]
    assert shown(outer[0], *inner, "\n", "plain\n", "text\n")[0] == ["epoch 0", "plain", "text"]
    below = [bar(f"worker 3: {n}", place=3) for n in range(5)]
    assert shown(*below) == ([], ["worker 3: 4"]), "a bar that leaves room for others"


def test_a_block_that_is_drawn_again_and_again() -> None:
    frame = "a {0}\nb {0}\nc {0}"
    again = "\r\x1b[2K" + "\x1b[1A\x1b[2K" * 2
    assert shown(frame.format(0), *[again + frame.format(n) for n in (1, 2)])[1] == ["a 2", "b 2", "c 2"]
    assert shown(*["\rx\n"] * 100)[0] == ["x"] * (100 - MAX_LINES)


def test_a_long_line_is_cut_and_memory_is_bounded() -> None:
    screen = Screen()
    for _ in range(100):
        assert screen.feed("é".encode() * 50_000) == []
    assert sum(len(line.text) for line in screen._lines) == MAX_LINE_BYTES
    (line,) = screen.feed(b"\n")
    assert line == "é" * (MAX_LINE_BYTES // 2) + f"… and {10_000_000 - MAX_LINE_BYTES:,} more bytes in the log"
    assert screen.feed(b"short\n") == ["short"]


@pytest.mark.parametrize("terminal", [True, False])
def test_bars_are_seen_while_they_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, terminal: bool) -> None:
    clock = [1000.0]
    monkeypatch.setattr("paceline.monitor.live.progress.time.monotonic", lambda: clock[0])
    (tmp_path / "events").mkdir()
    out = io.StringIO()
    with Progress(tmp_path, Console(file=out, force_terminal=terminal, width=40)) as progress:
        for n in range(200):
            clock[0] += 0.1
            progress.update({"worker-0": [f"\x1b[32m{min(n, 150)}%\x1b[0m " + "x" * 50], "worker-1": ["a", "b"]})
        seen = [f"{n}%" in re.findall(r"\d+%", out.getvalue()) for n in range(151)]
        assert sum(seen) > 40 if terminal else sum(seen) == 3
        out.truncate(0)
        progress.print_line("worker-0", "\x1b[32m150%\x1b[0m " + "x" * 50)
        assert ("x" * 50 in out.getvalue()) == terminal, "without a terminal it has been printed"
        progress.print_line("worker-0", "text")
    assert "worker-0" in out.getvalue()
    assert terminal == ("\x1b[32m" in out.getvalue())


def test_the_table_is_redrawn_once_for_many_lines(tmp_path):
    (tmp_path / "events").mkdir()
    out = io.StringIO()
    with Progress(tmp_path, Console(file=out, force_terminal=True, color_system=None, width=80)) as progress:
        progress.update()
        before = out.getvalue().count("examples/s")
        progress.print_lines("worker-0", [f"line {n}" for n in range(100)])
        assert out.getvalue().count("examples/s") == before + 1
    assert "".join(f"worker-0 line {n}\n" for n in range(100)) in out.getvalue()
