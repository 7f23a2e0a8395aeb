"""Run one program after another on a server and two machines, which are lasting forks of this process.

Each program gets a run of its own, with the real sessions, links and server. Only the launcher is left out, because new
processes would cost several times as much as the program. `Machines.run` takes its place after a failed check.
"""

import contextlib
import faulthandler
import functools
import gc
import logging
import multiprocessing
import os
import random
import secrets
import shutil
import signal
import sys
import tempfile
import time
import traceback
from multiprocessing.connection import wait
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import msgspec
import psutil
from torch import nn

from paceline import job as jobs
from paceline.client.interrupts import Interrupts
from paceline.client.run_files import RunFolder
from paceline.errors import PacelineError, WrongWay
from paceline.launching.processes.setup import configure_process
from paceline.launching.processes.spec import ProcessSpec, follower_log
from paceline.links import transport
from paceline.machines.choice import measurement, prediction, real_steps, step_watch, whole_step
from paceline.machines.joining.group import MachineGroup
from paceline.run.session import fork_server, split_worker_parts  # noqa: F401 (forks need not import it again)
from paceline.run.session.server_session import run_server
from paceline.run.session.worker_session import Session
from paceline.split.sharing import audit_schedule
from paceline.store.checkpoints import failed_checks
from paceline.store.events.event_log import EventLog
from paceline.store.run import make_folder
from paceline.supervisor.lifeline import die_with_parent
from paceline.train import preparation
from paceline.train.patches import table
from paceline.utils import log
from tests.machines import tour

WAYS = {
    "turns": {"turns": [1, 1]},
    "divided": {"shares": [2, 1]},
    "pipeline": {"pipeline": 2, "micro_batches": 2},
    "chosen": {},
    "changing": {},
}
"""The job's settings. Under "changing", the machines take another way at every other step, whatever they measure."""

MAX_CPU_S = 30.0
"""A program needs about a second, so one that computes for longer is in an endless loop."""

ROW_S = 0.0004
"""Under "chosen", a linear layer sleeps this long for each row. Otherwise, one machine would always train alone."""


class Report(NamedTuple):
    """How a program has ended on one machine. An idle machine has neither a result nor an error."""

    result: dict | None = None
    error: PacelineError | None = None
    messages: tuple[str, ...] = ()


class Hang(Exception):
    """The processes have not all ended their run in time."""


class Machines(contextlib.ExitStack):
    """Starts the processes when they are needed, and again after a hang or a crash."""

    def __init__(self, timeout_s):
        super().__init__()
        self.timeout_s = timeout_s
        self._folder = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="generated-")))
        self.returns = []
        """Why the latest run has started again, for each time."""
        self._processes, self._pipes = [], []
        self.callback(self._stop)
        fork_server.warm_up()

    @property
    def output(self):
        """What the processes have printed in the latest run. After a hang, that includes their stacks."""
        return (self._folder / "output").read_text(errors="replace")

    def run(self, program, way):
        """Return the reports of machine 0, machine 1 and the server, after any restarts for failed checks.

        Raises:
            Hang: The machines have waited for `timeout_s`, or have computed for `MAX_CPU_S`.
            EOFError: A process has died.
        """
        (self._folder / "output").write_text("")
        if not self._processes:
            self._start()
        runs = self._folder / "runs"
        shutil.rmtree(runs, ignore_errors=True)
        cuts = {"cuts": [1 + program.seed % 2]} if way == "pipeline" else {}
        job = jobs.job(machines=2, parallel=WAYS[way] | cuts, threads=1, runs=str(runs), save_every=0)
        spec = ProcessSpec(
            role="server",
            index=0,
            incarnation=0,
            job=jobs.to_table(job),
            addresses=[f"unix:{runs}/server"],
            token=secrets.token_bytes(32),
            folder=str(make_folder(job)),
            threads=1,
            may_return=True,
        )
        folder = Path(spec.folder)
        self.returns = []
        while isinstance((reports := self._run_once(spec, program, way))[-1].error, WrongWay):
            self.returns.append(reports[-1].error.what)
            (runs / "server").unlink(missing_ok=True)
            table = jobs.to_table(failed_checks.restricted(job, folder))
            spec = msgspec.structs.replace(spec, job=table, precautions=tuple(failed_checks.precautions(folder)))
        return reports

    def _run_once(self, spec, program, way):
        *machines, server = self._pipes
        try:
            server.send((spec,))
            self._receive(server)  # It is listening.
            for rank, pipe in enumerate(machines):
                pipe.send((msgspec.structs.replace(spec, role="worker", rank=rank, leader="pair"), program, way))
            return [self._receive(pipe) for pipe in self._pipes]
        except BaseException:
            self._stop()
            raise

    def _receive(self, pipe):
        """Wait for a report. The limits follow the scripts' CPU time, so that a busy host causes no false alarm."""
        began_s = used_s = self._script_cpu_s()
        progressed_s = time.monotonic()
        while not wait([pipe], min(0.5, self.timeout_s)):
            if (now_s := self._script_cpu_s()) > used_s + 0.02:
                used_s = now_s
                progressed_s = time.monotonic()
            if used_s - began_s > MAX_CPU_S:
                self._abort(f"no end after {MAX_CPU_S:g} s of computing")
            if time.monotonic() - progressed_s > self.timeout_s:
                self._abort(f"no progress for {self.timeout_s:g} s")
        return pipe.recv()

    def _script_cpu_s(self):
        """Count only the machines' main threads, because the others keep sending heartbeats."""
        threads = [(each.pid, thread) for each in self._processes[:2] for thread in psutil.Process(each.pid).threads()]
        return sum(thread.user_time + thread.system_time for pid, thread in threads if thread.id == pid)

    def _abort(self, reason):
        for process in self._processes:
            os.kill(process.pid, signal.SIGUSR2)  # It prints its stacks, and ends.
            process.join(5)
        raise Hang(reason)

    def _start(self):
        context = multiprocessing.get_context("fork")
        for role in (_machine, _machine, _server):
            ours, theirs = context.Pipe()
            process = context.Process(target=_serve_requests, args=(role, theirs, self._folder / "output"))
            process.start()
            theirs.close()
            self._processes.append(process)
            self._pipes.append(ours)

    def _stop(self):
        for process, pipe in zip(self._processes, self._pipes, strict=True):
            process.kill()
            process.join(30)
            pipe.close()
        self._processes, self._pipes = [], []


