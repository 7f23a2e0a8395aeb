"""A worker's session, however its process was started: connect, run the script and leave the run."""

import functools
import logging
import math
import os
import socket
import threading
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from paceline.client.connection import Client
from paceline.client.interrupts import Interrupts, runs_script
from paceline.client.reconnection import Reconnector
from paceline.client.run_files import RunFolder
from paceline.errors import CheckpointUnusable, PacelineError, Stopped, TrainError
from paceline.launching.cluster import launcher_environment
from paceline.launching.processes.exit_codes import use_exit_codes
from paceline.launching.processes.interpreter import LAUNCHED
from paceline.launching.processes.setup import share_cores
from paceline.launching.processes.spec import ProcessSpec, follower_output
from paceline.launching.script import globals_transfer
from paceline.links import transport
from paceline.links.emulation.namespaces import TrafficCounter
from paceline.monitor.live.joined_status import joined_status
from paceline.protocol.lifecycle.state_machine import Event, Role
from paceline.protocol.membership.leases import INCARNATIONS_PER_PROCESS
from paceline.protocol.membership.log_locations import LogLocations
from paceline.run.session.lifecycle_driver import LifecycleDriver
from paceline.run.session.rescue import has_lost_server, rescue_weights
from paceline.run.session.worker_parts import WorkerParts
from paceline.split.ranks.root_cause import is_broken_collective
from paceline.store.checkpoints import checkpoint_folder
from paceline.store.events.event_log import EventLog
from paceline.store.events.memory_use import MemorySampler
from paceline.store.events.peak_memory import peak_bytes
from paceline.store.events.time_breakdown import Meter
from paceline.train import rng_state
from paceline.train.device import assign_device, misplaced_tensor_fix
from paceline.train.exchange.interfaces import Exchange, JoinResult
from paceline.train.resume.replay import REPLAY_FIX
from paceline.train.worker import Worker
from paceline.utils import signals

if TYPE_CHECKING:
    from paceline.split.mesh import RankMesh

logger = logging.getLogger(__name__)

MISSING_FILE_FIX = (
    "if the program writes that file under a guard such as is_main_process, only the first machine has it. Use "
    "is_local_main_process there, so that each host writes its own"
)


