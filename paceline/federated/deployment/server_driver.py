"""Drive a `Server` from sockets: admit sites by their keys, bound their input, and detect dead links."""

import hmac
import logging
import math
import secrets
import shlex
import socket
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path, PurePath
from typing import Any, NoReturn

from msgspec.structs import replace

from paceline._version import __version__
from paceline.costs.units import Seconds
from paceline.errors import FrameError, JobError, TimedOut
from paceline.federated import messages as m
from paceline.federated.deployment import keys, wire
from paceline.federated.deployment.enrolment import Enrolment, release_port
from paceline.federated.report.text import printable
from paceline.federated.run_folder import RunFolder
from paceline.federated.server import Server
from paceline.federated.server.rounds import MAX_NOTICES
from paceline.links.transport import EventLoop, Link
from paceline.utils.log import notice
from paceline.utils.phrases import first_few

logger = logging.getLogger(__name__)

TICK_S = 0.1
INITIAL_META_BYTES = 16 << 20
NEW_KEY = "ask the server's operator for a new key file"


FIRST_REPORT_S = 30.0
MAX_REPORT_GAP_S = 600.0


@dataclass
class Peer:
    """An admitted site. It has one request at a time, and may send a payload only in answer to it."""

    name: str
    digest: str
    link: Link
    waiting: m.Message | None = None
    max_meta_bytes: int = 0
    max_answer_bytes: int = 0
    asked_s: float = 0.0
    is_finishing: bool = False
    silence: wire.Silence = field(default_factory=wire.Silence)

    @property
    def is_busy(self) -> bool:
        return self.max_answer_bytes > 0


