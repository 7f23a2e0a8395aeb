"""The main function of a forked or spawned child process.

Its `ProcessSpec` arrives over the control socket. It exits when that socket closes, so it never outlives the launcher.
"""

import contextlib
import functools
import os
import select
import socket
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from paceline.client.interrupts import Interrupts
from paceline.errors import PacelineError
from paceline.launching.processes import control_socket
from paceline.launching.processes.interpreter import THREADS
from paceline.launching.processes.setup import (
    configure_interpreter,
    configure_process,
    fast_exit,
    use_threads,
)
from paceline.launching.processes.spec import ProcessSpec, follower_log, needs_torch_at_start
from paceline.launching.script.loading import load
from paceline.links import transport
from paceline.links.emulation import namespaces
from paceline.protocol.lifecycle.state_machine import Role
from paceline.protocol.lifecycle.supervision import Order, Report
from paceline.run.session.lifecycle_driver import LifecycleDriver
from paceline.run.session.server_session import colocated_server, run_server
from paceline.split.failure import RankLost
from paceline.store.events.event_log import EventLog
from paceline.supervisor.lifeline import die_with_parent
from paceline.utils import signals

INTERRUPT_RETRY_MS = 100
"""Ctrl-C is raised only in the user's code, so delivery is retried at this interval."""


def main(control: socket.socket) -> int:
    """Run as the worker or server that the launcher specifies, and return the exit code."""

    die_with_parent()
    control.set_inheritable(False)
    try:
        data, files = control_socket.receive(control)
    except EOFError, OSError:
        return 1
    spec = msgspec.msgpack.decode(data, type=ProcessSpec)
    spec = msgspec.structs.replace(spec, listen_fd=files[0]) if files else spec
    if spec.host:
        namespaces.enter(spec.host)  # before there are other threads
    signals.ignore(signals.SIGINT)  # An order to interrupt may be waiting, which the thread below carries out at once.
    interrupts = Interrupts()
    watch = functools.partial(_watch_launcher, control, interrupts, has_script=spec.role == "worker")
    threading.Thread(target=watch, daemon=True, name="lifeline").start()
    report = functools.partial(_report, control)
    lifecycle = LifecycleDriver(Role.LAUNCHED, spec.saves)
    lifecycle.pass_on_sigterm = functools.partial(report, Report.PREEMPTED)
    lifecycle.on_script_end = functools.partial(report, Report.SCRIPT_ENDED)
    lifecycle.listen(signals.SIGTERM)
    os.chdir(spec.cwd)
    sys.path[:] = spec.sys_path
    sys.argv[:] = map(os.fsdecode, spec.argv)
    if spec.role == "server":  # An optimizer step would otherwise open a CUDA context on the first GPU.
        os.environ["CUDA_VISIBLE_DEVICES"] = ""
    if needs_torch_at_start(spec.to_job()):
        configure_process(spec.threads)
    else:
        configure_interpreter()

    log = follower_log(spec) if spec.rank else EventLog(Path(spec.folder) / "events" / f"{spec.name}.jsonl")

    def report_training(is_training: bool) -> None:
        report(Report.TRAINING if is_training else Report.NOT_TRAINING)

    def report_error(error: PacelineError) -> None:
        report(Report.RANK_LOST if isinstance(error, RankLost) and not spec.rank else Report.RAISED)

    def find() -> Callable[[Any], Any]:
        report(Report.CONNECTED)
        train = load(spec.script)
        if (threads := os.environ.get(THREADS[0], "")) != str(spec.threads) and threads.isdecimal():
            use_threads(int(threads))  # The script set the variable, but PyTorch was already imported.
        return train

    try:
        if spec.role == "server":
            run_server(spec, transport.listener(spec.listen_fd, spec.identity), log, interrupts, report_training)
        else:
            # These import PyTorch, which is slow and may start threads, so they follow the setup above.
            from paceline.run.session.launched_mesh import launched_mesh
            from paceline.run.session.worker_session import run_worker

            server = contextlib.nullcontext() if spec.rank else colocated_server(spec, report_training)
            with server, launched_mesh(spec, log, report_error) as mesh:
                run_worker(spec, find, log, interrupts, mesh=mesh, lifecycle=lifecycle)
        report(Report.FINISHED)
    except PacelineError as error:
        report_error(error)
        return error.exit_code
    finally:
        log.close()
        sys.stdout.flush()
        sys.stderr.flush()
    return 0


def _report(control: socket.socket, message: Report) -> None:
    with contextlib.suppress(OSError):
        control.send(message)


def _watch_launcher(control: socket.socket, interrupts: Interrupts, has_script: bool) -> None:
    """Carry out the launcher's orders, and exit when it is gone."""
    with contextlib.suppress(OSError):
        poller = select.poll()
        poller.register(control, select.POLLIN)
        while True:
            is_readable = poller.poll(INTERRUPT_RETRY_MS if has_script and interrupts.is_pending else None)
            message = control.recv(1) if is_readable else Order.INTERRUPT
            if message == Order.INTERRUPT:
                interrupts.interrupt_main_thread()
            elif message == Order.SUSPEND:
                interrupts.on_suspend()
            elif message == Order.CHECKPOINT:
                interrupts.request_checkpoint(functools.partial(_report, control, Report.CHECKPOINT_DONE))
            elif message == Order.EXIT:
                os._exit(143)
            else:
                break
    os._exit(1)


if __name__ == "__main__":
    fast_exit(main(socket.socket(fileno=int(sys.argv[1]))))
