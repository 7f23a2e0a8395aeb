"""Acquire a slot in a served run, and turn the running script into its worker."""

import atexit
import contextlib
import os
import socket
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from paceline.client.interrupts import Interrupts
from paceline.client.join_handshake import download_checkpoint, request_slot
from paceline.client.run_files import RemoteRunFolder, RunFolder
from paceline.errors import CheckpointUnusable, JobError, PacelineError, Suspended, exit_message
from paceline.launching.cluster import invitation
from paceline.launching.processes.setup import configure_process
from paceline.launching.processes.spec import ProcessSpec
from paceline.links import transport
from paceline.protocol import messages as m
from paceline.protocol.membership.leases import INCARNATIONS_PER_PROCESS
from paceline.run.session.lifecycle_driver import LifecycleDriver
from paceline.run.session.worker_session import Session, run_worker
from paceline.split.mesh import RankMesh
from paceline.split.ranks.lifetime import GroupLifetime
from paceline.store.checkpoints import checkpoint_folder
from paceline.store.events.event_log import EventLog
from paceline.train.worker import Joined


def begin(
    joined: JoinedRank,
    is_guest: bool = True,
    then: Callable[[], object] = lambda: None,
    on_exit_error: Callable[[PacelineError], object] = lambda _: None,
    interrupts: Interrupts | None = None,
    is_harmless: Callable[[BaseException], bool] = lambda _: False,
) -> Joined:
    """Turn the running script into the joined worker. `then` is called once it has finished or was suspended, and
    `on_exit_error` if leaving fails at interpreter exit. After an error that `is_harmless`, it leaves as usual."""
    spec, link, folder, log = joined.slot
    interrupts = interrupts or Interrupts()
    session = Session(spec, log, interrupts, folder, link, Joined, is_guest, joined.mesh, joined.lifecycle)
    worker = session.worker
    assert isinstance(worker, Joined)
    lifetime = _ScriptLifetime(session, joined, then, on_exit_error, is_harmless)
    worker._leave = lifetime.leave  # noqa: SLF001
    try:
        session.begin(in_script=True)
    except BaseException:
        session.close()
        joined.close()
        raise
    lifetime.begin()
    return worker


class Slot(NamedTuple):
    """A granted worker slot, with the connection that requested it and access to the run's files."""

    spec: ProcessSpec
    link: socket.socket | None
    """None for the followers of a multi-rank worker."""
    folder: RunFolder
    log: EventLog

    @contextlib.contextmanager
    def released_on_error(self) -> Iterator[None]:
        """Free the slot for another worker if the block raises."""
        try:
            yield
        except BaseException:
            self.log.close()
            self.folder.close()
            if self.link is not None:
                self.link.close()
            raise


class JoinedRank(NamedTuple):
    """This process's part in a joined worker: the slot, and the `group` if the worker has several ranks."""

    slot: Slot
    group: GroupLifetime | None = None
    lifecycle: LifecycleDriver | None = None
    """Set if this process answers signals before or after its session too."""

    @property
    def mesh(self) -> RankMesh | None:
        return None if self.group is None else self.group.mesh

    def run(self, find: Callable[[], Callable[[Any], Any]], interrupts: Interrupts, in_script: bool = False) -> None:
        """Call `run_worker`, and close."""
        spec, link, folder, log = self.slot
        with contextlib.closing(self):
            run_worker(spec, find, log, interrupts, folder, link, in_script, self.mesh, self.lifecycle)

    def close(self) -> None:
        self.slot.log.close()
        if self.group is not None:
            self.group.close()


class MachinesRequired(JobError):
    """The run's workers consist of several `machines`, which must meet before they take a slot."""

    welcome: m.Welcome


def has_run_folder(welcome: m.Welcome) -> bool:
    """Return whether this process can write to the run's folder."""
    return welcome.host == transport.host() and os.access(f"{welcome.folder}/events", os.W_OK)


