"""The handlers queue each signal once, whatever the main thread and the script's own handlers do."""

import contextlib
import ctypes
import multiprocessing
import os
import re
import signal
import socket
import threading
import time
from pathlib import Path

import pytest

from paceline.utils import signals
from tests.support.models import HANGS_S


def received(events):
    """Return the events so far. A last signal through the pipe shows that its thread has passed on the earlier ones."""
    passed = threading.Event()
    with signals._installed(signal.SIGUSR1, signals._Handler(lambda _: None, lambda _: passed.set())):
        os.write(signals._wakeups._ends[1], bytes([signal.SIGUSR1]))
        assert passed.wait(HANGS_S)
    return list(iter(events.get, None))


@contextlib.contextmanager
def handled_by(number, handler):
    before = signal.signal(number, handler)
    try:
        yield before
    finally:
        signal.signal(number, before)


@pytest.fixture
def events():
    queue = signals.EventQueue()
    with handled_by(signal.SIGHUP, signal.SIG_DFL), queue.listening(signal.SIGTERM, "term"):
        yield queue


def test_only_one_module_sets_handlers():
    package = Path(signals.__file__).parents[1]
    pattern = re.compile(r"signal\.signal\b|set_wakeup_fd")
    assert [path.name for path in package.rglob("*.py") if pattern.search(path.read_text())] == ["signals.py"]


def test_each_signal_is_queued_once(events):
    for _ in range(3):
        signal.raise_signal(signal.SIGTERM)
    assert received(events) == ["term"] * 3


def test_a_closed_terminal_is_one_sigterm(events):
    for _ in range(2):
        signal.raise_signal(signal.SIGHUP)
    assert received(events) == ["term"]


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_a_signal_arrives_while_the_main_thread_waits_in_c(events, number):
    libc, mutex, found = ctypes.CDLL(None), (ctypes.c_int * 16)(), []
    is_held = threading.Event()

    def answer():
        libc.pthread_mutex_lock(mutex)
        is_held.set()
        until_s = time.monotonic() + HANGS_S
        while mutex[0] == 1 and time.monotonic() < until_s:  # glibc stores 2 once another thread waits.
            time.sleep(0.001)
        os.kill(os.getpid(), number)
        found.append(events.get(HANGS_S))
        libc.pthread_mutex_unlock(mutex)

    libc.pthread_mutex_init(mutex, None)
    threading.Thread(target=answer).start()
    assert is_held.wait(HANGS_S)
    libc.pthread_mutex_lock(mutex)
    assert found + received(events) == ["term"]


@pytest.mark.parametrize("calls_ours", [True, False])
def test_a_handler_of_the_script_decides(events, calls_ours):
    with handled_by(signal.SIGTERM, lambda *args: calls_ours and ours(*args)) as ours:
        signal.raise_signal(signal.SIGTERM)
        assert received(events) == ["term"] * calls_ours


def test_a_program_keeps_its_own_wakeup_pipe():
    queue, (reader, writer) = signals.EventQueue(), socket.socketpair()
    with reader, writer:
        writer.setblocking(False)
        before = signal.set_wakeup_fd(writer.fileno())
        with queue.listening(signal.SIGTERM, "term"):
            signal.raise_signal(signal.SIGTERM)
        assert signal.set_wakeup_fd(before) == writer.fileno()
        assert (received(queue), reader.recv(8)) == (["term"], bytes([signal.SIGTERM]))


def test_terminating_a_forked_process_is_no_signal_to_its_parent(events):
    for _ in range(3):
        child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(HANGS_S,))
        child.start()
        child.terminate()
        child.join(HANGS_S)
        assert child.exitcode == -signal.SIGTERM
    assert received(events) == []


@pytest.mark.parametrize(
    ("handler", "expected"), [(signal.default_int_handler, "ctrl-c"), (signal.SIG_IGN, None), (lambda *_: None, None)]
)
def test_a_launcher_hears_ctrl_c_only_if_its_program_would(handler, expected):
    queue = signals.EventQueue()
    with handled_by(signal.SIGINT, handler):
        with queue.polling(signal.SIGINT, "ctrl-c"):
            signal.raise_signal(signal.SIGINT)
        assert (queue.get(), signal.getsignal(signal.SIGINT)) == (expected, handler)


def test_a_repeated_signal_interrupts_a_blocked_launcher(monkeypatch):
    monkeypatch.setattr(signals, "BLOCKED_S", 0.0)
    queue = signals.EventQueue()
    with queue.polling(signal.SIGINT, "ctrl-c"):
        signal.raise_signal(signal.SIGINT)
        with pytest.raises(signals.Blocked):
            signal.raise_signal(signal.SIGINT)
    assert list(iter(queue.get, None)) == ["ctrl-c"]
