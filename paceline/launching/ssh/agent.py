"""The process on a host that runs `paceline join`, and gives it a port that leads to the run."""

import contextlib
import math
import select
import signal
import socket
import threading
import time
from pathlib import Path

from paceline.errors import PacelineError
from paceline.launching.cluster.invitation import Invitation
from paceline.launching.project import kept_copy, shared_outputs
from paceline.launching.ssh import leftovers
from paceline.launching.ssh.join_process import JoinProcess
from paceline.launching.ssh.messages import Attach, End, Join, JoinState, Output
from paceline.launching.ssh.tunnel import CHUNK_BYTES, HEARTBEAT_S, Dropped, Tunnel
from paceline.links import transport
from paceline.links.endpoints import Endpoint
from paceline.links.transport.address import endpoints_of, with_endpoints
from paceline.links.transport.advertised_address import LOOPBACK
from paceline.links.transport.dialer import Dialer
from paceline.utils import signals

POLL_S = 0.1

DIRECT_S = 1.5
"""How long to try the run's own port. A firewall that drops packets gives no other sign."""

RECHECK_S = 5.0
"""Without a session, the agent asks so often whether a run that it reaches directly still exists."""

PROOF_S = 4.0
"""If another run asks the agent to end, its own run has so long to show by a heartbeat that it lives."""

NOTE_OUTPUTS_S = 30.0
"""So often, and at the end, the agent notes which of the program's files the first machine has too."""

LAST_NOTE_S = 2.0
VISIT_S = 2.0
KEPT_OUTPUT_BYTES = 4 << 20
"""So much of the join's output is kept for a session that has missed it."""


