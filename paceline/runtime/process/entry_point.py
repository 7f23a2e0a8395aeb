"""The main function of a forked or spawned child process.

Its `ProcessSpec` arrives over the control socket. It exits when that socket closes, so it never outlives the launcher.
"""

from __future__ import annotations

import contextlib
import functools
import os
import select
import signal
import socket
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from paceline.artifacts.events.event_log import EventLog
from paceline.comm import transport
from paceline.comm.emulation import namespaces
from paceline.errors import PacelineError
from paceline.exchange.client.interrupts import Interrupts
from paceline.parallel.failure import RankLost
from paceline.runtime.process import control_socket
from paceline.runtime.process.interpreter import THREADS
from paceline.runtime.process.preemption import deferring_sigterm
from paceline.runtime.process.setup import configure_process, die_with_parent, fast_exit, use_threads
from paceline.runtime.process.spec import ProcessSpec, follower_log
from paceline.runtime.script.loading import load

INTERRUPT_RETRY_MS = 100
"""Ctrl-C is raised only in the user's code, so delivery is retried at this interval."""

_until_exit = contextlib.ExitStack()
"""Never closed, so that a late SIGTERM does not change the exit code."""


def main(control: socket.socket) -> int:
    """Run as the worker or server that the launcher specifies, and return the exit code."""

    die_with_parent()
    control.set_inheritable(False)
    try:
        data, files = control_socket.receive(control)
    except (EOFError, OSError):
        return 1
    spec = msgspec.msgpack.decode(data, type=ProcessSpec)
    spec = msgspec.structs.replace(spec, listen_fd=files[0]) if files else spec
    if spec.host:
        namespaces.enter(spec.host)  # before there are other threads
    interrupts = Interrupts()
    watch = functools.partial(_watch_launcher, control, interrupts, has_script=spec.role == "worker")
    threading.Thread(target=watch, daemon=True, name="lifeline").start()
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, lambda *_: os._exit(143))
    os.chdir(spec.cwd)
    sys.path[:], sys.argv[:] = spec.sys_path, map(os.fsdecode, spec.argv)
    if spec.role == "server":  # An optimizer step would otherwise open a CUDA context on the first GPU.
        os.environ["CUDA_VISIBLE_DEVICES"] = ""
    configure_process(spec.threads)
    # These import PyTorch, which is slow and may start threads, so they follow the setup above.
    from paceline.runtime.process.launched_mesh import launched_mesh
    from paceline.runtime.process.server_session import colocated_server, run_server
    from paceline.runtime.process.worker_session import run_worker

    log = follower_log(spec) if spec.rank else EventLog(Path(spec.folder) / "events" / f"{spec.name}.jsonl")

    report = functools.partial(_report, control)

    def report_error(error: PacelineError) -> None:
        report(control_socket.RANK_LOST if isinstance(error, RankLost) and not spec.rank else control_socket.RAISED)

    def find() -> Callable[[Any], Any]:
        report(control_socket.CONNECTED)
        train = load(spec.script)
        if (threads := os.environ.get(THREADS[0], "")) != str(spec.threads) and threads.isdecimal():
            use_threads(int(threads))  # The script set the variable, but PyTorch was already imported.
        return train

    if any(spec.to_job().saves):
        _until_exit.enter_context(deferring_sigterm(lambda: report(control_socket.PREEMPTED)))
    try:
        if spec.role == "server":
            run_server(spec, transport.listener(spec.listen_fd, spec.identity), log, interrupts)
        else:
            server = contextlib.nullcontext() if spec.rank else colocated_server(spec)
            with server, launched_mesh(spec, log, report_error) as mesh:
                run_worker(spec, find, log, interrupts, mesh=mesh)
        report(control_socket.FINISHED)
    except PacelineError as error:
        report_error(error)
        return error.exit_code
    finally:
        log.close()
        sys.stdout.flush()
        sys.stderr.flush()
    return 0


def _report(control: socket.socket, message: bytes) -> None:
    with contextlib.suppress(OSError):
        control.send(message)


def _watch_launcher(control: socket.socket, interrupts: Interrupts, has_script: bool) -> None:
    """Forward the launcher's commands, and exit when it is gone."""
    with contextlib.suppress(OSError):
        poller = select.poll()
        poller.register(control, select.POLLIN)
        while True:
            is_readable = poller.poll(INTERRUPT_RETRY_MS if has_script and interrupts.is_pending else None)
            message = control.recv(1) if is_readable else control_socket.INTERRUPT
            if message == control_socket.INTERRUPT:
                interrupts.interrupt_main_thread()
            elif message == control_socket.SUSPEND:
                interrupts.on_suspend()
            elif message == control_socket.CHECKPOINT:
                interrupts.request_checkpoint(functools.partial(_report, control, control_socket.ANSWERED))
            elif message == control_socket.EXIT:
                os._exit(143)
            else:
                break
    os._exit(1)


if __name__ == "__main__":
    fast_exit(main(socket.socket(fileno=int(sys.argv[1]))))
