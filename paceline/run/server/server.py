"""A server of a run: build its parts, run them on one event loop, and shut them down.

Every server can hold a *shard*: a part of the weights and optimizer state, to which workers send gradients. Server 0,
the *primary*, also has the *coordinator*, which tracks the workers, assigns their batches and commands the shards. In a
run whose workers keep the weights themselves, that is its main job.

`run_server` creates a `Server` and calls `run`. The event loop then accepts connections, called *links*, and `Router`
passes each of their messages to one of the parts. The coordinator's commands arrive in `_on_command`, on other servers
through `PrimaryLink`. Every end of the run goes through `_stop`.

A process at the other end of a link is a *member*, such as `("worker", 3)`. Its *incarnation* increases whenever it
reconnects or is replaced. It may open several links, called *lanes*, to transfer tensors in parallel.
"""

import contextlib
import functools
import logging
import secrets
import socket
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from paceline.errors import FrameError, PacelineError, ServerLost, WayTooLarge, WrongWay, by_name
from paceline.job import Job
from paceline.launching.project.feed import ProjectFeed
from paceline.launching.relays.connection_relay import ConnectionRelay
from paceline.links import transport
from paceline.links.transport import Link
from paceline.protocol import messages as m
from paceline.protocol.lifecycle import closing
from paceline.protocol.membership.admission import CLOSED, Admission
from paceline.protocol.membership.leases import Member
from paceline.protocol.membership.log_locations import LogLocations
from paceline.protocol.messages import DECODER
from paceline.run.server.coordinator_driver import CoordinatorDriver
from paceline.run.server.load_log import LoadLog
from paceline.run.server.machine_hub import MachineHub
from paceline.run.server.peer_links import PeerLinks
from paceline.run.server.peer_state import Peer
from paceline.run.server.primary_link import PrimaryLink
from paceline.run.server.reception import Reception
from paceline.run.server.router import Router
from paceline.run.server.shard_host import ShardHost
from paceline.run.server.status_feed import StatusFeed
from paceline.store.checkpoints.checkpoint_folder import Checkpoint
from paceline.store.checkpoints.owner import FolderOwner
from paceline.store.events.event_log import EventLog
from paceline.utils.atomic_files import ARCHIVE
from paceline.utils.atomic_files import link as link_file

logger = logging.getLogger(__name__)

MAX_TICK_S = 2.5
"""Timeouts are checked four times in a lease, the time for which a process may be silent, but at least this often."""

SERVER_0: Member = ("server", 0)

SERVER_0_INCARNATION = 0
"""Server 0 shares a process with the coordinator, so it never reconnects to it."""


