"""Output for a stalled terminal is held back in order, up to a limit."""

import os
import pty
import sys
import termios
import tty
from concurrent.futures import ThreadPoolExecutor

import pytest

from paceline.monitor.live import best_effort_stderr
from paceline.monitor.live.best_effort_stderr import OMITTED, BestEffortStderr
from tests.support.models import HANGS_S


@pytest.fixture
def terminal(monkeypatch):
    """Return both ends of a terminal that stands for descriptor 2, which belongs to pytest."""
    ours, theirs = pty.openpty()
    tty.setraw(theirs)
    name = os.ttyname(theirs)
    monkeypatch.setattr(os, "ttyname", lambda _: name)
    yield ours, theirs
    os.close(theirs)
    os.close(ours)


def read_until(descriptor, end):
    data = b""
    while not data.endswith(end):
        data += os.read(descriptor, 1 << 16)
    return data


def test_a_stalled_terminal_gets_the_first_lines_and_a_notice_of_the_rest(terminal, monkeypatch):
    (ours, theirs), stderr = terminal, BestEffortStderr()
    monkeypatch.setattr(sys, "stderr", sys.__stderr__)
    monkeypatch.setattr(best_effort_stderr, "MAX_BACKLOG_BYTES", 30)
    with stderr.without_blocking():
        termios.tcflow(theirs, termios.TCOOFF)
        for number in range(100):
            stderr.write(f"line {number:4}\n")
        assert not stderr.catch_up()
        termios.tcflow(theirs, termios.TCOON)
        stderr.write("end\n")
        assert stderr.catch_up()
    assert read_until(ours, b"end\n") == b"line    0\nline    1\nline    2\n" + OMITTED + b"end\n"


def test_a_terminal_that_is_read_gets_more_than_its_buffer_holds(terminal, monkeypatch):
    (ours, _), stderr, text = terminal, BestEffortStderr(), "".join(map(str, range(50_000))) + "end\n"
    monkeypatch.setattr(sys, "stderr", sys.__stderr__)
    with ThreadPoolExecutor() as threads:
        shown = threads.submit(read_until, ours, b"end\n")
        with stderr.without_blocking():
            stderr.write(text)
        assert shown.result(HANGS_S).decode() == text


def test_a_replaced_stderr_keeps_its_output(terminal, capsys):
    stderr = BestEffortStderr()
    with stderr.without_blocking():
        stderr.write("text\n")
    assert capsys.readouterr().err == "text\n"