class ServerDriver:
    """Serves a run folder's federation in the thread that calls `run`."""

    def __init__(
        self, folder: RunFolder, listener: socket.socket, credentials: keys.Credentials, enrolment: Enrolment
    ) -> None:
        self.server = folder.server(deployed=True)
        self.server.restore_ledgers(enrolment.ledgers)
        self._folder = folder
        self._credentials = credentials
        self._enrolment = enrolment
        self._listener = listener
        self._session = secrets.token_hex(16)
        self._sites: dict[str, str] = {}
        self._peers: dict[str, Peer] = {}
        self._waits = WaitMonitor(self.server, folder.path, credentials.timeout_s, time.monotonic())
        folder.listeners.append(self._waits.on_event)
        self.loop = EventLoop(on_error=_raise)
        self.loop.listen(listener, credentials.token, self._accept)

    def run(self) -> None:
        """Serve until the connected sites have the final model, or until `loop.stop`."""
        self.loop.call_every(TICK_S, self._tick)
        self.loop.call_steadily(wire.heartbeat_period_s(self._credentials.lease_s), self._send_heartbeats)
        listener = socket.socket(fileno=socket.dup(self._listener.fileno()))  # The loop closes its own.
        try:
            self.loop.run()
        finally:
            release_port(listener)
            for name in self._peers:
                self._folder.write("disconnected", client=name, reason="the server has stopped")

    def finish(self) -> None:
        """End the federation early. Any thread may call this."""
        self.loop.call_soon(self._call, self.server.stop, "stopped")

    # Membership -----------------------------------------------------------------------------------------------------

    def _accept(self, sock: socket.socket) -> None:
        def allocate(frame: object, nbytes: int) -> memoryview:
            _check_size(link.peer, frame, nbytes)
            return wire.allocate(frame, nbytes)

        link: Link = self.loop.attach(
            sock, wire.FROM_SITE, self._on_frame, self._on_closed, allocate, max_meta_bytes=wire.MAX_FRAME_META_BYTES
        )
        self.loop.call_after(wire.HANDSHAKE_S, lambda: None if link.peer else link.close())

    def _admit(self, link: Link, join: wire.Join) -> None:
        self._reload_sites()
        name = join.name
        digest = keys.digest(join.secret)
        if join.version != wire.VERSION:
            what = f"this site speaks federation protocol {join.version}, and the server speaks {wire.VERSION}"
            _refuse(link, what, f"install paceline {__version__}, as on the server")
        elif not hmac.compare_digest(digest, self._sites.get(name, "")):
            notice(f"refused a key for {f'site {name}' if name in self._sites else 'an unknown site'}")
            _refuse(link, "the key is revoked, or does not belong to this site's name", NEW_KEY)
        elif join.session not in (None, self._session):
            script = PurePath(self.server.settings.script).name[:255]  # A site has no use for the server's folders.
            is_open = self._enrolment.includes(name) and not self.server.done
            link.send(wire.Study(self._session, self._folder.path.name, script, is_open))
            link.close()
        elif not self._enrolment.includes(name):
            what = f"the study {self._folder.path.name} does not include site {name}"
            _refuse(link, what, "keep the key for a later study, or ask the server's operator to extend --sites")
        else:
            if old := self._peers.get(name):
                self._remove(old, "replaced")
                _refuse(old.link, f"another process has joined as {name}", "run one process for each key")
            link.peer = self._peers[name] = Peer(name, digest, link)
            link.send(wire.Welcome(self._credentials.lease_s, self._session))
            self._folder.write("connected", client=name)
            logger.info("site %s has connected (%d online)", name, len(self._peers))
            self._call(self.server.connect, name, time.monotonic())

    def _reload_sites(self) -> None:
        try:
            sites = keys.read_sites(self._enrolment.folder)
        except JobError as error:
            notice(f"{error.what}; the previous list of sites stays in force")
            return
        if sites == self._sites:
            return
        self._sites = sites
        valid = [name for name in sites if sites[name] != keys.REVOKED and self._enrolment.includes(name)]
        outdated = [peer for peer in self._peers.values() if sites.get(peer.name) != peer.digest]
        for peer in outdated:  # First of all, because each call of the server may send out a new model.
            self._remove(peer, "revoked")
            _refuse(peer.link, f"the key of site {peer.name} was revoked", NEW_KEY)
        for name in valid:
            self.server.add(name)
        for name in sorted(self.server.state.clients.keys() - valid):
            self._call(self.server.revoke, name, time.monotonic())
        for peer in outdated:
            self._call(self.server.disconnect, peer.name, time.monotonic(), "revoked")

    def _on_closed(self, link: Link, error: Exception | None) -> None:
        if peer := link.peer:
            is_explained = isinstance(error, FrameError | TimeoutError)
            reason = ascii(str(error))[1:-1][:200] if is_explained else "disconnected"  # It may quote the site's input.
            self._remove(peer, reason)
            self._call(self.server.disconnect, peer.name, time.monotonic(), reason)

    def _remove(self, peer: Peer, reason: str) -> None:
        del self._peers[peer.name]
        peer.link.peer = None
        self._folder.write("disconnected", client=peer.name, reason=reason)
        if not self.server.done:
            logger.info("site %s has left: %s (%d online)", peer.name, reason, len(self._peers))

    # Messages -------------------------------------------------------------------------------------------------------

    def _on_frame(self, link: Link, frame: object, payload: memoryview | None) -> None:
        match frame, link.peer:
            case wire.Join() as join, None:
                self._admit(link, join)
            case wire.Answer(meta_bytes), Peer(is_busy=True) as peer:
                self._on_answer(peer, meta_bytes, payload)
            case wire.Ready(), Peer(is_busy=True) as peer:
                peer.max_answer_bytes = 0
                if peer.waiting is None:  # No timeout applies to an idle site, so the server must not wait for it.
                    self._call(self.server.drop, peer.name, time.monotonic(), "no valid answer")
                self._send_next(peer)
            case wire.Heartbeat(), Peer():
                pass
            case _:
                link.close(FrameError(f"unexpected {type(frame).__name__}"))

    def _on_answer(self, peer: Peer, meta_bytes: int, payload: memoryview | None) -> None:
        try:
            message = wire.unpack(meta_bytes, payload, m.ToServer)
        except FrameError as error:
            peer.link.close(error)
            return
        self.server.note_late(peer.name, message)  # The ledger is durable before the update can enter a model.
        self.loop.run_blocking(self._enrolment.save_ledgers, self.server.ledgers)
        self._reload_sites()
        # A void round is attempted again under the same number, so the server cannot recognize a superseded answer.
        if not peer.link.closed and peer.waiting is None:
            self._call(self.server.handle, peer.name, message, time.monotonic())

    def _call(self, method: Callable[..., list[tuple[str, Any]]], *args: Any) -> None:
        """Call the server and send its messages. Heartbeats go on while it aggregates and saves."""
        for name, message in self.loop.run_blocking(method, *args):
            if peer := self._peers.get(name):
                if isinstance(peer.waiting, m.Task) and isinstance(message, m.Task):
                    message = replace(message, notices=(peer.waiting.notices + message.notices)[-MAX_NOTICES:])
                peer.waiting = message  # A straggler skips the requests that it has missed.
                peer.is_finishing = isinstance(message, m.Finish)
                if peer.is_finishing or not peer.is_busy:
                    self._send_next(peer)

    def _send_next(self, peer: Peer) -> None:
        if (message := peer.waiting) is None:
            return
        peer.waiting = None
        state = self.server.state
        if isinstance(message, m.Initialize | m.Check | m.Summarize) or not state.weights:
            peer.max_meta_bytes = INITIAL_META_BYTES
            peer.max_answer_bytes = self._credentials.max_model_bytes
        else:
            peer.max_meta_bytes = 1024 * (256 + len(state.weights) + len(state.clients))
            peer.max_answer_bytes = peer.max_meta_bytes + self._max_update_bytes
        meta_bytes, payload = wire.pack(message)
        peer.asked_s = time.monotonic()
        peer.link.send(wire.Request(meta_bytes, peer.max_answer_bytes, peer.is_finishing), payload)

    @cached_property
    def _max_update_bytes(self) -> int:
        """Enough for a delta and an algorithm's extra tensors, both masked as 64-bit words."""
        return sum(4 * max(4, value.itemsize) * value.numel() for value in self.server.state.weights.values())

    # Time -----------------------------------------------------------------------------------------------------------

    def _tick(self) -> None:
        self._reload_sites()
        lease_s = self._credentials.lease_s
        task_s = self.server.settings.deadline_s + self._credentials.timeout_s
        for peer in list(self._peers.values()):
            # At the end only delivery counts, so that a site's heartbeats cannot keep the server running.
            if peer.silence.check(peer.link.bytes_out if peer.is_finishing else peer.link.bytes_in, TICK_S) > lease_s:
                peer.link.close(TimeoutError(f"no heartbeat for {lease_s:g} s"))
            elif peer.is_busy and not peer.is_finishing and time.monotonic() - peer.asked_s > task_s:
                # A hung script still sends heartbeats. While connected, it would delay every later round too.
                peer.link.close(TimeoutError(f"no answer for {task_s:g} s; raise timeout_s if a task needs longer"))
        if self.server.deadline <= time.monotonic():
            self._call(self.server.tick, time.monotonic())
        self._waits.check(time.monotonic())
        if self.server.done and not self._peers:
            self.loop.stop()

    def _send_heartbeats(self) -> None:
        for peer in self._peers.values():
            if not peer.is_finishing:
                wire.send_heartbeat(peer.link)