class Server:
    """Hosts shard `index`, and the coordinator if `index` is 0.

    Args:
        listener: The bound socket on which it accepts connections.
        token: The run's secret, which each connection must prove.
        load_script: Is called before rebuilding an optimizer class that the script defines.
        folder: The run folder.
        admission: How many workers the launcher starts itself, and how many may join.
        addresses: Those of all servers, which joining workers receive.
        checkpoint: The checkpoint from which the run resumes.

    Attributes:
        error: The error with which the run has ended, if any.
        aborted: Whether that error came from server 0, so that this server need not log it too.
    """

    def __init__(
        self,
        index: int,
        job: Job,
        listener: socket.socket,
        token: bytes,
        log: EventLog,
        load_script: Callable[[], object],
        folder: Path,
        admission: Admission = CLOSED,
        addresses: Sequence[str] = (),
        checkpoint: Checkpoint | None = None,
    ) -> None:
        self.index = index
        self.job = job
        self.error: PacelineError | None = None
        self.aborted = False
        self._log = log
        self._folder = folder
        self._session = secrets.token_hex(8)
        can_workers_join = admission.slots > 0
        self._launched = admission.launched if can_workers_join else job.workers
        """The number of workers that the launcher starts itself. Any others *join*, as with `paceline join`."""
        is_colocated = job.servers.placement == "colocated"
        self._logs = LogLocations(str(folder / "log"), is_colocated, self._launched, job.is_pooled)
        self._on_checkpoint_done: Callable[[], object] = lambda: None

        self._loop = transport.EventLoop()
        self._closing = closing.Closing(self._launched)
        """Decides when the server may exit."""
        self._peers = PeerLinks(index, job, session=self._session, closing=self._closing, on_arrival=self._on_arrival)
        self._links = self._peers.links
        """The first lane of each connected member."""
        self._shard = ShardHost(
            index,
            job,
            loop=self._loop,
            links=self._links,
            notify=self._tell_coordinator,
            soon=self._soon,
            load_script=load_script,
            folder=folder,
            checkpoint=checkpoint,
        )
        self._owner = FolderOwner(folder, job.keep, self._soon)
        """Stores the files that workers upload to the run folder."""
        self._connections = ConnectionRelay(
            self._loop, log, links=self._links, launched=self._launched, on_closed=self._exit_if_unneeded
        )
        """Connects two processes that cannot reach each other."""
        self._project = ProjectFeed(job, folder, self._soon)
        """Sends the project's files to a machine that is about to join."""
        self.load_log = LoadLog(self._loop, log, connections=self._connections, open_links=self._open_links)
        """Logs this server's load and traffic."""

        self._link_to_primary: PrimaryLink | None = None
        """The link to server 0. The other servers have it once they run."""
        self._coordinator: CoordinatorDriver | None = None
        """Only server 0 has this and the next two, so the methods test it to find out whether they run there."""
        self._reception: Reception | None = None
        """Gives joining workers their index."""
        self._hub: MachineHub | None = None
        """Groups machines into workers, if one worker spans several machines."""
        if index == 0:
            self._become_primary(admission, addresses, checkpoint)
        self._router = Router(
            job,
            peers=self._peers,
            shard=self._shard,
            owner=self._owner,
            closing=self._closing,
            connections=self._connections,
            project=self._project,
            coordinator=self._coordinator,
            reception=self._reception,
            hub=self._hub,
        )
        self._loop.listen(listener, token, self._accept)

    def _become_primary(self, admission: Admission, addresses: Sequence[str], checkpoint: Checkpoint | None) -> None:
        """Build the parts that only server 0 has."""
        # The archive holds the frozen weights. It is written once, and each checkpoint has a hard link to it.
        if checkpoint is not None and checkpoint.manifest.archived:
            link_file(checkpoint.folder / ARCHIVE, self._folder / ARCHIVE)
        self._coordinator = CoordinatorDriver(
            self.job,
            logs=self._logs,
            log=self._log,
            links=self._links,
            on_command=self._on_command,
            soon=self._soon,
            schedule=self._tell_coordinator_after,
            end=self._stop,
            admission=admission,
            folder=self._folder,
            checkpoint=checkpoint,
            owner=self._owner,
            session=self._session,
        )
        self._reception = Reception(
            self.job,
            session=self._session,
            folder=self._folder,
            addresses=addresses,
            launched=self._launched,
            coordinator=self._coordinator,
            links=self._links,
            log=self._log,
        )
        if self.job.machines > 1:
            self._hub = MachineHub(
                self.job,
                folder=self._folder,
                loop=self._loop,
                log=self._log,
                driver=self._coordinator,
                accept=self._accept,
                notices=self._connections.notices,
            )
        status = StatusFeed(self._coordinator, self._reception, hub=self._hub, links=self._links, log=self._log)
        status.start(self._loop)

    def run(self, primary: str = "", token: bytes = b"") -> None:
        """Serve until the run ends, and raise its error if it failed. `primary` is the address of server 0."""
        if self._coordinator is not None:
            self._coordinator.arrive(SERVER_0, incarnation=SERVER_0_INCARNATION, now_s=time.monotonic())
        else:
            self._connect_to_primary(primary, token)
        self._loop.call_steadily(self.job.lease_s / 4, self._heartbeat)
        self._loop.call_every(min(self.job.lease_s / 4, MAX_TICK_S), self._tick)
        self._loop.call_every(1.0, self.load_log.write_load)
        self._loop.call_every(0.25, self._log.flush)
        try:
            self._loop.run()
        finally:
            self._owner.close()
            self._project.close()
            if self._coordinator is not None:
                with contextlib.suppress(OSError):  # Checkpoints have their own hard links to the archive.
                    (self._folder / ARCHIVE).unlink()
            self.load_log.write_end(self._shard.summary())
        if self.error is not None:
            raise self.error

    def _connect_to_primary(self, address: str, token: bytes) -> None:
        self._link_to_primary = PrimaryLink(
            address,
            token,
            job=self.job,
            loop=self._loop,
            logs=self._logs,
            on_command=functools.partial(self._guarded, self._on_command),
            on_socket=functools.partial(self._soon, self._accept),
            on_lost=self._stop,
        )
        self._link_to_primary.link.send(self._peers.own_hello())

    # For the process that hosts the server ----------------------------------------------------------------------------

    def report_training_to(self, listener: Callable[[bool], object]) -> None:
        """Let server 0 say whether any worker trains, whenever one joins or leaves."""
        if self._coordinator is not None:
            self._coordinator.on_training = listener

    def interrupt(self) -> None:
        """Stop the run as Ctrl-C would. Thread-safe."""
        if self._coordinator is not None:
            self._soon(self._coordinator.interrupt)

    def suspend(self) -> None:
        """Checkpoint and stop the run. Thread-safe."""
        if self._coordinator is not None:
            self._tell_coordinator(m.Suspend())

    def request_checkpoint(self, done: Callable[[], object]) -> None:
        """Take a checkpoint, and call `done` once it is saved or given up. Thread-safe."""
        self._on_checkpoint_done = done
        self._tell_coordinator(m.RequestCheckpoint())

    # The links that this server accepts -------------------------------------------------------------------------------

    def _accept(self, sock: socket.socket) -> None:
        self._loop.attach(
            sock, DECODER, on_message=self._on_message, on_closed=self._on_closed, allocate=self._router.allocate
        )

    def _on_message(self, link: Link, message: m.Message, payload: memoryview | None) -> None:
        self._guarded(self._router.dispatch, link, message, payload if payload is not None else memoryview(b""))

    def _on_arrival(self, link: Link) -> None:
        """Tell the coordinator that a worker or server has identified itself."""
        if self._coordinator is not None:
            peer: Peer = link.peer
            # A *tunnelled* link has no network connection of its own: its messages travel inside a machine's link to
            # the hub. That link has the heartbeats, so the silence of this one means nothing.
            self._coordinator.arrive(peer.member, peer.incarnation, time.monotonic(), has_lease=not link.is_tunnelled)

    def _on_closed(self, link: Link, error: Exception | None) -> None:
        """Tell every part that may know this link."""
        self.load_log.on_closed(link)
        self._closing.on_closed(link)
        if self._hub is not None:
            self._hub.on_closed(link)
        if self._coordinator is not None:
            self._coordinator.mirrors.on_closed(link)  # Mirrors are machines that keep copies of the checkpoints.
        self._exit_if_unneeded()
        if link.peer is not None:
            self._on_lane_closed(link, link.peer, error)

    def _on_lane_closed(self, link: Link, peer: Peer, error: Exception | None) -> None:
        """Handle the end of one of a process's parallel links. The process counts as gone when its first one ends."""
        first_lane = peer.lanes[0]
        if link is not first_lane:
            # An error on any lane ends the process's connection. After a clean close, the first lane stays open,
            # because it may still have unread messages.
            if error is not None:
                first_lane.close(error)
            return
        was_current = self._peers.remove(link)  # This is False if a later incarnation has replaced the link.
        role, _ = peer.member
        if was_current and role == "worker" and self._hub is not None:
            self._hub.on_worker_gone()
        if self._coordinator is not None:
            reason = str(error) if error is not None else "its link closed"
            self._coordinator.close(peer.member, peer.incarnation, reason, time.monotonic())

    def _open_links(self) -> list[Link]:
        links = list(self._links.values())
        if self._link_to_primary is not None:
            links.append(self._link_to_primary.link)
        return links

    # Talking to the coordinator ---------------------------------------------------------------------------------------

    def _tell_coordinator(self, message: m.Message) -> None:
        """Send a message to the local or remote coordinator."""
        if self._coordinator is not None:
            self._soon(self._coordinator.receive, SERVER_0, SERVER_0_INCARNATION, message, time.monotonic())
        elif self._link_to_primary is not None:
            self._link_to_primary.link.send(message)

    def _tell_coordinator_after(self, delay_s: float, message: m.Message) -> None:
        self._loop.call_after(delay_s, lambda: self._tell_coordinator(message))

    def _on_command(self, message: m.Message) -> None:
        """Handle a message from the coordinator."""
        match message:
            case m.SetUpShard():
                self._shard.set_up(message)
            case m.ClearShard():
                self._shard.clear()
            case m.Abort(error_name, what, fix):
                self.aborted = self._coordinator is None
                error_class = by_name(error_name)
                self._stop(error_class(what, fix))
            case m.Shutdown():
                self._stop(None)
            case m.CheckpointDone(outcome):
                if outcome:
                    logger.info(outcome)
                self._on_checkpoint_done()
            case _ if self._shard.driver is not None:
                self._shard.driver.on_command(message)

    # Timers -----------------------------------------------------------------------------------------------------------

    def _heartbeat(self) -> None:
        """Send heartbeats from server 0 to everyone, and from the other servers to it.

        This runs in a thread of its own, so that it continues while the event loop is in a long computation. The
        thread holds the loop's lock, and a failed send closes its link only later, so `_links` cannot change meanwhile.
        """
        links = self._links.values() if self._link_to_primary is None else [self._link_to_primary.link]
        for link in links:
            if not link.is_tunnelled:
                link.send(m.Heartbeat())
            # The heartbeat may be queued behind a half-written message, which the busy event loop would not continue.
            link.push_on()

    def _tick(self) -> None:
        """Check for timeouts."""
        now_s = time.monotonic()
        self.load_log.write_refused()
        if self._coordinator is not None:
            self._coordinator.tick(now_s)
        elif self._link_to_primary is not None:
            self._link_to_primary.check_alive(now_s)

    # Errors and shutdown ----------------------------------------------------------------------------------------------

    def _soon(self, call: Callable[..., object], *args: Any) -> None:
        """Queue a guarded call for the event loop. Thread-safe."""
        self._loop.call_soon(self._guarded, call, *args)

    def _guarded(self, call: Callable[..., object], *args: Any) -> None:
        """Make a call, and fail the run on any error but FrameError, for which the loop closes only that link."""
        try:
            call(*args)
        except FrameError:
            raise
        except Exception as error:
            self._fail(error)

    def _fail(self, error: Exception) -> None:
        """Report this server's error to the coordinator, which ends the run."""
        if isinstance(error, PacelineError):
            what = error.what
        else:
            logger.error("server %d failed", self.index, exc_info=error)
            what = f"server {self.index}: {error!r}"
        log_file = self._logs.of(("server", self.index))
        failed = m.Failed(type(error).__name__, what, getattr(error, "fix", f"see {log_file}"))
        self._tell_coordinator(failed)
        if self._link_to_primary is not None:  # Server 0 keeps running until its coordinator has told everyone.
            self._stop(by_name(failed.error)(failed.what, failed.fix))

    def _stop(self, error: PacelineError | None) -> None:
        """Begin to shut down. Links that close from now on are not failures.

        Workers that have joined may still be writing their last events, which the run's summary needs. The server
        waits for their links to close, for at most `GRACE_S`.
        """
        if self._closing.has_begun:  # The first reason counts.
            return
        self.error = error
        has_run_finished = error is None and self.index == 0
        self._closing.begin(self._links, has_finished=has_run_finished, now_s=time.monotonic())
        if self._reception is not None:
            # The launcher answers these errors with a restart, so workers that arrive meanwhile should try again.
            resumes_after_loss = isinstance(error, ServerLost) and self.job.restarts_servers
            # A *way* is how several machines divide the work. After a restart they choose a smaller or a right one.
            needs_other_way = isinstance(error, WayTooLarge | WrongWay)
            self._reception.will_restart = resumes_after_loss or needs_other_way
        self._peers.announce_close()
        if self._hub is not None:
            self._hub.stop(error)
        self._loop.call_after(closing.GRACE_S, self._exit_if_unneeded)
        self._exit_if_unneeded()

    def _exit_if_unneeded(self) -> None:
        """After `_stop`, end the event loop if no process needs this server any more, or the grace period is over."""
        has_machines = self._hub is not None and self._hub.has_links
        is_relaying = self._connections.is_busy or has_machines
        if self._closing.may_exit(is_relaying, time.monotonic()):
            self._loop.stop()