# The forks ------------------------------------------------------------------------------------------------------------


class _Messages(logging.Handler):
    def __init__(self):
        super().__init__()
        self.lines = []

    def emit(self, record):
        self.lines.append(record.getMessage())


def _serve_requests(role, pipe, output):
    die_with_parent()
    gc.freeze()  # Every full collection would otherwise scan, and so copy, all that PyTorch has imported.
    with contextlib.ExitStack() as stack:
        file = sys.stdout = sys.stderr = stack.enter_context(output.open("a", buffering=1))
        faulthandler.register(signal.SIGUSR2, file, chain=True)
        configure_process(threads=1)
        audit_schedule.TIME_SHARE = 1e9  # A busy host must get the same audits as an idle one.
        logger, messages = logging.getLogger("paceline"), _Messages()
        logger.handlers, logger.propagate = [messages, logging.StreamHandler(file)], False
        logger.setLevel(logging.INFO)
        # Patching PyTorch and describing the process both walk all imported modules, so a fork does each once.
        stack.enter_context(table.applied())
        preparation.describe_setup = functools.cache(preparation.describe_setup)
        while True:
            request = pipe.recv()
            log.notice.cache_clear()
            messages.lines.clear()
            report = role(pipe, *request)
            pipe.send(report._replace(messages=tuple(messages.lines)))
            # A run's objects outlive it. After hundreds of runs, the probe's collections would look like a hang.
            gc.collect()
            gc.freeze()


def _server(pipe, spec):
    listener, _ = transport.bind(spec.addresses[0])
    pipe.send(None)
    with contextlib.closing(EventLog(Path(spec.folder, "events", "server-0.jsonl"))) as events:
        try:
            run_server(spec, listener, events)
        except PacelineError as error:
            return Report(error=error)
    return Report()


class _LeftOut(BaseException):
    """Ends the script of an idle machine, whose process would otherwise exit."""


class _LastingGroup(MachineGroup):
    def _idle_until(self, is_needed, name):
        while not self.has_finished and self.failure.error is None:
            time.sleep(0.005)
        raise _LeftOut


def _machine(_pipe, spec, program, way):
    folder = Path(spec.folder)
    events = follower_log(spec) if spec.rank else EventLog(folder / "events" / "worker-0.jsonl")
    group = _LastingGroup(spec.to_job(), spec.addresses[0], spec.token, key=spec.leader, rank=spec.rank)
    with contextlib.closing(events), contextlib.closing(group), _conditions(way, program.seed):
        group.gather(spec.to_job().start_s)
        with contextlib.closing(Session(spec, events, Interrupts(), RunFolder(folder), mesh=group.mesh)) as session:
            try:
                session.begin()
                result = program.train(session.worker.prepare)
                session.finish()
            except _LeftOut:
                return Report()
            except Exception as error:
                traceback.print_exc()
                return Report(error=session.fail(error))
    return Report(result)


@contextlib.contextmanager
def _conditions(way, seed):
    """Imitate slow devices on a fast link, or prescribe the machines' choices, for one run."""
    with contextlib.ExitStack() as stack:
        stack.enter_context(mock.patch.object(measurement, "measure_links", tour.equal_links(0.0001, 1e10)))
        if way == "chosen":
            stack.enter_context(mock.patch.object(nn.Linear, "forward", _slowed(nn.Linear.forward)))
        if way == "changing":
            for module in (prediction, real_steps, step_watch, whole_step):
                stack.callback(vars(module).update, dict(vars(module)))
            tour.follow(random.Random(seed).sample(tour.EVERY_WAY[:3], 3))
        yield


def _slowed(forward):
    def slow_forward(layer, inputs):
        time.sleep(ROW_S * len(inputs))
        return forward(layer, inputs)

    return slow_forward