class Session:
    """Builds a `worker` and its connections. Call `begin`, then `finish` or `fail`, and finally `close`.

    `link` is the handshake connection of a joining worker. A guest joined on its own, so its Ctrl-C stops only itself.
    Each rank of a split worker has its own session, and passes the `mesh`. A process that answers signals for longer
    than the session passes its `lifecycle`.
    """

    def __init__(
        self,
        spec: ProcessSpec,
        log: EventLog,
        interrupts: Interrupts,
        folder: RunFolder,
        link: socket.socket | None = None,
        kind: type[Worker] = Worker,
        is_guest: bool = False,
        mesh: RankMesh | None = None,
        lifecycle: LifecycleDriver | None = None,
    ) -> None:
        job = spec.to_job()
        rank = spec.index
        log.write(
            "start",
            rank=rank,
            world=job.workers,
            incarnation=spec.incarnation,
            pid=os.getpid(),
            seed=job.seed + rank,
            threads=spec.threads,
        )
        self.is_guest = is_guest
        self.interrupts = interrupts
        self._job = job
        self._log = log
        self._is_restart = spec.is_restart
        self._folder = folder
        self._threads = 0 if link is None else spec.threads
        """A joining worker's initial thread count, or 0 if the launcher chose it."""
        launched = math.inf if link is None else 0
        self._logs = LogLocations(f"{spec.folder}/log", job.servers.placement == "colocated", launched)
        self._output = follower_output(spec) if spec.rank else self._logs.of(("worker", rank))
        self._name = f"machine {spec.rank}" if job.is_pooled else f"worker {rank}"
        if job.is_pooled and not spec.leader:
            self._output = f"the output of {self._name}"
        self._meter = Meter()
        self._memory = MemorySampler()
        self.lifecycle = lifecycle or LifecycleDriver(Role.LAUNCHED if link is None else Role.JOINED, any(job.saves))
        self._owns_lifecycle = lifecycle is None
        self._parts = parts = WorkerParts()
        if mesh is not None:
            from paceline.run.session.split_worker_parts import parts_of_rank  # DTensor is slow to import.

            self._parts = parts = parts_of_rank(mesh, log)
            mesh.first_failure.memory.restarts = spec.memory_restarts
            mesh.circumstances.precautions = frozenset(spec.precautions)
            mesh.circumstances.may_restart = spec.may_return
        self._client = self._make_client(spec, link)
        folder.attach(self._client)
        self._exchange = parts.exchange(job, self._client, self._meter)
        checkpoint = checkpoint_folder.load(Path(spec.checkpoint)) if spec.checkpoint else None
        self._state = state = parts.state(rank, self._client, log, folder, any(job.saves), checkpoint)
        state.checkpointer.is_optional = job.saves_automatically and not job.replicas
        self.worker = parts.worker_class(kind)(rank, job, self._client, self._exchange, log, self._meter, state)
        self.worker.new_exchange = self._replace_exchange
        place = None if LAUNCHED in os.environ else launcher_environment.find(os.environ)
        if place is not None and place.has_local_rank:
            self.worker.local_rank = place.local_rank
        elif spec.local_rank >= 0 and mesh is None:
            self.worker.local_rank = spec.local_rank
        self._mesh = mesh
        # A launcher's ranks can read their number from the environment, and threads draw from one generator.
        is_own_process = threading.current_thread() is threading.main_thread()
        self._expects_same_data = job.is_open and place is None and is_own_process
        self._run_name = Path(spec.folder).name
        self._is_guest_rank = is_guest or (spec.rank > 0 and LAUNCHED not in os.environ and job.is_open)
        interrupts.request_checkpoint = self._client.request_checkpoint
        interrupts.on_first = self._client.report_interrupt
        interrupts.on_suspend = self._client.suspend

    def _make_client(self, spec: ProcessSpec, link: socket.socket | None) -> Client:
        """Return this process's connection to the run, which `begin` starts."""
        job = self._job
        client = self._parts.client(
            spec.index,
            spec.incarnation * INCARNATIONS_PER_PROCESS,
            spec.addresses,
            spec.token,
            job.lease_s,
            self._logs,
            self.interrupts,
            job.lanes,
            job.pace("worker", spec.index),
            link,
        )
        client.session = spec.session
        client.restarts_with_run = self.is_guest and job.restarts_servers
        client.accepts_other_hosts = job.place(0)[0] in transport.WILDCARD_HOSTS
        if self.is_guest and job.reconnect_s and job.when_lost != "stop" and not job.backend.uses_tunnel:
            client.reconnector = Reconnector(job, self.interrupts)
        if spec.host:
            client.interface = TrafficCounter()
        return client

    def begin(self, in_script: bool = False) -> None:
        """Connect, assign the device, and seed all workers alike. With `in_script`, an earlier manual seed is kept."""
        is_seeded = in_script and globals_transfer.is_seeded()
        self._client.start(self._job.start_s, self._heartbeat)
        self.lifecycle.attach_session(self._client)
        if self.is_guest and self._owns_lifecycle and any(self._job.saves):
            use_exit_codes()
            self.lifecycle.listen(signals.SIGTERM)
        assign_device(self.worker.local_rank if self._mesh is None else self._mesh.device.index or 0)
        rng_state.seed(torch.initial_seed() if is_seeded else self._job.seed, with_torch=not is_seeded)
        self.before_script()

    def before_script(self) -> None:
        """Arrange for `prepare` to reseed by rank, and to give a joining worker its share of the cores."""
        reseed = _per_rank_seeder(self.worker.data_rank)

        def prepared(joined: JoinResult) -> None:
            self.lifecycle.is_prepared = True
            reseed()
            if self._threads:
                share_cores(joined.hosts.get(transport.host(), 1), self._threads)

        self.worker.on_prepared = prepared
        if self._expects_same_data:
            self.worker._expect_same_data()  # noqa: SLF001

    def finish(self, early: bool = False, is_interrupted: bool = False) -> None:
        """Leave the run; the last worker saves the final weights. After an `early` exit, others train on.

        `is_interrupted` is whether the script has ended with KeyboardInterrupt, perhaps for another rank's Ctrl-C.
        """
        is_stopped = self.worker.stopped
        has_weights = self.lifecycle.is_prepared or not (early or is_interrupted)  # Ctrl-C can interrupt `prepare`.
        if self.worker.finish(early=early) and has_weights:
            self.worker.save(self._folder)
        self._log_memory(MemorySampler())
        bytes_in, bytes_out = self._client.traffic()
        totals = {key: round(value, 6) for key, value in self._meter.totals.items()}
        self._log.write("end", **totals, bytes_in=bytes_in, bytes_out=bytes_out, peak_bytes=peak_bytes())
        if self._is_guest_rank:
            # Lightning, for one, catches KeyboardInterrupt and exits.
            is_interrupted |= self._job.is_pooled and self.lifecycle.decisions.cause is Event.CTRL_C
            joined_status.finish(self._run_name, early or is_interrupted, is_stopped)

    def fail(self, error: BaseException) -> PacelineError:
        """Report the script's exception to the run, and return it as a PacelineError."""
        self._parts.offer_to_leave(error, self._job)
        is_foreign = not isinstance(error, PacelineError)
        trace = "".join(traceback.format_exception(error)) if is_foreign else ""
        own = self._explain(error)
        cause = self._parts.fail_ranks(own)  # Another rank's error may have led to this one.
        if cause is None and not self._client.aborted:
            self._log.write_error(own, trace)
            self._report_failure(own)
        self._rescue_weights(cause or own)
        return cause or own

    def _explain(self, error: BaseException) -> PacelineError:
        """Return an exception as a PacelineError, with the fixes that this session's state suggests."""
        device_fix = "" if self._mesh is None else misplaced_tensor_fix(error, self._mesh.device)
        if isinstance(error, PacelineError):
            explained = error
            explained.fix = device_fix or explained.fix
        else:
            lacks_file = isinstance(error, FileNotFoundError) and self._job.is_pooled and self.worker.process_rank
            fixes = [
                MISSING_FILE_FIX if lacks_file else "",
                device_fix,
                REPLAY_FIX if self._state.is_replaying else "",
                f"the traceback is in {self._output}",
            ]
            explained = TrainError(f"{self._name}: {type(error).__name__}: {error}", "; ".join(filter(None, fixes)))
            explained.__cause__ = error
        explained = self._parts.explain_memory(error, self._job, self.worker.version + 1) or explained
        if self._is_restart and self._state.replay.is_cause_of(error):
            return CheckpointUnusable(f"the checkpoint cannot be resumed: {explained.what}", explained.fix)
        return explained

    def _rescue_weights(self, error: PacelineError) -> None:
        """Save a joined rank's trained weights on its own host, if the run's server is lost."""
        if not (self._is_guest_rank and self.lifecycle.is_prepared and self.worker.version and has_lost_server(error)):
            return
        stem = f"{self._run_name}.worker-{self.worker.rank}"
        if self._mesh is not None:
            stem += f".rank-{self._mesh.rank}"
        save = functools.partial(self._parts.save_own_weights, self.worker)
        rescue_weights(save, stem, self.worker.version, error)

    def close(self) -> None:
        self.lifecycle.detach_session()
        self.worker.close()
        self._log.flush()
        self._folder.close()
        self._exchange.close()
        self._client.close()
        if self._owns_lifecycle:
            self.lifecycle.close()

    def _replace_exchange(self) -> Exchange:
        self._exchange = self._parts.exchange(self._job, self._client, self._meter)
        return self._exchange

    def _heartbeat(self) -> None:
        self._log.write("now", doing=self._meter.activity, step=self._meter.step)
        self._log_memory(self._memory)
        self._log.flush()
        self._folder.flush()

    def _log_memory(self, sampler: MemorySampler) -> None:
        if memory := sampler.sample(self._meter.devices):
            self._log.write("memory", **memory)

    def _report_failure(self, error: PacelineError) -> None:
        """Notify the coordinator. If that ends the run, save this worker's weights, which are the newest."""
        try:
            if self._client.is_connected and self.worker.finish(error):
                self.worker.save(self._folder)
        except PacelineError:
            pass  # The original error is the one to report.
        except Exception:
            logger.exception("could not save the weights after the script failed")


