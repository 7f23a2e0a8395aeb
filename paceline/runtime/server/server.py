"""A server's event loop: accept connections, and route messages to its shard and to the coordinator."""

from __future__ import annotations

import contextlib
import logging
import os
import secrets
import socket
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from paceline import __version__
from paceline.artifacts.checkpoints import uploads
from paceline.artifacts.checkpoints.checkpoint_folder import Checkpoint
from paceline.artifacts.checkpoints.owner import FolderOwner
from paceline.artifacts.events.event_log import EventLog
from paceline.artifacts.events.memory_use import MemorySampler
from paceline.artifacts.events.peak_memory import peak_bytes
from paceline.atomic_files import ARCHIVE
from paceline.atomic_files import link as link_file
from paceline.comm import transport
from paceline.comm.emulation.namespaces import TrafficCounter
from paceline.comm.transport import Link
from paceline.errors import FrameError, PacelineError, ServerLost, WayTooLarge, by_name
from paceline.job import Job
from paceline.protocol import messages as m
from paceline.protocol.lifecycle import closing
from paceline.protocol.membership.admission import CLOSED, Admission
from paceline.protocol.membership.leases import INCARNATIONS_PER_PROCESS, Member, name
from paceline.protocol.membership.log_locations import LogLocations
from paceline.protocol.messages import DECODER
from paceline.runtime.script.loading import SCRIPT_MODULE
from paceline.runtime.server.allreduce_relay import Relay
from paceline.runtime.server.connection_relay import ConnectionRelay, answer_request
from paceline.runtime.server.coordinator_driver import CoordinatorDriver
from paceline.runtime.server.machine_hub import MachineHub
from paceline.runtime.server.machine_relay import allocate_segment
from paceline.runtime.server.mirror_feed import MirrorFeed
from paceline.runtime.server.peer_state import FromWorker, Peer
from paceline.runtime.server.project_feed import ProjectFeed
from paceline.runtime.server.reception import Reception
from paceline.runtime.server.status_feed import StatusFeed

if TYPE_CHECKING:
    from paceline.runtime.server.shard_driver import ShardDriver

logger = logging.getLogger(__name__)

MAX_TICK_S = 2.5
"""Other timeouts must not wait for a long lease."""

FOR_SERVER = m.Relay | m.WriteFile | m.ReadFile | m.OfferSegment | FromWorker
"""Messages of workers that are not for the coordinator."""

BAD_MESSAGE_ERRORS = (ArithmeticError, LookupError, RuntimeError, TypeError, ValueError)
"""The errors that a message with invalid field values can cause."""


def import_shard_driver() -> type[ShardDriver]:
    """Import PyTorch and all else that a shard needs. That takes seconds, which a server without weights saves."""
    from paceline.runtime.server.shard_driver import ShardDriver

    return ShardDriver


