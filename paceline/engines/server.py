"""A server process: its links, and who is at their other ends. `shard_host.py` has what it does with the model,
`sequencer_host.py` the sequencer, which runs on server 0."""

from __future__ import annotations

import contextlib
import os
import socket
import time
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import msgspec

from paceline import cuts, wire
from paceline import job as jobs
from paceline.cuts import Cut
from paceline.engines.incoming import Incoming
from paceline.engines.peer import Peer
from paceline.engines.relay import Relay
from paceline.engines.script import SCRIPT_MODULE
from paceline.engines.sequencer_host import SequencerHost
from paceline.engines.shard_host import FromWorker, ShardHost
from paceline.errors import FrameError, NoPlace, PacelineError, ServerLost, by_name
from paceline.files import ARCHIVE
from paceline.files import link as link_file
from paceline.job import Job
from paceline.members.door import CLOSED, Door
from paceline.members.logs import Logs
from paceline.members.roster import LIVES, Member, name
from paceline.network.namespaces import Interface
from paceline.protocol import messages as m
from paceline.protocol.messages import DECODER
from paceline.watch.events import EventLog
from paceline.watch.peak import peak_bytes
from paceline.wire import Link

RECORDS_S = 4.0
"""How long the last records of workers on other hosts are waited for."""

FOR_SERVER = m.Relay | m.Write | m.Read | m.Share | FromWorker
"""Messages of workers that are not for the coordinator."""

OF_THE_PEER = (ArithmeticError, LookupError, RuntimeError, TypeError, ValueError)
"""What it raises to take a message whose numbers cannot be."""