class Agent:
    """Serves one session after another. It exits after `End`, after `reconnect_s` without any, or for a new run.

    Args:
        folder: Where `paceline join` starts.
        path: The Unix socket at which later sessions arrive.
    """

    def __init__(self, attach: Attach, folder: Path, path: Path) -> None:
        self._attach = attach
        self._folder = folder
        self._path = path
        self._run = Invitation.read(attach.invitation)
        self._visits, _ = transport.bind(f"unix:{path}")
        # The port stays the same for all sessions, so the join's links only have to dial it again.
        self._listener, _ = transport.bind(f"tcp:{LOOPBACK}:0")
        self._questions_path = leftovers.questions_path(path)
        self._questions, _ = transport.bind(f"unix:{self._questions_path}")
        self._questions.setblocking(False)
        self._noting: threading.Thread | None = None
        self._note_at_s = time.monotonic() + NOTE_OUTPUTS_S
        self._visits.setblocking(False)
        self._listener.setblocking(False)
        self._direct = _reachable_endpoint(self._run)
        self._signals = signals.EventQueue[int]()
        self._tunnel: Tunnel | None = None
        self._visitor: socket.socket | None = None
        """The connection of the process that has passed the current session on."""
        self._successors: list[socket.socket] = []
        """The connections of new runs that wait for this process to exit."""
        self._asked_to_end_s = 0.0
        self._exit_at_s = math.inf
        self._is_ending = False
        self._join: JoinProcess | None = None
        self._starts = 0
        self._told: JoinState | None = None
        self._output = bytearray()
        self._output_start = attach.output_bytes
        self._output_sent = attach.output_bytes

    def run(self, reader: int, writer: int) -> None:
        """Serve, beginning with the session that has these descriptors."""
        self._tunnel = Tunnel(reader, writer, self._attach.silence_s)
        try:
            with self._signals.listening(signal.SIGTERM, signal.SIGTERM):
                signals.ignore(signal.SIGHUP, in_children=False)  # Some servers send it when a session drops.
                while not self._is_ending:
                    self._poll()
                self._note_outputs_at_end()
        finally:
            if self._join is not None:
                self._join.end()
            leftovers.remove_sockets(self._path)  # Until now, a new run must find this agent, and wait for it.

    def _poll(self) -> None:
        if self._tunnel is None:
            select.select([self._visits], [], [], POLL_S)
            self._check_deadline()
        else:
            try:
                self._serve(self._tunnel)
            except Dropped:
                self._detach()
        if self._signals.get() is not None:
            self._on_sigterm()
        if self._join is not None:
            self._keep(self._join.follow())
        with contextlib.suppress(BlockingIOError, ConnectionError):
            self._on_visit(self._visits.accept()[0])
        if self._successors:
            self._answer_successors()

    def _on_sigterm(self) -> None:
        """Let the join leave in order, as when the machine shuts down. It needs the tunnel for its checkpoint."""
        if self._join is not None and self._join.exit_code is None:
            self._join.send_signal(signal.SIGTERM)
        else:
            self._is_ending = True

    # Sessions ---------------------------------------------------------------------------------------------------------

    def _serve(self, tunnel: Tunnel) -> None:
        self._report(tunnel)
        for message in tunnel.poll([self._listener.fileno(), self._questions.fileno(), self._visits.fileno()]):
            if isinstance(message, End):
                self._is_ending = True
                self._release_copy()
            elif isinstance(message, Join) and not self._state.is_running:
                self._start_join()
        # Without a session, connections wait in the listener's queue. A refusal would mean that the run has ended.
        with contextlib.suppress(OSError):
            tunnel.add(self._listener.accept()[0])
        with contextlib.suppress(OSError):
            tunnel.add(self._questions.accept()[0], is_question=True)
        if time.monotonic() >= self._note_at_s and not self._is_noting:
            self._start_noting_outputs(NOTE_OUTPUTS_S)

    def _on_visit(self, visitor: socket.socket) -> None:
        visitor.settimeout(VISIT_S)
        try:
            position, descriptors, _, _ = socket.recv_fds(visitor, 32, 2)
        except OSError:
            visitor.close()
            return
        if not descriptors:
            self._successors.append(visitor)
            self._asked_to_end_s = time.monotonic()
            return
        self._detach()
        self._visitor = visitor
        reader, writer = descriptors
        self._tunnel = Tunnel(reader, writer, self._attach.silence_s)
        self._output_sent = int(position)
        self._told = None

    def _answer_successors(self) -> None:
        """Exit for a run that takes this one for crashed, unless this one still sends. It may be on another machine."""
        # What was under way at the crash proves nothing, so the first second does not count.
        if self._tunnel is not None and self._tunnel.heard_s > self._asked_to_end_s + HEARTBEAT_S:
            while self._successors:
                self._successors.pop().close()
        elif self._tunnel is None or time.monotonic() > self._asked_to_end_s + PROOF_S:
            self._detach()
            self._is_ending = True

    def _detach(self) -> None:
        if self._tunnel is not None:
            self._exit_at_s = self._tunnel.heard_s + self._attach.reconnect_s
            self._tunnel.close()
            self._tunnel = None
        if self._visitor is not None:
            self._visitor.close()
            self._visitor = None

    def _check_deadline(self) -> None:
        """Exit after `reconnect_s`, unless the join still trains over a direct link."""
        if time.monotonic() < self._exit_at_s:
            return
        if self._direct is not None and self._state.is_running and _reachable_endpoint(self._run) is not None:
            self._exit_at_s = time.monotonic() + min(RECHECK_S, max(self._attach.reconnect_s, POLL_S))
        else:
            self._is_ending = True

    # The join ---------------------------------------------------------------------------------------------------------

    @property
    def _state(self) -> JoinState:
        if self._join is None:
            return JoinState()
        return JoinState(self._starts, self._join.has_joined, self._join.exit_code)

    def _start_join(self) -> None:
        if self._join is not None:
            self._join.end()
        tunnel = Endpoint(*self._listener.getsockname())
        endpoints = [tunnel] if self._direct is None else [self._direct, tunnel]
        invited = Invitation(with_endpoints(self._run.address, endpoints), self._run.token)
        self._starts += 1
        self._join = JoinProcess(self._attach, invited, self._folder, self._path)

    def _keep(self, output: bytes) -> None:
        self._output += output
        excess = max(0, len(self._output) - KEPT_OUTPUT_BYTES)
        del self._output[:excess]
        self._output_start += excess

    def _report(self, tunnel: Tunnel) -> None:
        """Send new output, and once all of it is sent, a new state."""
        start = max(0, self._output_sent - self._output_start)
        if start < len(self._output):
            if tunnel.has_room:
                data = bytes(self._output[start : start + CHUNK_BYTES])
                tunnel.send(Output(self._output_start + start, data))
                self._output_sent = self._output_start + start + len(data)
        elif self._state != self._told:
            self._told = self._state
            tunnel.send(self._told)

    # The program's files ----------------------------------------------------------------------------------------------

    @property
    def _is_noting(self) -> bool:
        return self._noting is not None and self._noting.is_alive()

    def _start_noting_outputs(self, wait_s: float) -> None:
        """A thread does it, because its question passes through this agent."""
        self._note_at_s = time.monotonic() + NOTE_OUTPUTS_S
        if self._join is not None and self._join.copy is not None:
            arguments = (self._join.copy, f"{wait_s} {self._questions_path}")
            self._noting = threading.Thread(target=shared_outputs.note, args=arguments, daemon=True)
            self._noting.start()

    def _release_copy(self) -> None:
        if self._join is not None and self._join.copy is not None:
            kept_copy.release(self._join.copy)

    def _note_outputs_at_end(self) -> None:
        if self._tunnel is None:
            return
        self._start_noting_outputs(LAST_NOTE_S)
        deadline_s = time.monotonic() + LAST_NOTE_S
        with contextlib.suppress(Dropped):
            while self._is_noting and time.monotonic() < deadline_s:
                self._serve(self._tunnel)


def _reachable_endpoint(run: Invitation) -> Endpoint | None:
    """Return the endpoint at which this host reaches the run without ssh, if the user has opened one."""
    endpoints = [each for each in endpoints_of(run.address) if not transport.is_loopback(each.host)]
    if not endpoints:
        return None
    dialer = Dialer(with_endpoints(run.address, endpoints), run.token, DIRECT_S)
    try:
        dialer.connect().close()
    except PacelineError:
        return None
    return dialer.decisive.route.endpoint