def _check_size(peer: Peer | None, frame: object, nbytes: int) -> None:
    if not (peer and peer.is_busy and isinstance(frame, wire.Answer)):
        raise FrameError("unsolicited payload")
    for size, limit in (nbytes, peer.max_answer_bytes), (frame.meta_bytes, peer.max_meta_bytes):
        if size > limit:
            raise FrameError(f"oversize answer: {size:,} bytes where at most {limit:,} are allowed")


def _refuse(link: Link, what: str, fix: str) -> None:
    link.send(wire.Refused(what, fix))
    link.close()


def _raise(error: Exception, _link: Link | None) -> NoReturn:
    """End the run. Invalid input only closes its link, so this error is the server's own, such as a full disk."""
    raise error


class WaitMonitor:
    """Watches a deployed server. Call `check` regularly, and add `on_event` to `RunFolder.listeners`."""

    def __init__(self, server: Server, folder: Path, timeout_s: float, now: float) -> None:
        self._server = server
        self._folder = folder
        self._timeout_s = timeout_s
        self._position = (server.state.round, server.open_round)
        self._since_s = now
        self._report_after_s = FIRST_REPORT_S
        self._last_dropout: dict[tuple[str, str], str] = {}

    def check(self, now: float) -> None:
        """Log a long wait at growing intervals. Raises TimedOut if no round could start for `timeout_s`."""
        server = self._server
        if server.done:
            return
        if (position := (server.state.round, server.open_round)) != self._position:
            self._position = position
            self._since_s = now
            self._report_after_s = FIRST_REPORT_S
        waited_s = now - self._since_s
        if waited_s >= self._timeout_s and server.open_round is None and server.deadline == math.inf:
            resume = f"paceline federate serve --resume {shlex.quote(str(self._folder))}"
            raise TimedOut(self._describe(waited_s), f"continue with {resume}, and raise --timeout-s to wait longer")
        if waited_s >= self._report_after_s:
            self._report_after_s = waited_s + min(waited_s, MAX_REPORT_GAP_S)
            logger.info("%s", self._describe(waited_s))

    def on_event(self, kind: str, event: dict[str, Any]) -> None:
        """Log a dropout, unless the site's previous one in that phase had the same reason."""
        if kind == "dropout" and self._last_dropout.get(key := (event["client"], event["phase"])) != event["reason"]:
            self._last_dropout[key] = event["reason"]
            text = "round {round} ({phase}): site {client} dropped out: {reason}".format(**event)
            logger.info("%s", printable(f"{text}: {event['detail']}" if event.get("detail") else text))

    def _describe(self, waited_s: float) -> str:
        server = self._server
        waited = Seconds(round(waited_s))
        if current := server.open_round:
            return f"round {current.number} ({current.phase}) has waited {waited} for {first_few(current.pending, 10)}"
        offline = sorted(server.state.clients.keys() - server.state.revoked - server.connected)
        missing = f"offline: {first_few(offline, 10)}" if offline else "no other site has a key"
        needed = server.settings.threshold(0)
        online = len(server.connected)
        cause = f"; min_clients or secure_threshold demands {needed}" if online < needed > 1 else ""
        return f"the server has waited {waited} for more sites ({online} online; {missing}{cause})"