class Server:
    """Server `index` of a job: one shard, and the sequencer where `index` is 0. `load_script` is called
    before an optimizer class that the script defines is looked up. Who joins through the `door` is told the
    `addresses` of all servers. The run goes on from `cut`, if there is one."""

    def __init__(
        self,
        index: int,
        job: Job,
        listener: socket.socket,
        token: bytes,
        log: EventLog,
        load_script: Callable[[], object],
        folder: Path,
        door: Door = CLOSED,
        addresses: Sequence[str] = (),
        cut: Cut | None = None,
    ) -> None:
        self.index = index
        self.job = job
        self.error: PacelineError | None = None
        self.aborted = False
        self._log = log
        self._load_script = load_script
        self._folder = folder
        self._addresses = tuple(addresses)
        self._cut = cut
        own = door.own if door.places else job.workers
        self._logs = Logs(str(folder / "log"), job.servers.placement == "colocated", own)
        self._loop = wire.Loop()
        self._links: dict[Member, Link] = {}
        self._newest: dict[Member, int] = {("server", index): 0}
        self._home: Link | None = None
        self._is_over = False
        self._ticked_s = 0.0
        self._traffic = [0, 0]
        self.interface: Interface | None = None
        """Counts the bytes, where this process has a host of its own."""
        self._shard: ShardHost | None = None
        self._sequencer: SequencerHost | None = None
        self._incoming = Incoming(folder, self._soon)
        self._relay = Relay(self._links)
        self._writers: set[Link] = set()
        if index == 0:
            if cut is not None and cut.manifest.archived:
                link_file(cut.folder / ARCHIVE, folder / ARCHIVE)
            self._sequencer = SequencerHost(
                job, self._logs, log, self._links, self._obey, self._soon, self._remind, self._stop, door, folder, cut
            )
        self._loop.listen(listener, token, self._accept)

    def run(self, home: str = "", token: bytes = b"") -> None:
        """Serve until the run ends; `home` is the address of server 0. Raises what ended the run."""
        if self._sequencer is not None:
            self._sequencer.arrive(("server", 0), 0, self._now())
        else:
            sock = wire.connect(home, token, self.job.start_s)
            self._home = self._loop.attach(sock, DECODER, on_message=self._on_home, on_closed=self._on_home_closed)
            self._home.peer = wire.Pulse()
            self._home.send(self._hello())
        self._loop.call_steadily(self.job.lease_s / 4, self._beat)
        self._loop.call_every(self.job.lease_s / 4, self._tick)
        self._loop.call_every(0.25, self._log.flush)
        try:
            self._loop.run()
        finally:
            self._incoming.close()
            if self.index == 0:
                with contextlib.suppress(OSError):  # Checkpoints have their own links to the archive.
                    (self._folder / ARCHIVE).unlink()
            self._log_end()
        if self.error is not None:
            raise self.error

    def interrupt(self) -> None:
        """The user wants the run to end. From any thread."""
        if self._sequencer is not None:
            self._soon(self._sequencer.interrupt)

    def suspend(self) -> None:
        """The run is to be saved, and to end. From any thread."""
        if self._sequencer is not None:
            self._soon(self._sequencer.hear, ("server", 0), 0, m.Suspend(), self._now())

    def _log_end(self) -> None:
        self._log_refused()
        bytes_in, bytes_out = self._passed()
        self._log.write(
            "end",
            **(self._shard.summary() if self._shard is not None else {"updates": 0, "apply_s": 0.0, "cpu_s": 0.0}),
            idle_s=round(self._loop.idle_s, 6),
            bytes_in=bytes_in,
            bytes_out=bytes_out,
            peak_bytes=peak_bytes(),
        )
        self._log.flush()

    def _passed(self) -> tuple[int, int]:
        """Bytes received and sent on all links; on a host of its own, all that has passed its interface."""
        if self.interface is not None:
            return self.interface.traffic()
        links = [*self._links.values(), *([self._home] if self._home else [])]
        bytes_in, bytes_out = self._traffic
        return bytes_in + sum(link.bytes_in for link in links), bytes_out + sum(link.bytes_out for link in links)

    def _log_refused(self) -> None:
        """Say who was refused at the door since the last time; not each one, since they may be many."""
        if refused := self._loop.refused:
            self._log.write("refused", count=len(refused), last=str(refused[-1]))
            refused.clear()

    # Links to workers, and of server 0 to the others ------------------------------------------------------------------

    def _accept(self, sock: socket.socket) -> None:
        self._loop.attach(
            sock,
            DECODER,
            on_message=self._on_message,
            on_closed=self._on_closed,
            allocate=self._allocate,
        )

    def _allocate(self, message: m.Message, nbytes: int) -> memoryview:
        if isinstance(message, m.Write):
            return self._incoming.allocate(nbytes)
        if isinstance(message, m.Relay):
            return self._relay.allocate(nbytes)
        if self._shard is None:
            raise FrameError(f"{type(message).__name__} with a payload of {nbytes} bytes came before there is a model")
        return self._shard.allocate(message, nbytes)

    def _on_message(self, link: Link, message: m.Message, payload: memoryview | None) -> None:
        self._try(self._take, link, message, payload if payload is not None else memoryview(b""))

    def _take(self, link: Link, message: m.Message, payload: memoryview) -> None:
        peer: Peer | None = link.peer
        match message:
            case m.Hello():
                self._greet(link, message)
            case _ if peer is None:
                raise FrameError(f"{type(message).__name__} came before Hello")
            case m.Probe():
                link.send(message)
            case _ if isinstance(message, FOR_SERVER):
                try:
                    self._serve(link, peer, message, payload)
                except OF_THE_PEER as error:  # which did not mean that: it loses its link, and nobody else anything
                    raise FrameError(f"{type(message).__name__} that makes no sense: {error!r}") from error
            case _ if self._sequencer is not None:
                self._sequencer.hear(peer.member, peer.incarnation, message, self._now())

    def _serve(self, link: Link, peer: Peer, message: m.Message, payload: memoryview) -> None:
        """Give a worker, or take, what is kept here."""
        match message:
            case m.Write():
                self._writers.add(link)
                self._incoming.take((peer.member[1], peer.incarnation // LIVES), message, payload, link.send)
            case m.Read(file, start) if self._cut is not None:
                link.send(m.Found(*cuts.part(self._cut, file, start)))
            case m.Relay():
                self._relay.take(peer, message, payload)
            case m.Share(path, nbytes):
                link.send(m.Shared(peer.share(path, nbytes, self.job.shards)))
            case _ if isinstance(message, FromWorker) and self._shard is not None:
                self._shard.take(link, message, payload)

    def _hello(self) -> m.Hello:
        return m.Hello("server", self.index, pid=os.getpid(), host=wire.host())

    def _greet(self, link: Link, hello: m.Hello) -> None:
        if hello.incarnation < 0:
            self._take_in(link, hello)
            return
        member: Member = (hello.role, hello.index)
        if link.peer is not None:
            if (link.peer.member, link.peer.incarnation) != (member, hello.incarnation):
                raise FrameError("Hello came twice")
            link.send(self._hello())  # to one that was given its place over this link
            return
        if not 0 <= hello.index < (self.job.places if hello.role == "worker" else self.job.shards):
            raise FrameError(f"this job has no {name(member)}")
        link.pace(self.job.pace(hello.role, hello.index))
        known = self._newest.get(member, -1)
        if hello.lane:
            self._add_lane(link, hello, member)
            return
        if hello.incarnation <= known:  # a process that was replaced: it must not take its successor's place
            what = f"{name(member)} is already here, as incarnation {known}"
            link.send(m.Abort("WorkerLost", what, "only one process may have this place"))
            return
        self._newest[member] = hello.incarnation
        link.peer = Peer(member, hello.incarnation, link, wire.Pulse(hello.pid, hello.host))
        self._links[member] = link
        if self._sequencer is not None:
            self._sequencer.arrive(member, hello.incarnation, self._now())
        link.send(self._hello())

    def _take_in(self, link: Link, hello: m.Hello) -> None:
        """A worker joins by itself: give it a place, and tell it all that it must know."""
        if self._sequencer is None or hello.role != "worker":
            raise FrameError("only server 0 gives out places, and only to workers")
        try:
            index, incarnation = self._sequencer.place(hello.index)
        except NoPlace as error:
            link.send(m.Abort(type(error).__name__, error.what, error.fix))
            return
        self._greet(link, msgspec.structs.replace(hello, index=index, incarnation=incarnation))
        link.send(
            m.Welcome(
                index,
                incarnation,
                jobs.to_table(self.job),
                self._addresses,
                str(self._folder),
                wire.host(),
                time.time(),
                self._cut.manifest.number if self._cut is not None and self._sequencer.is_gathering else -1,
            )
        )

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
        self._writers.discard(link)
        if self._is_over and not self._writers:
            self._loop.stop()
        peer: Peer | None = link.peer
        if peer is None:
            return
        if link is not peer.lanes[0]:
            if error is not None:  # else the first lane comes to its own end, with what is still to be read there
                peer.lanes[0].close(error)
            return
        if self._links.get(peer.member) is link:
            del self._links[peer.member]
        if self._sequencer is not None:
            reason = str(error) if error is not None else "its link closed"
            self._sequencer.close(peer.member, peer.incarnation, reason, self._now())

    # The link to server 0 ---------------------------------------------------------------------------------------------

    def _on_home(self, link: Link, message: m.Message, payload: memoryview | None) -> None:
        if isinstance(message, m.Hello):
            link.peer = wire.Pulse(message.pid, message.host)
        self._try(self._obey, message)

    def _on_home_closed(self, link: Link, error: Exception | None) -> None:
        reason = str(error) if error is not None else "it closed the link"
        self._stop(self._home_lost(f"lost: {reason}"))

    def _home_lost(self, how: str) -> ServerLost:
        return ServerLost(f"server 0 was {how}", f"see {self._logs.of(('server', 0))}; start the run again")

    def _tell(self, message: m.Message) -> None:
        """Tell the sequencer, wherever it is."""
        if self._sequencer is not None:
            self._soon(self._sequencer.hear, ("server", 0), 0, message, self._now())
        elif self._home is not None:
            self._home.send(message)

    def _remind(self, after_s: float, message: m.Message) -> None:
        """Tell the sequencer after so many seconds."""
        self._loop.call_after(after_s, lambda: self._tell(message))

    def _obey(self, message: m.Message) -> None:
        """The sequencer says something to this server."""
        match message:
            case m.Setup():
                self._set_up(message)
            case m.Abort(error, what, fix):
                self.aborted = self._sequencer is None
                self._stop(by_name(error)(what, fix))
            case m.Close():
                self._stop(None)
            case _ if self._shard is not None:
                self._shard.obey(message)

    def _set_up(self, setup: m.Setup) -> None:
        own = any(o.cls.startswith(("__main__:", f"{SCRIPT_MODULE}:")) for o in setup.spec.optimizers)
        if self.job.via == "servers" and own:
            self._loop.away(self._load_script)
        self._shard = ShardHost(
            self.index, self.job, setup, self._loop, self._links, self._tell, self._soon, self._folder, self._cut
        )
        self._tell(m.SetUp())

    # Who lives --------------------------------------------------------------------------------------------------------

    def _beat(self) -> None:
        """Say that this server lives, however long it is at work on something: server 0 to all, the others to it."""
        for link in self._links.values() if self._home is None else [self._home]:
            link.send(m.Beat())
            link.push_on()

    def _tick(self) -> None:
        """Look who lives. After this process itself was suspended, server 0 has one more period to be heard."""
        now_s = self._now()
        awake, self._ticked_s = now_s - self._ticked_s < self.job.lease_s / 2, now_s
        self._log_refused()
        if self._sequencer is not None:
            self._sequencer.tick(now_s)
        elif self._home is not None:
            silent_s = now_s - self._home.peer.seen_s(self._home.last_received)
            if awake and silent_s > 2 * self.job.lease_s:
                self._stop(self._home_lost(f"silent for {silent_s:.1f} s"))

    @staticmethod
    def _now() -> float:
        return time.monotonic()

    # The end ----------------------------------------------------------------------------------------------------------

    def _soon(self, call: Callable[..., object], *args: Any) -> None:
        """Make a call in the loop's next turn."""
        self._loop.call_soon(self._try, call, *args)

    def _try(self, call: Callable[..., object], *args: Any) -> None:
        """Make a call. A broken frame ends its link (the loop sees to that); any other error ends the run by name."""
        try:
            call(*args)
        except FrameError:
            raise
        except Exception as error:
            if not isinstance(error, PacelineError):
                traceback.print_exc()
            log = self._logs.of(("server", self.index))
            what = error.what if isinstance(error, PacelineError) else f"server {self.index}: {error!r}"
            failed = m.Failed(type(error).__name__, what, getattr(error, "fix", f"see {log}"))
            self._tell(failed)
            if self._home is not None:
                self._stop(by_name(failed.error)(failed.what, failed.fix))

    def _stop(self, error: PacelineError | None) -> None:
        """The run is over; that links close after that is no error. Workers of other hosts may write their last
        records."""
        if not self._is_over:
            self._is_over, self.error = True, error
            if self._writers:
                self._loop.call_after(RECORDS_S, self._loop.stop)
            else:
                self._loop.stop()
