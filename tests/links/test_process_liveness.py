"""Busy processes are detected as alive, and a busy event loop still sends heartbeats."""

import os
import signal
import socket
import subprocess
import sys
import threading
import time
import types
from collections.abc import Iterator

import msgspec
import pytest

from paceline.links import transport
from paceline.links.transport import process_liveness
from tests.support.models import wait_for

pytestmark = pytest.mark.skipif(not process_liveness.host(), reason="this system does not say what its processes do")


@pytest.fixture
def process() -> Iterator[subprocess.Popen[bytes]]:
    """One that computes for as long as it has a line to compute for, then waits for the next."""
    code = "import sys\nfor line in sys.stdin:\n    print(flush=True)\n    while line == 'on\\n': pass"
    popen = subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    yield popen
    popen.kill()
    popen.communicate()


def tell(process: subprocess.Popen[bytes], line: bytes) -> None:
    assert process.stdin is not None
    assert process.stdout is not None
    process.stdin.write(line)
    process.stdin.flush()
    process.stdout.readline()


def test_only_a_running_process_counts_as_active(
    process: subprocess.Popen[bytes],
) -> None:
    tell(process, b"off\n")
    watched = transport.LivenessProbe(process.pid, transport.host())
    while watched.seen_s(0.0) != watched.seen_s(0.0):
        time.sleep(0.05)  # it has not fallen asleep yet
    now_s = time.monotonic()
    assert watched.seen_s(0.0) < now_s
    assert watched.seen_s(now_s) == now_s, "what was heard counts too"
    tell(process, b"on\n")
    assert watched.seen_s(0.0) > now_s
    os.kill(process.pid, signal.SIGSTOP)
    os.waitpid(process.pid, os.WUNTRACED)
    now_s = time.monotonic()
    assert watched.seen_s(0.0) < now_s, "it has worked since the last look, but stands"
    os.kill(process.pid, signal.SIGCONT)
    os.waitpid(process.pid, os.WCONTINUED)
    assert watched.seen_s(0.0) > now_s
    process.kill()
    os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
    now_s = time.monotonic()
    assert watched.seen_s(0.0) < now_s, "it has ended, and nobody has taken note"
    process.wait()
    assert watched.seen_s(0.0) < now_s


def test_a_process_of_another_host_or_none_is_not_seen() -> None:
    for nobody in (
        transport.LivenessProbe(),
        transport.LivenessProbe(os.getpid(), "elsewhere"),
        transport.LivenessProbe(os.getpid(), ""),
    ):
        assert nobody.seen_s(3.0) == 3.0


@pytest.mark.parametrize(
    ("states", "main_share", "process_share", "works"),
    [
        pytest.param("SSRSS", 0.002, 0.02, False, id="timers on a busy host"),
        pytest.param("S", 0.03, 0.03, True, id="an upload"),
        pytest.param("S", 0.0, 0.1, True, id="another thread computes"),
        pytest.param("R", 0.005, 0.005, True, id="it hardly gets a core"),
        pytest.param("D", 0.0, 0.0, True, id="a slow disk"),
        pytest.param("T", 0.0, 0.0, False, id="suspended"),
    ],
)
def test_heartbeats_are_no_work(monkeypatch, states, main_share, process_share, works) -> None:
    tick = 0

    def stat(path):
        spent = int(tick / 10 * (main_share if "task" in path else process_share) * process_liveness.TICKS_PER_S)
        return [states[tick % len(states)], *["0"] * 10, str(spent), "0"]

    monkeypatch.setattr(process_liveness, "_stat", stat)
    monkeypatch.setattr(process_liveness, "time", types.SimpleNamespace(monotonic=lambda: tick / 10))
    probe = transport.WorkProbe(1)
    while (tick := tick + 1) < 200:
        worked_s = probe.worked_s()
    assert worked_s >= 17.0 if works else worked_s == 0.0


def test_the_work_of_a_real_process_is_seen(process: subprocess.Popen[bytes], monkeypatch) -> None:
    monkeypatch.setattr(process_liveness, "WORK_WINDOW_S", 0.0)
    tell(process, b"off\n")
    probe = transport.WorkProbe(process.pid)
    wait_for(lambda: probe.worked_s() == probe.worked_s())
    asleep_s = probe.worked_s()
    tell(process, b"on\n")
    assert probe.worked_s() > asleep_s


class Note(msgspec.Struct, tag=True):
    number: int


def test_periodic_calls_continue_during_a_blocking_call() -> None:
    """The blocking call returns only after the peer has received a periodic message."""
    here, there = socket.socketpair()
    loop, other = transport.EventLoop(), transport.EventLoop()
    decoder = msgspec.msgpack.Decoder(Note)
    at_work, heard = threading.Event(), threading.Event()

    def listen(_link: transport.Link, _message: Note, _payload: object) -> None:
        if at_work.is_set():
            heard.set()

    def work() -> bool:
        at_work.set()
        return heard.wait(60)

    done = []
    link = loop.attach(here, decoder, lambda *_: None, lambda *_: None)
    other.attach(there, decoder, listen, lambda *_: None)
    loop.call_steadily(0.01, lambda: link.send(Note(1)))
    loop.call_soon(lambda: done.append(loop.run_blocking(work)))
    loop.call_soon(loop.stop)
    thread = threading.Thread(target=other.run, daemon=True)
    thread.start()
    loop.run()
    other.stop()
    thread.join(60)
    assert done == [True]
