"""Start a launcher's processes, and carry out what `Supervision` decides about them."""

import math
import secrets
import signal
import socket
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import msgspec

from paceline import job as jobs
from paceline.config.cpu_count import cores
from paceline.job import Job
from paceline.launching.processes.fork_client import ForkServer, ensure_fork_server
from paceline.launching.processes.spec import ProcessSpec, needs_torch_at_start
from paceline.launching.script.static_analysis import leading_imports
from paceline.links import transport
from paceline.monitor.live.progress import Progress
from paceline.protocol.lifecycle.supervision import (
    CloseListeners,
    Command,
    EndAll,
    Kill,
    Replace,
    Report,
    Supervision,
    Tell,
)
from paceline.protocol.membership.leases import Member
from paceline.run.launcher.launched_process import LaunchedProcess
from paceline.store.checkpoints import failed_checks
from paceline.store.events.event_log import EventLog
from paceline.store.events.restarts import has_restarted, memory_restarts
from paceline.supervisor.child import Child
from paceline.supervisor.supervisor import Supervisor
from paceline.utils.log import PREFIX

POLL_S = 0.1
STOP_S = 3.0


class Children:
    """The servers and the launched workers of a run. Call `wait_for_fork_servers`, `start`, and then `poll`.

    None outlives the launcher. A leader stands for its whole worker: followers appear only in `alive`, and their output
    goes only to their logs.

    Args:
        common: The part of the spec that all processes share. Its `leader` is the folder for the ranks' sockets.
        listeners: One socket for each server.
        host_of: Returns the emulated host of a role and an index.

    Attributes:
        ended: The servers and leaders that have exited since the last `start`.
    """

    def __init__(
        self,
        job: Job,
        common: ProcessSpec,
        listeners: Sequence[socket.socket],
        host_of: Callable[[Any, int], str],
        supervision: Supervision,
        progress: Progress,
        log: EventLog,
    ) -> None:
        self.ended: list[LaunchedProcess] = []
        self._supervisor = Supervisor[LaunchedProcess, Child](self._show)
        self._job = job
        self._common = common
        self._listeners = listeners
        self._host_of = host_of
        self._supervision = supervision
        self._progress = progress
        self._log = log
        self._fork_servers: dict[str, list[ForkServer]] = {"worker": [], "server": []}
        """Each role's fork servers, best first."""
        self._probes: dict[LaunchedProcess, transport.WorkProbe] = {}

    @property
    def alive(self) -> list[LaunchedProcess]:
        return list(self._supervisor.running)

    def wait_for_fork_servers(self, meanwhile: Callable[[], None]) -> None:
        """Workers prefer a fork server that has imported the script's libraries. `meanwhile` may raise."""
        if not needs_torch_at_start(self._job) or (base := ensure_fork_server()) is None:
            return
        base.wait(meanwhile)
        self._fork_servers = {"worker": [base], "server": [base]}
        if not self._common.admission.launched:
            return
        imports = leading_imports(self._common.script.file, self._common.sys_path)
        if self._job.parallel.ranks > 1:
            imports = [*imports, "import paceline.run.session.split_worker_parts"]
        if imports:
            self._fork_servers["worker"].insert(0, preloaded := base.with_imports(imports, self._common.sys_path))
            preloaded.wait(meanwhile)

    def start(self, checkpoint: str) -> None:
        """Start all processes, from this checkpoint folder if there is one."""
        self.ended.clear()
        is_colocated = self._job.servers.placement == "colocated"
        for index, listener in enumerate(self._listeners):
            self._spawn("worker" if is_colocated else "server", index, 0, checkpoint, listener)
        may_return = self._job.parallel.ranks > 1 and failed_checks.may_return(self._job)
        if not (self._supervision.may_restart or self._job.restarts_for_memory or may_return):
            self.carry_out([CloseListeners()])
        for rank in range(0 if is_colocated else self._common.admission.launched):
            self._spawn("worker", rank, 0, checkpoint)

    def poll(self, handle_signals: Callable[[], None], other_bars: dict[str, Sequence[str]]) -> None:
        """Show output for a moment, and pass on what has happened. Signals come first, because they explain exits."""
        supervision = self._supervision
        ended = self._collect_exits(POLL_S)
        for process in (*self.alive, *ended):
            for report in process.take_reports():
                member = _member(process) if process.leader is None else None
                self.carry_out(supervision.on_report(member, report, time.monotonic()))
        handle_signals()
        for process in ended:
            assert process.code is not None
            self._log.write("exit", name=process.name, code=process.code)
            self.carry_out(supervision.on_exit(_member(process), process.code, process.died, time.monotonic()))
        self._progress.update({process.name: process.unfinished for process in self._leaders()} | other_bars)
        self._log.flush()
        self.carry_out(supervision.tick(time.monotonic(), self._last_active_s()))

    def carry_out(self, commands: Sequence[Command]) -> None:
        for command in commands:
            match command:
                case Tell(members, order):
                    for process in self._leaders(members):
                        process.send(order)
                case Replace(rank, incarnation):
                    self._spawn("worker", rank, incarnation)
                case Kill(members):
                    for process in self._leaders(members):
                        process.kill()
                case EndAll(grace_s):
                    self.stop(grace_s)
                case CloseListeners():
                    for listener in self._listeners:
                        listener.close()

    def stop(self, grace_s: float = STOP_S) -> None:
        """Terminate all running processes, and kill them after `grace_s`."""
        for process in self.alive:
            process.terminate()
        self._supervisor.kill_after(grace_s)
        while self.alive:
            self._collect_exits(POLL_S / 2)

    def _show(self, process: LaunchedProcess, data: bytes) -> None:
        shown = [line for line in process.lines(data) if process.leader is None or line.startswith(PREFIX)]
        self._progress.print_lines(process.name, shown)

    def _collect_exits(self, timeout_s: float) -> list[LaunchedProcess]:
        """Show output for up to `timeout_s`, and return the servers and leaders that have exited."""
        exits = self._supervisor.poll(timeout_s)
        for process in self.alive:  # What a leader has reported decides what its follower's crash means.
            process.read_reports()
        for process, _, code in exits:
            process.code = code
            process.close()
            if process.died:
                self._kill_other_ranks(process)
        ended = [process for process, _, _ in exits if process.leader is None]
        self.ended += ended
        return ended

    def _kill_other_ranks(self, crashed: LaunchedProcess) -> None:
        if (leader := crashed.leader) is None:
            for other in self.alive:
                if other.leader is crashed and other.child.poll() is None:
                    other.kill()
        elif leader.died and (leader.code is None or Report.RANK_LOST in leader.reported):
            leader.crashed_follower = leader.crashed_follower or crashed
            leader.child.send_signal(signal.SIGKILL)

    def _leaders(self, members: Sequence[Member] | None = None) -> list[LaunchedProcess]:
        """Return all or these running servers and workers, without the followers of multi-rank workers."""
        leaders = [process for process in self.alive if process.leader is None]
        return leaders if members is None else [process for process in leaders if _member(process) in members]

    def _last_active_s(self) -> float:
        if self._supervision.lifecycle.state != "stopping":
            return -math.inf
        for process in set(self._leaders(self._supervision.workers)) - self._probes.keys():
            self._probes[process] = transport.WorkProbe(process.child.pid)
        return max((probe.worked_s() for probe in self._probes.values()), default=-math.inf)

    def _spawn(
        self, role: Any, index: int, incarnation: int, checkpoint: str = "", listener: socket.socket | None = None
    ) -> None:
        job = self._job
        ranks = job.parallel.ranks if role == "worker" else 1
        spec = msgspec.structs.replace(
            self._common,
            role=role,
            index=index,
            incarnation=incarnation,
            host=self._host_of(role, index),
            threads=job.threads or (max(1, cores() // (job.workers * ranks)) if role == "worker" else 1),
            checkpoint=checkpoint,
            memory_restarts=memory_restarts(Path(self._common.folder)) if job.restarts_for_memory else 0,
            is_restart=bool(checkpoint) and has_restarted(Path(self._common.folder)),
            identity=transport.identity_of(listener) if listener is not None else None,
            leader=f"unix:{self._common.leader}/{secrets.token_hex(4)}" if ranks > 1 else "",
        )
        if role == "worker":
            spec = _with_precautions(spec)
        leader = self._start_process(spec, [listener.fileno()] if listener is not None else [])
        self._supervision.on_started(_member(leader), incarnation)
        for rank in range(1, ranks):
            self._start_process(msgspec.structs.replace(spec, rank=rank, identity=None), []).leader = leader

    def _start_process(self, spec: ProcessSpec, files: list[int]) -> LaunchedProcess:
        process = LaunchedProcess(spec, self._fork_servers[spec.role])
        self._supervisor.add(process, process.child)
        process.send_spec(files)
        self._log.write("spawn", name=process.name, pid=process.child.pid)
        self._log.flush()
        return process


def _member(process: LaunchedProcess) -> Member:
    return process.spec.role, process.spec.index


def _with_precautions(spec: ProcessSpec) -> ProcessSpec:
    """Tell a worker what the run's failed checks have decided."""
    folder = Path(spec.folder)
    job = spec.to_job()
    precautions = tuple(failed_checks.precautions(folder))
    table = jobs.to_table(failed_checks.restricted(job, folder)) if precautions else spec.job
    return msgspec.structs.replace(spec, job=table, precautions=precautions, may_return=failed_checks.may_return(job))
