"""Inside the program: install the backend, and connect it to the other ranks when the program first needs it."""

import atexit
import functools
import math
import os
import secrets
import sys
import threading
import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import NoReturn

import msgspec

from paceline import job as jobs
from paceline.client.machine_links import POLL_S, MachineLinks
from paceline.client.reconnection import ATTEMPT_S
from paceline.ddp.backend import installation
from paceline.ddp.backend.runner import SAME_CALLS, TICK_S, Runner
from paceline.ddp.backend.store import LinkStore
from paceline.ddp.default_codec import compress_ddp_models
from paceline.errors import PacelineError, ScriptError, TimedOut, TrainError, by_name
from paceline.job import Job
from paceline.launching.cluster.invitation import Invitation
from paceline.launching.program.channel import Channel
from paceline.links import transport
from paceline.model.tensor_bytes import Bytes
from paceline.protocol import messages as m

REPORT_S = 1.0

LONGEST_TICK_S = 2.0
"""A longer gap means that this process was suspended, which does not count towards the program's timeouts."""

FLUSH = "flush"
"""On this topic, a rank asks another to acknowledge its messages now instead of at the next heartbeat."""

LEAVING = "leaving"
"""On this topic, a rank says that it needs no further message."""

LAST_WORDS_S = 2.0
"""The time for a rank that is ending anyway to reach the hub, and to finish its threads' work."""

MAX_ERROR_CHARACTERS = 1000


def prepare_rank() -> None:
    """Prepare a process of a rank's command that has imported PyTorch. It may be only a helper, and never connect."""
    channel = Channel.of_this_process()
    assert channel is not None
    place = channel.assignment.place
    assert place is not None
    job = jobs.job(**channel.assignment.job)
    connections: dict[int, RankConnection] = {}

    def connect(timeout: timedelta) -> RankConnection:
        if os.getpid() not in connections:  # A forked child has neither its parent's sockets nor its threads.
            connections[os.getpid()] = RankConnection(job, channel, timeout.total_seconds())
            if job.codec != "none" or job.autotune:
                compress_ddp_models(job, is_quiet=bool(place.device.index))
        return connections[os.getpid()]

    def at_exit() -> None:
        connection = connections.get(os.getpid())
        is_helper = connection is None and os.getpid() != os.getpgrp()  # The command leads its process group.
        if isinstance(raised := getattr(sys, "last_value", None), Exception) and not is_helper:
            channel.report_end(_explain(raised, None if connection is None else connection.runner.first_error))
        if connection is not None:
            connection.close()

    exit_at_once = os._exit

    @functools.wraps(exit_at_once)
    def exit_after_sending(status: int) -> NoReturn:
        # A call returns once this rank has its own result, while the others' may still be queued in this process.
        try:
            if status == 0 and (connection := connections.get(os.getpid())) is not None:
                connection.leave()
        finally:
            exit_at_once(status)

    # A rank may load its model for minutes before it connects. The pause leaves a connection time for its last words.
    channel.end_with_supervisor(functools.partial(time.sleep, LAST_WORDS_S))
    installation.install(place.rank, job.workers, connect)
    atexit.register(at_exit)  # It runs after the program's own handlers, which may still make calls.
    os._exit = exit_after_sending


def _explain(raised: Exception, first_error: Exception | None) -> PacelineError:
    """Return the error for the run's last line. DDP's C++ code replaces a collective's `first_error` with its own."""
    error = first_error if first_error is not None and type(raised) is RuntimeError else raised
    if isinstance(error, PacelineError):
        return error
    text = f"{type(error).__name__}: {error}"[:MAX_ERROR_CHARACTERS]
    return TrainError(" ".join(text.split()).encode(errors="backslashreplace").decode())


