"""The listener of a `--ddp` run: it admits the nodes, introduces their ranks to each other, and relays between them."""

import logging
import signal
import socket
import threading
import time
from pathlib import Path

from paceline import __version__
from paceline import job as jobs
from paceline.ddp.rank_relay import RankRelay
from paceline.errors import FrameError, JobError, NoPlace, PacelineError, ServerLost
from paceline.job import Job
from paceline.launching.project.feed import ProjectFeed
from paceline.launching.relays.machine_relay import allocate_segment
from paceline.links import transport
from paceline.links.transport import Link
from paceline.protocol import messages as m
from paceline.protocol.ddp.attempts import Attempts
from paceline.protocol.ddp.placement import Placement
from paceline.protocol.status import Status
from paceline.store.events.event_log import EventLog
from paceline.store.run import run_id

logger = logging.getLogger(__name__)

DECIDE_S = 0.25
ALIVE_S = 20.0
"""The log gets an event this often, because `paceline watch` takes a silent run for a killed one."""
FAREWELL_S = 5.0
"""Once the run has ended, the agents have this long to hear of it."""


class Hub:
    """Serves in a thread of its own. Call `start`, and finally `close`.

    Args:
        first: The state of the agent in this process.
        log: Receives the run's status and notices, and the ranks' reports.
    """

    def __init__(
        self,
        job: Job,
        folder: Path,
        listener: socket.socket,
        token: bytes,
        first: m.NodeState,
        placement: Placement,
        log: EventLog,
    ) -> None:
        self._job = job
        self._log = log
        self._loop = transport.EventLoop(self._on_error)
        self._attempts = Attempts(first, placement, job.max_restarts, job.reconnect_s, run_id(folder))
        self._ranks = RankRelay(job, self._loop, log, self._attempts.on_agent_lost)
        self._project = ProjectFeed(job, folder, self._loop.call_soon)
        self._nodes: dict[Link, str] = {}
        self._told: dict[Link, list[m.Message]] = {}
        """What each agent has been sent last."""
        self._status: Status | None = None
        self._ticked_s = time.monotonic()
        self._logged_s = self._ticked_s
        self._loop.listen(listener, token, self._accept)
        self._loop.call_every(DECIDE_S, self._decide)
        self._loop.call_every(job.lease_s / 4, self._tick)
        self._thread = threading.Thread(target=self._loop.run, name="paceline-hub", daemon=True)

    @property
    def has_carried_ranks(self) -> bool:
        """Whether the ranks have ever formed a process group."""
        return self._ranks.has_formed

    def start(self) -> None:
        self._thread.start()

    def stop(self, error: PacelineError, number: int) -> None:
        """End the run, and send its ranks this signal. Any thread may call this."""
        self._loop.call_soon(self._attempts.stop, error, number)

    def close(self) -> None:
        """Tell the remaining agents that the run has ended, and stop serving."""
        self._loop.call_soon(self._attempts.abandon)
        self._loop.call_soon(self._decide)
        deadline_s = time.monotonic() + FAREWELL_S
        while self._nodes and self._thread.is_alive() and time.monotonic() < deadline_s:
            time.sleep(0.01)
        self._project.close()
        self._loop.stop()
        self._thread.join(FAREWELL_S)

    # Connections ------------------------------------------------------------------------------------------------------

    def _accept(self, sock: socket.socket) -> None:
        self._loop.attach(sock, m.DECODER, self._on_message, self._on_closed, lambda _, size: allocate_segment(size))

    def _on_error(self, error: Exception, link: Link | None) -> None:
        """A bad message closes only its own link. Any other error is the hub's, and ends the run."""
        if link is None:
            logger.error("the run's hub has failed", exc_info=error)
            self._attempts.stop(ServerLost(f"the run's hub has failed: {error!r}"), signal.SIGTERM)

    def _on_message(self, link: Link, message: m.Message, payload: memoryview | None) -> None:
        match message:
            case _ if isinstance(message, m.MachineHello) or self._ranks.owns(link):
                self._ranks.receive(link, message, payload or memoryview(b""))
            case m.NodeState():
                self._on_state(link, message)
            case m.FindLeader(key):
                link.send(m.Leader(key, "", -1, jobs.to_table(self._job)))
            case m.Hello():
                what = "the run was started with --ddp, so it runs its own command on every machine"
                link.send(m.Abort("JobError", what, "use `paceline join` without a train function"))
            case m.Version():
                link.send(m.Version(m.PROTOCOL, __version__))
            case m.Probe():
                link.send(message)
            case m.Heartbeat():
                pass
            case _ if self._project.handles(message):
                self._project.receive(link, message)
            case _:
                raise FrameError(f"a run with ddp has no use for {type(message).__name__}")

    def _on_state(self, link: Link, state: m.NodeState) -> None:
        try:
            m.check_protocol(state.protocol, m.PROTOCOL)
            self._attempts.on_state(state)
        except (JobError, NoPlace) as error:
            link.send(m.Abort(type(error).__name__, error.what, error.fix))
            return
        for old in [each for each, node in self._nodes.items() if node == state.node and each is not link]:
            del self._nodes[old]
            old.close()
        self._nodes[link] = state.node
        self._decide()

    def _on_closed(self, link: Link, error: Exception | None) -> None:
        self._ranks.on_closed(link)
        self._told.pop(link, None)
        if (node := self._nodes.pop(link, None)) is not None:
            self._attempts.on_disconnected(node, time.monotonic())

    def _tick(self) -> None:
        """Send heartbeats, and close silent links. After a suspend of this process, they get one more period."""
        now_s = time.monotonic()
        was_awake = now_s - self._ticked_s < self._job.lease_s / 2
        self._ticked_s = now_s
        self._ranks.send_heartbeats()
        if now_s - self._logged_s > ALIVE_S:
            self._logged_s = now_s
            self._log.write("alive")
        for link in list(self._nodes):
            link.send(m.Heartbeat())
        for link in [*self._nodes, *self._ranks.links]:
            if was_awake and now_s - link.last_received > self._job.lease_s:
                link.close()
        if refused := self._loop.refused:
            self._log.write("refused", count=len(refused), last=str(refused[-1]))
            refused.clear()

    # Decisions --------------------------------------------------------------------------------------------------------

    def _decide(self) -> None:
        attempts = self._attempts
        attempts.decide(time.monotonic())
        status = attempts.status
        while attempts.notices:
            text = attempts.notices.pop(0)
            self._log.write("notice", text=text)
            for link in list(self._nodes):
                link.send(m.Notice(text))
        if status != self._status:
            self._status = status
            self._log.write("status", state=status.state, detail=status.detail)
        for link, node in list(self._nodes.items()):
            messages = self._messages_for(node, status)
            if messages != self._told.get(link):
                self._told[link] = messages
                link.send(messages)
        # The agents come first, so that a failure's signal usually reaches the ranks before its consequences do.
        self._ranks.follow(attempts.number, attempts.ended_ranks, status)
        self._log.flush()

    def _messages_for(self, node_id: str, status: Status) -> list[m.Message]:
        attempts = self._attempts
        if attempts.phase == "ended":
            error = attempts.error
            return [m.Shutdown() if error is None else m.Abort(type(error).__name__, error.what, error.fix)]
        if (node := attempts.nodes.get(node_id)) is None:  # It is leaving.
            return [m.NodeOrder()]
        return [attempts.order(node), m.RunStatus(status.state, status.detail)]