def _per_rank_seeder(rank: int) -> Callable[[], None]:
    """Return a callback that reseeds all data ranks but 0. The train function's `torch.manual_seed()` is kept."""
    before = torch.initial_seed()

    def reseed() -> None:
        if rank:
            with rng_state.RNG_LOCK:
                rng_state.seed(rng_state.derived_seed(now := torch.initial_seed(), rank), with_torch=False)
                if now == before:
                    torch.manual_seed((before + rank) % 2**63)

    return reseed


def run_worker(
    spec: ProcessSpec,
    find: Callable[[], Callable[[Any], Any]],
    log: EventLog,
    interrupts: Interrupts | None = None,
    folder: RunFolder | None = None,
    link: socket.socket | None = None,
    in_script: bool = False,
    mesh: RankMesh | None = None,
    lifecycle: LifecycleDriver | None = None,
) -> None:
    """Connect, run the train function that `find` returns, and leave the run. `in_script` means that an external
    launcher already runs the script in this process. An exception of the script is printed and raised as TrainError."""

    folder = folder or RunFolder(Path(spec.folder))
    is_guest = bool(link) and not in_script
    session = Session(spec, log, interrupts or Interrupts(), folder, link, Worker, is_guest, mesh, lifecycle)
    try:
        session.begin(in_script)
        with session.lifecycle.running_script():
            is_interrupted = _run(find, session)
        session.finish(session.is_guest and session.interrupts.was_received, is_interrupted)
    except KeyboardInterrupt:
        raise  # A second Ctrl-C skips the orderly exit.
    except BaseException as error:
        if not isinstance(error, PacelineError) and not is_broken_collective(mesh, error):
            traceback.print_exception(error)  # This is the script's output, not a diagnostic.
        failed = session.fail(error)
        raise failed from failed.__cause__
    finally:
        session.close()


@runs_script
def _run(find: Callable[[], Callable[[Any], Any]], session: Session) -> bool:
    """Run the train function, and return whether Ctrl-C has ended it. `sys.exit(0)` and a stopped run are no errors."""
    train = None
    try:
        train = find()
        session.before_script()
        train(session.worker)
    except KeyboardInterrupt:
        return True
    except Stopped:
        pass
    except SystemExit as leaving:
        if train is None or (leaving.code and not session.interrupts.was_received):
            raise
    return False