class RankConnection:
    """This process's links to the other ranks and to the hub. They last until it exits, and calls `close`.

    Raises:
        PacelineError: The hub is unreachable, or the other ranks have not arrived within `timeout_s`.
    """

    def __init__(self, job: Job, channel: Channel, timeout_s: float) -> None:
        place = channel.assignment.place
        assert place is not None
        run = Invitation.read(channel.assignment.invitation)
        self._job = job
        self._left: set[int] = set()
        self._error: PacelineError | None = None
        self._has_answer = threading.Event()
        self._ticked_s = time.monotonic()
        self._received_parts: dict[int, int] = {}
        """Each stream's count at the last tick."""

        hello = m.MachineHello(
            secrets.token_hex(8), transport.host(), "", group=str(place.attempt), rank=place.rank, device=place.device
        )
        sock = transport.connect_to_server(run.address, run.token, ATTEMPT_S)
        self._links = links = MachineLinks(job, sock, run.address, run.token, hello, str(channel.folder.parent))
        self.background = links.background
        self.runner = Runner(place.rank, self)
        self.store = LinkStore(functools.partial(links.post, m.SERVER, m.STORE), self._now_s)
        links.on_message = self._on_message
        links.on_server = self._on_server
        links.on_lost = self._fail
        links.refused_s = math.inf  # This node's agent decides when the run has ended.
        links.loop.call_every(TICK_S, self._tick)
        links.loop.call_every(REPORT_S, self._report)
        links.start()
        channel.end_with_supervisor(self._report_lost_agent)

        if not self._has_answer.wait(timeout_s):
            what = f"the {job.workers} ranks have not all called init_process_group within {timeout_s:g} s"
            raise TimedOut(what, "check their output, or raise its timeout")
        if self._error is not None:
            raise self._error

    # For the runner and the store -------------------------------------------------------------------------------------

    @property
    def host_ids(self) -> Sequence[str]:
        assert self._links.roster is not None
        return self._links.roster.hosts

    def post(self, peer: int, topic: str, payload: Bytes) -> None:
        self._links.post(peer, topic, payload)

    def wait_for_room(self, peer: int) -> None:
        self._wait_until(lambda: peer in self._left or self._links.has_room(peer))

    def flush(self) -> None:
        streams = self._links.streams
        for peer in self._peers:
            if not streams[peer].is_flushed:
                self.post(peer, FLUSH, b"")
        self._wait_until(lambda: all(streams[peer].is_flushed for peer in self._peers))

    def _now_s(self) -> float:
        """Read the runner's clock. It stops for good once the links are lost, so that raises their error."""
        if self._error is not None:
            raise self._error
        return self.runner.now_s

    @property
    def _peers(self) -> set[int]:
        return self._links.streams.keys() - self._left - {m.SERVER}

    def _wait_until(self, is_done: Callable[[], bool]) -> None:
        """Wait for the links. A rank that stays away ends the run after `reconnect_s`, which also ends this wait."""
        while not is_done() and self._error is None:
            time.sleep(POLL_S)

    # The links' thread ------------------------------------------------------------------------------------------------

    def _on_message(self, peer: int, topic: str, payload: bytes) -> None:
        if peer == m.SERVER:
            self._on_hub_message(topic, payload)
        elif topic in (FLUSH, LEAVING):
            self._links.acknowledge(peer)
            if topic == LEAVING:
                self._left.add(peer)
        else:
            self.runner.deliver(peer, topic, payload)

    def _on_hub_message(self, topic: str, payload: bytes) -> None:
        if topic == m.STORE:
            self.store.deliver(payload)
        elif topic == m.RANK_ENDED:
            self._left.add(payload[0])
            self.runner.on_rank_ended(payload[0])
        elif topic == m.DEADLOCK:
            self.runner.fail(ScriptError(f"the ranks wait for each other: {payload.decode()}", SAME_CALLS))

    def _on_server(self, message: m.Message) -> None:
        if isinstance(message, m.Abort):
            self._fail(by_name(message.error)(message.what, message.fix))
        self._has_answer.set()

    def _fail(self, error: PacelineError) -> None:
        self._error = self._error or error
        self.runner.fail(error)
        self._has_answer.set()

    def _tick(self) -> None:
        now_s = time.monotonic()
        parts = {peer: stream.received_parts for peer, stream in self._links.streams.items()}
        sending = [peer for peer in parts if parts[peer] != self._received_parts.get(peer, 0)]
        if not (self._links.is_offline or self._links.paused_s()):
            self.runner.pass_time(min(now_s - self._ticked_s, LONGEST_TICK_S), sending)
        self._ticked_s = now_s
        self._received_parts = parts

    def _report(self) -> None:
        if self._links.roster is not None and not self._links.is_offline:
            self._links.post(m.SERVER, m.RANK_REPORT, msgspec.msgpack.encode(self.runner.report()))

    # The end ----------------------------------------------------------------------------------------------------------

    def _report_lost_agent(self) -> None:
        """Spare the run its wait for this node, which would look like one with a dropped link."""
        if self._links.roster is not None:
            self._links.post(m.SERVER, m.AGENT_LOST, b"")
            deadline_s = time.monotonic() + LAST_WORDS_S
            self._wait_until(lambda: self._links.streams[m.SERVER].is_flushed or time.monotonic() > deadline_s)

    def close(self) -> None:
        """Leave the run as Python exits. After an uncaught exception, nobody needs the last messages."""
        has_failed = hasattr(sys, "last_value")
        if not has_failed:
            self.runner.finish()
        self.runner.close(LAST_WORDS_S)
        self.leave(flushes=not has_failed)

    def leave(self, flushes: bool = True) -> None:
        """Deliver the queued messages, and disconnect."""
        if flushes:
            self.background.hurry()
            for peer in self._peers:
                self.post(peer, LEAVING, b"")
            self.flush()
        self._report()
        self._links.close()
        self._fail(ScriptError("the program calls torch.distributed after it has left its run"))