def acquire_slot(
    where: str, rank: int = -1, link: socket.socket | None = None, leads_machines: bool = False, processes: int = 0
) -> Slot:
    """Perform the join handshake, and fetch the checkpoint if a remote run is resuming. Raises MachinesRequired."""
    found = invitation.find(where)
    asked_s = time.time()
    link, welcome = request_slot(found.address, found.token, rank, link, leads_machines, processes)
    if welcome.run:
        link.close()
        required = MachinesRequired(f"the run has machines = {welcome.job['machines']}", "use `paceline join`")
        required.welcome = welcome
        raise required
    skew_s = welcome.time_s - (asked_s + time.time()) / 2
    is_local = has_run_folder(welcome)
    folder = RunFolder(Path(welcome.folder)) if is_local else RemoteRunFolder()
    checkpoint = ""
    if welcome.checkpoint >= 0:
        checkpoint = str(
            checkpoint_folder.folder_of(folder.path, welcome.checkpoint)
            if is_local
            else download_checkpoint(link, welcome, folder.path)
        )
    spec = ProcessSpec(
        role="worker",
        index=welcome.index,
        incarnation=welcome.incarnation // INCARNATIONS_PER_PROCESS,
        job=welcome.job,
        addresses=transport.as_reached(welcome.addresses, found.address),
        token=found.token,
        folder=welcome.folder if is_local else f"{transport.host_of(found.address)}:{welcome.folder}",
        threads=configure_process(welcome.job["threads"], keeps_memory=not leads_machines),
        checkpoint=checkpoint,
        session=welcome.session,
        local_rank=welcome.local_rank,
        memory_restarts=welcome.memory_restarts,
        is_restart=welcome.is_restart,
        precautions=welcome.precautions,
        may_return=welcome.may_return,
    )
    records = folder.append_path(f"events/worker-{spec.index}.jsonl")
    return Slot(spec, link, folder, EventLog(records, time.time if is_local else lambda: time.time() + skew_s))


class _ScriptLifetime:
    """Ends a session exactly once: on request, or at interpreter exit."""

    def __init__(
        self,
        session: Session,
        joined: JoinedRank,
        then: Callable[[], object],
        on_exit_error: Callable[[PacelineError], object],
        is_harmless: Callable[[BaseException], bool],
    ) -> None:
        self._session = session
        self._then = then
        self._is_harmless = is_harmless
        self._on_exit_error = on_exit_error
        self._joined = joined
        self._handlers = contextlib.ExitStack()
        self._process = os.getpid()
        self._is_over = False

    def begin(self) -> None:
        self._handlers.enter_context(self._session.lifecycle.running_script())
        atexit.register(self._at_exit)

    def leave(self, error: BaseException | None) -> None:
        """Leave the run, reporting the script's `error` if any. Raises the run's error if it has failed."""
        if self._is_over or os.getpid() != self._process:  # A forked child is not a worker.
            return
        self._is_over = True
        atexit.unregister(self._at_exit)
        self._handlers.close()  # From here on, Ctrl-C exits immediately.
        session = self._session
        try:
            if (
                error is None
                or isinstance(error, KeyboardInterrupt)
                or (isinstance(error, SystemExit) and not error.code)
                or self._is_harmless(error)
            ):
                session.finish(early=session.is_guest and isinstance(error, KeyboardInterrupt))
            else:
                failed = session.fail(error)
                if isinstance(failed, CheckpointUnusable):
                    raise failed  # The script's own error would end the process, which must restart with the run.
                if isinstance(error, Suspended):
                    with contextlib.suppress(Suspended):
                        self._then()
                self._then = lambda: None
        except PacelineError as ended:
            session.fail(ended)
            raise
        finally:
            session.close()
            self._joined.close()
        self._then()

    def _at_exit(self) -> None:
        """Leave the run. `sys.last_value` holds the script's uncaught exception, if any."""
        try:
            self.leave(getattr(sys, "last_value", None))
        except PacelineError as ended:
            self._on_exit_error(ended)
            print(exit_message(ended), file=sys.stderr, flush=True)
            os._exit(ended.exit_code)