class Server:
    """Hosts shard `index`, and the coordinator if `index` is 0. `load_script` is called before rebuilding an optimizer
    class that the script defines. Joining workers receive the `addresses` of all servers."""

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
        self._session = secrets.token_hex(8)
        self._log = log
        self._load_script = load_script
        self._folder = folder
        self._checkpoint = checkpoint
        own = admission.launched if admission.slots else job.workers
        self._logs = LogLocations(str(folder / "log"), job.servers.placement == "colocated", own, job.is_pooled)
        self._loop = transport.EventLoop()
        self._links: dict[Member, Link] = {}
        self._incarnations: dict[Member, int] = {("server", index): 0}
        self._primary: Link | None = None
        self._primary_access = "", b""
        self._closing = closing.Closing(own)
        self._on_checkpoint_done: Callable[[], object] = lambda: None
        self._ticked_s = 0.0
        self._traffic = [0, 0]
        self._load_logged_s, self._logged_idle_s = time.perf_counter(), 0.0
        self._memory = MemorySampler()
        self.interface: TrafficCounter | None = None
        """Counts traffic on an emulated host."""
        self._shard: ShardDriver | None = None
        self._shard_totals: dict[str, Any] = {"updates": 0, "apply_s": 0.0, "cpu_s": 0.0}
        self._coordinator: CoordinatorDriver | None = None
        self._owner = FolderOwner(folder, job.keep, self._soon)
        self._relay = Relay(self._links)
        self._connections = ConnectionRelay(self._loop, log, self._links, own, self._stop_if_deserted)
        self._reception: Reception | None = None
        self._hub: MachineHub | None = None
        self._mirrors: MirrorFeed | None = None
        self._project = ProjectFeed(job, folder, self._soon)
        if index == 0:
            if checkpoint is not None and checkpoint.manifest.archived:
                link_file(checkpoint.folder / ARCHIVE, folder / ARCHIVE)
            self._coordinator = CoordinatorDriver(
                job,
                self._logs,
                log,
                self._links,
                self._on_command,
                self._soon,
                self._schedule,
                self._stop,
                admission,
                folder,
                checkpoint,
                self._owner,
                self._session,
            )
            self._mirrors = self._coordinator.mirrors
            self._reception = Reception(job, self._session, folder, addresses, own, self._coordinator, self._links, log)
            if job.machines > 1:
                notices = self._connections.notices
                self._hub = MachineHub(job, folder, self._loop, log, self._coordinator, self._accept, notices)
            StatusFeed(self._coordinator, self._reception, self._hub, self._links, log).start(self._loop)
        self._loop.listen(listener, token, self._accept)

    def run(self, primary: str = "", token: bytes = b"") -> None:
        """Serve until the run ends, and raise its error if it failed. `primary` is the address of server 0."""
        if self._coordinator is not None:
            self._coordinator.arrive(("server", 0), 0, time.monotonic())
        else:
            sock = transport.connect(primary, token, self.job.start_s)
            self._primary = self._loop.attach(
                sock, DECODER, on_message=self._on_primary, on_closed=self._on_primary_closed
            )
            self._primary.peer, self._primary_access = transport.LivenessProbe(), (primary, token)
            self._primary.send(self._hello())
        self._loop.call_steadily(self.job.lease_s / 4, self._heartbeat)
        self._loop.call_every(min(self.job.lease_s / 4, MAX_TICK_S), self._tick)
        self._loop.call_every(1.0, self._log_load)
        self._loop.call_every(0.25, self._log.flush)
        try:
            self._loop.run()
        finally:
            self._owner.close()
            self._project.close()
            if self._coordinator is not None:
                with contextlib.suppress(OSError):  # Checkpoints have their own links to the archive.
                    (self._folder / ARCHIVE).unlink()
            self._log_end()
        if self.error is not None:
            raise self.error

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
            self._soon(self._coordinator.receive, ("server", 0), 0, m.Suspend(), time.monotonic())

    def request_checkpoint(self, done: Callable[[], object]) -> None:
        """Take a checkpoint, and call `done` once it is saved or given up. Thread-safe."""
        self._on_checkpoint_done = done
        self._notify(m.RequestCheckpoint())

    def _log_load(self) -> None:
        """Log the share of time since the last call that the event loop did not spend waiting."""
        now_s, idle_s = time.perf_counter(), self._loop.idle_s
        seconds = max(now_s - self._load_logged_s, 1e-9)
        busy = max(0.0, 1 - (idle_s - self._logged_idle_s) / seconds)
        self._load_logged_s, self._logged_idle_s = now_s, idle_s
        bytes_in, bytes_out = self._total_traffic()
        self._log.write("load", seconds=round(seconds, 3), busy=round(busy, 4), bytes_in=bytes_in, bytes_out=bytes_out)
        if memory := self._memory.sample():
            self._log.write("memory", **memory)

    def _log_end(self) -> None:
        self._log_refused()
        self._connections.notices.flush()
        bytes_in, bytes_out = self._total_traffic()
        self._log.write(
            "end",
            **self._shard_summary(),
            idle_s=round(self._loop.idle_s, 6),
            bytes_in=bytes_in,
            bytes_out=bytes_out,
            peak_bytes=peak_bytes(),
        )
        self._log.flush()

    def _total_traffic(self) -> tuple[int, int]:
        """Return the bytes received and sent."""
        if self.interface is not None:
            return self.interface.traffic()
        links = [*self._links.values(), *([self._primary] if self._primary else [])]
        bytes_in, bytes_out = (count + self._connections.copied_bytes for count in self._traffic)
        return bytes_in + sum(link.bytes_in for link in links), bytes_out + sum(link.bytes_out for link in links)

    def _log_refused(self) -> None:
        """Log rejected connections as one event, because there may be many."""
        if refused := self._loop.refused:
            self._log.write("refused", count=len(refused), last=str(refused[-1]))
            refused.clear()

    # Links to workers, and of server 0 to the others ------------------------------------------------------------------

    def _accept(self, sock: socket.socket) -> None:
        self._loop.attach(
            sock, DECODER, on_message=self._on_message, on_closed=self._on_closed, allocate=self._allocate
        )

    def _allocate(self, message: m.Message, nbytes: int) -> memoryview:
        if isinstance(message, m.WriteFile):
            return uploads.allocate(nbytes)
        if isinstance(message, m.Relay):
            return self._relay.allocate(nbytes)
        if isinstance(message, m.Segment) and self._hub is not None:
            return allocate_segment(nbytes)
        if self._shard is None:
            raise FrameError(f"{type(message).__name__} with a payload of {nbytes} bytes came before there is a model")
        return self._shard.allocate(message, nbytes)

    def _on_message(self, link: Link, message: m.Message, payload: memoryview | None) -> None:
        self._guarded(self._dispatch, link, message, payload if payload is not None else memoryview(b""))

    def _dispatch(self, link: Link, message: m.Message, payload: memoryview) -> None:
        peer: Peer | None = link.peer
        match message:
            case _ if self._hub is not None and (isinstance(message, m.MachineHello) or self._hub.owns(link)):
                self._hub.receive(link, message, payload)
            case m.Hello():
                self._on_hello(link, message)
            case m.Rejoin() if self._reception is not None:
                link.send(self._reception.answer_rejoin(message))
            case m.RelayRequest() if self.index == 0:
                self._connections.receive(link, message)
            case _ if peer is None and self.index == 0 and self._project.handles(message):
                self._project.receive(link, message)
            case m.NextCheckpoint() | m.ReadFile() if self._mirrors is not None and peer is None:
                self._mirrors.receive(link, message)
            case m.FindLeader(key) if self._reception is not None:
                link.send(self._reception.find_leader(key))
            case m.Version():
                link.send(m.Version(m.PROTOCOL, __version__))
            case m.Probe():
                link.send(message)
            case _ if peer is None:
                raise FrameError(f"{type(message).__name__} came before Hello")
            case m.Leader() if self._reception is not None:
                self._reception.add_leader(message)
            case _ if isinstance(message, FOR_SERVER):
                try:
                    self._serve(link, peer, message, payload)
                except BAD_MESSAGE_ERRORS as error:  # Drop only this peer's link.
                    raise FrameError(f"invalid {type(message).__name__}: {error!r}") from error
            case _ if self._coordinator is not None:
                self._coordinator.receive(peer.member, peer.incarnation, message, time.monotonic())

    def _serve(self, link: Link, peer: Peer, message: m.Message, payload: memoryview) -> None:
        """Handle a worker's request that does not involve the coordinator."""
        match message:
            case m.WriteFile():
                self._closing.on_upload(link)
                self._owner.receive(
                    (peer.member[1], peer.incarnation // INCARNATIONS_PER_PROCESS), message, payload, link.send
                )
            case m.ReadFile() if self._checkpoint is not None:
                link.send(self._checkpoint.read_chunk(message))
            case m.Relay():
                self._relay.receive(peer, message, payload)
            case m.OfferSegment(path, nbytes):
                link.send(m.SegmentMapped(peer.share(path, nbytes, self.job.shards)))
            case _ if isinstance(message, FromWorker) and self._shard is not None:
                self._shard.receive(link, message, payload)

    def _hello(self) -> m.Hello:
        return m.Hello("server", self.index, pid=os.getpid(), host=transport.host(), session=self._session)

    def _on_hello(self, link: Link, hello: m.Hello) -> None:
        if hello.incarnation < 0:
            if self._reception is None or hello.role != "worker":
                raise FrameError("only server 0 assigns slots, and only to workers")
            self._reception.admit(link, hello, self._checkpoint, self._on_hello)
            return
        member: Member = (hello.role, hello.index)
        if link.peer is not None:
            if (link.peer.member, link.peer.incarnation) != (member, hello.incarnation):
                raise FrameError("Hello came twice")
            link.send(self._hello())  # The worker was admitted over this link.
            return
        if not 0 <= hello.index < (self.job.max_workers if hello.role == "worker" else self.job.shards):
            raise FrameError(f"this job has no {name(member)}")
        link.pace(self.job.pace(hello.role, hello.index))
        known = self._incarnations.get(member, -1)
        if hello.lane:
            self._add_lane(link, hello, member)
            return
        if hello.incarnation <= known:  # A replaced process must not evict its successor.
            what = f"{name(member)} is already connected as incarnation {known}"
            link.send(m.Abort("WorkerLost", what, "start only one process for each rank"))
            return
        self._incarnations[member] = hello.incarnation
        link.peer = Peer(member, hello.incarnation, link, transport.LivenessProbe(hello.pid, hello.host))
        if (old := self._links.get(member)) is not None:  # If its peer's close was lost, it stays open for ever.
            self._closing.on_closed(old)
        self._links[member] = link
        if self._coordinator is not None:
            self._coordinator.arrive(member, hello.incarnation, time.monotonic(), has_lease=not link.is_tunnelled)
        link.send(self._hello())

    def _add_lane(self, link: Link, hello: m.Hello, member: Member) -> None:
        main = self._links.get(member)
        peer: Peer | None = main.peer if main is not None else None
        if peer is None or peer.incarnation != hello.incarnation or hello.lane != len(peer.lanes):
            raise FrameError(f"lane {hello.lane} of {name(member)} has no lane before it")
        peer.lanes.append(link)
        link.peer = peer
        link.send(self._hello())

    def _on_closed(self, link: Link, error: Exception | None) -> None:
        self._traffic[0] += link.bytes_in
        self._traffic[1] += link.bytes_out
        self._closing.on_closed(link)
        if self._hub is not None:
            self._hub.on_closed(link)
        if self._mirrors is not None:
            self._mirrors.on_closed(link)
        self._stop_if_deserted()
        peer: Peer | None = link.peer
        if peer is None:
            return
        if link is not peer.lanes[0]:
            if error is not None:  # After a clean close, the first lane may still have unread messages.
                peer.lanes[0].close(error)
            return
        if is_current := self._links.get(peer.member) is link:
            del self._links[peer.member]
        if is_current and self._hub is not None and peer.member[0] == "worker":
            self._hub.on_worker_gone()
        if self._coordinator is not None:
            reason = str(error) if error is not None else "its link closed"
            self._coordinator.close(peer.member, peer.incarnation, reason, time.monotonic())

    # The link to server 0 ---------------------------------------------------------------------------------------------

    def _on_primary(self, link: Link, message: m.Message, payload: memoryview | None) -> None:
        if isinstance(message, m.Hello):
            link.peer = transport.LivenessProbe(message.pid, message.host)
        elif isinstance(message, m.RelayRequest):
            answer_request(message, *self._primary_access, lambda sock: self._soon(self._accept, sock))
            return
        self._guarded(self._on_command, message)

    def _on_primary_closed(self, link: Link, error: Exception | None) -> None:
        reason = str(error) if error is not None else "it closed the link"
        self._stop(self._primary_lost(f"lost: {reason}"))

    def _primary_lost(self, how: str) -> ServerLost:
        return ServerLost(f"server 0 was {how}", f"see {self._logs.of(('server', 0))}; start the run again")

    def _notify(self, message: m.Message) -> None:
        """Send a message to the local or remote coordinator."""
        if self._coordinator is not None:
            self._soon(self._coordinator.receive, ("server", 0), 0, message, time.monotonic())
        elif self._primary is not None:
            self._primary.send(message)

    def _schedule(self, after_s: float, message: m.Message) -> None:
        self._loop.call_after(after_s, lambda: self._notify(message))

    def _on_command(self, message: m.Message) -> None:
        """Handle a message from the coordinator."""
        match message:
            case m.SetUpShard():
                self._set_up(message)
            case m.ClearShard():
                self._clear_shard()
            case m.Abort(error, what, fix):
                self.aborted = self._coordinator is None
                self._stop(by_name(error)(what, fix))
            case m.Shutdown():
                self._stop(None)
            case m.CheckpointDone(outcome):
                if outcome:
                    logger.info(outcome)
                self._on_checkpoint_done()
            case _ if self._shard is not None:
                self._shard.on_command(message)

    def _clear_shard(self) -> None:
        self._shard_totals, self._shard, self._checkpoint = self._shard_summary(), None, None
        for link in self._links.values():
            link.peer.forget_weights()

    def _shard_summary(self) -> dict[str, Any]:
        """Add up the work of this server's shards in all training phases."""
        current = self._shard.summary() if self._shard is not None else {}
        return {key: earlier + current.get(key, 0) for key, earlier in self._shard_totals.items()}

    def _set_up(self, setup: m.SetUpShard) -> None:
        own = any(o.cls.startswith(("__main__:", f"{SCRIPT_MODULE}:")) for o in setup.spec.optimizers)
        if self.job.via == "servers" and own:
            self._loop.run_blocking(self._load_script)
        driver_class = self._loop.run_blocking(import_shard_driver)
        self._shard = driver_class(
            self.index,
            self.job,
            setup,
            self._loop,
            self._links,
            self._notify,
            self._soon,
            self._folder,
            self._checkpoint,
        )
        self._notify(m.ShardReady())

    # Heartbeats -------------------------------------------------------------------------------------------------------

    def _heartbeat(self) -> None:
        """Send heartbeats, even during long computations: from server 0 to everyone, and from other servers to it."""
        for link in self._links.values() if self._primary is None else [self._primary]:
            if not link.is_tunnelled:
                link.send(m.Heartbeat())
            link.push_on()

    def _tick(self) -> None:
        """Check for timeouts. If this process was itself suspended, server 0 gets one more period."""
        now_s = time.monotonic()
        awake, self._ticked_s = now_s - self._ticked_s < self.job.lease_s / 2, now_s
        self._log_refused()
        if self._coordinator is not None:
            self._coordinator.tick(now_s)
        elif self._primary is not None:
            silent_s = now_s - self._primary.peer.seen_s(self._primary.last_received)
            if awake and silent_s > 2 * self.job.lease_s:
                self._stop(self._primary_lost(f"silent for {silent_s:.1f} s"))

    # Shutdown ---------------------------------------------------------------------------------------------------------

    def _soon(self, call: Callable[..., object], *args: Any) -> None:
        self._loop.call_soon(self._guarded, call, *args)

    def _guarded(self, call: Callable[..., object], *args: Any) -> None:
        """Make a call, and fail the run on any error but FrameError, for which the loop closes only that link."""
        try:
            call(*args)
        except FrameError:
            raise
        except Exception as error:
            if not isinstance(error, PacelineError):
                logger.exception("server %d failed", self.index)
            log = self._logs.of(("server", self.index))
            what = error.what if isinstance(error, PacelineError) else f"server {self.index}: {error!r}"
            failed = m.Failed(type(error).__name__, what, getattr(error, "fix", f"see {log}"))
            self._notify(failed)
            if self._primary is not None:
                self._stop(by_name(failed.error)(failed.what, failed.fix))

    def _stop(self, error: PacelineError | None) -> None:
        """Shut down once joined workers have completed their logs. Links that close from now on are not failures."""
        if not self._closing.has_begun:
            self.error = error
            self._closing.begin(self._links, error is None and self.index == 0, time.monotonic())
            if self._reception is not None:
                self._reception.will_restart = isinstance(error, ServerLost) and self.job.restarts_servers
                self._reception.will_restart |= isinstance(error, WayTooLarge)
            self._announce_close()
            if self._hub is not None:
                self._hub.stop(error)
            self._loop.call_after(closing.GRACE_S, self._stop_if_deserted)
            self._stop_if_deserted()

    def _stop_if_deserted(self) -> None:
        is_relaying = self._connections.is_busy or (self._hub is not None and self._hub.has_links)
        if self._closing.may_exit(is_relaying, time.monotonic()):
            self._loop.stop()

    def _announce_close(self) -> None:
        """Tell workers to expect the close of each data link, which can overtake the coordinator's last message."""
        for link in list(self._links.values()):
            for lane in link.peer.lanes[1:] if self.index == 0 else link.peer.lanes:
                lane.send(m.Shutdown())
