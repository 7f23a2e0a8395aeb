"""A machine's membership in its worker: wait for the other machines, and share failures and signals with them."""

import contextlib
import dataclasses
import functools
import logging
import multiprocessing
import os
import secrets
import socket
import sys
import time
from collections.abc import Callable

import msgspec
import torch

from paceline import job as jobs
from paceline.client.machine_links import POLL_S, MachineLinks
from paceline.client.reconnection import ATTEMPT_S, RESTART_FIX, RestartRequired, left_offline
from paceline.errors import DataError, LeftOffline, PacelineError, ServerLost, Suspended, TimedOut, by_name
from paceline.job import Job
from paceline.links import transport
from paceline.links.transport.tunnel import Tunnel
from paceline.machines.joining.speed import measure_flops
from paceline.model.allocator import keep_freed_memory, release_freed_tensors
from paceline.protocol import messages as m
from paceline.protocol.findings import Verdict
from paceline.protocol.lifecycle.state_machine import Event
from paceline.split.failure import FirstFailure
from paceline.split.link_mesh import LinkMesh
from paceline.split.ranks.lifetime import GroupLifetime
from paceline.train.device import describe_device, select_device

logger = logging.getLogger(__name__)

IDLE_POLL_S = 0.1
IDLE_HINT = "Training continues if you stop it, but a restart after a failure waits until it joins again"

FAILED = "failed"
PREEMPTED = "preempted"
INTERRUPTED = "interrupted"
LEAVING = "leaving"
"""The topics that the group handles itself, while the script may be busy."""

LEAVE_S = 5.0
"""A machine that has failed waits this long for the others to confirm its last messages."""


class MachineRefused(DataError):
    """This machine has other data than the rest of its worker, who join again and wait for another machine."""


class MachineGroup(GroupLifetime):
    """Connects to server 0 at `address`. Call `gather`, which sets `mesh`, and finally `close`.

    Args:
        stages: The stage files on this machine's disk.
        key: For a launched machine, a name that all machines of its worker share.
        rank: For a launched machine, its rank.
        device: Its device, if its `paceline join` offers several.
        socket_folder: Where the processes of those devices meet.
        is_writer: See `MachineHello`.

    Attributes:
        on_files: Receives server 0's messages about checkpoint files, in the links' thread.
        on_peer_signal: Receives another machine's Ctrl-C or SIGTERM, in the links' thread.
        is_preempted: Returns whether this machine has got SIGTERM.
        signalled: The first machine that has passed on each of those signals.
        idling: Is entered while the run trains without this machine.
        idle_exit_code: Setting it ends the process of an idle machine.
        has_finished: Whether server 0 has reported that the run has ended without an error.
        keeps_stages: Whether a resume may need the stage files. That holds until the run has trained to its end.
    """

    mesh: LinkMesh

    def __init__(
        self,
        job: Job,
        address: str,
        token: bytes,
        stages: tuple[m.StoredStage, ...] = (),
        key: str = "",
        rank: int = -1,
        device: m.OfferedDevice | None = None,
        socket_folder: str = "",
        is_writer: bool = False,
    ) -> None:
        # Under `paceline run`, the writer of the files is machine 0, which leaves no choice for a pair.
        has_fixed_rank = rank >= 0 or (bool(job.command) and job.machines == 2)
        needs_speed = job.chooses_split and not has_fixed_rank
        flops = measure_flops(select_device(device.index if device else 0)) if needs_speed else 0.0
        hello = m.MachineHello(secrets.token_hex(8), transport.host(), "", stages, key, rank, flops, device=device)
        name = describe_device(device.index if device else None)
        hello = msgspec.structs.replace(hello, device_name=name, is_writer=is_writer)
        self.links = links = MachineLinks(
            job, transport.connect_to_server(address, token, ATTEMPT_S), address, token, hello, socket_folder
        )
        super().__init__(FirstFailure())
        self.on_files: Callable[[bytes], object] = lambda body: self._early_files.append(body)
        self.on_peer_signal: Callable[[Event], object] = lambda _: None
        self.is_preempted: Callable[[], bool] = lambda: False
        self.signalled: dict[Event, int] = {}
        self.idling: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext
        self.idle_exit_code: int | None = None
        self.has_finished = False
        self.keeps_stages = True
        self._job = job
        self._is_launched = rank >= 0
        self._offered = device
        self._early: list[tuple[int, str, bytes]] = []
        self._early_files: list[bytes] = []
        self._deliver: Callable[[int, str, bytes], object] = lambda *message: self._early.append(message)
        self._left: set[int] = set()
        self._is_dismissed = False
        """Whether the leader has begun to finish the program alone."""
        self._is_idle = False
        self._tunnel: Tunnel | None = None
        self._heard: PacelineError | None = None
        """An error that came from another process, and need not be passed on."""
        links.on_message = self._on_message
        links.on_server = self._on_server
        links.on_lost = self.failure.report
        self.failure.subscribe(self._spread)
        links.start()

    def gather(self, timeout_s: float | None = None) -> None:
        """Wait until all machines have arrived. Without a timeout, wait for as long as server 0 does.

        Raises:
            RestartRequired: The run is restarting, so this machine must connect again.
            PacelineError: The run is full or has ended, or the time is up.
        """
        began_s = time.monotonic()
        while (roster := self.links.roster) is None:
            if self._is_idle:
                self._idle_until(
                    lambda: self.links.roster is not None or self.failure.error is not None, "this machine"
                )
                self._is_idle = False
            if (error := self.failure.wait(POLL_S)) is not None:
                raise error
            if timeout_s is not None and time.monotonic() - began_s > timeout_s:
                what = f"the {self._job.machines} machines did not all start within {timeout_s:g} s"
                raise TimedOut(what, "check their output, or raise start_s")
        device = select_device(roster.local_rank)
        size = len(roster.hosts)
        self.failure.memory.may_grow = size < self._job.machines
        parallel = dataclasses.replace(jobs.for_group(self._job, size).parallel, pipeline=size)
        self.mesh = LinkMesh(parallel, roster.rank, self.links, device, self.failure, roster.hosts)
        self.mesh.on_leaving = self._on_leaving
        self.mesh.meetings.on_dismissed = self._on_dismissed
        self.mesh.meetings.absent_s = self.links.paused_s
        self.links.loop.call(self._attach_mesh)
        release_freed_tensors()
        self.mesh.on_ample_memory = keep_freed_memory

    def _attach_mesh(self) -> None:
        self._deliver = self.mesh.deliver
        self.cleanup.callback(self.mesh.close)
        for message in self._early:
            self._deliver(*message)

    def route_files(self, handler: Callable[[bytes], object]) -> None:
        """Set `on_files`, and pass it the messages that have arrived so far."""

        def route() -> None:
            self.on_files = handler
            for body in self._early_files:
                handler(body)

        self.links.loop.call(route)

    def open_tunnel(self) -> socket.socket:
        """Return the leader's connection to the coordinator. It survives for as long as the group does."""

        def create() -> None:
            self._tunnel = Tunnel(self.links.loop, functools.partial(self.links.post, m.SERVER, m.TUNNEL))

        self.links.loop.call(create)
        self.links.loop.call_soon(lambda: None)  # The loop must start watching the new socket.
        assert self._tunnel is not None
        return self._tunnel.socket

    def pass_on(self, event: Event) -> None:
        """Send `PEER_SIGTERM` to all other machines, or `PEER_CTRL_C` to the leader."""
        if event is Event.PEER_SIGTERM:
            self._tell_peers(PREEMPTED)
        else:
            self.links.loop.call_soon(self.links.post, 0, INTERRUPTED, b"")

    def leave_offline(self, is_sigterm: bool) -> None:
        """Stop waiting for server 0. The error ends the script's waits, in whichever thread they are."""
        self.links.stop_reconnecting()
        self.failure.report(left_offline(f"machine {self.mesh.machines[self.mesh.rank]}", is_sigterm))

    def _on_dismissed(self, machines: list[int]) -> None:
        self._is_dismissed = True
        self._on_leaving(machines)

    def _on_leaving(self, machines: list[int]) -> None:
        """Continue without these machines, whose failure then does no harm."""
        if (own := self.mesh.machines[self.mesh.rank]) in machines:
            self._wait_idly(own)
        self._left.update(machines)
        if self.mesh.is_leader:
            self.links.post(m.SERVER, m.IDLE, bytes(machines))

    def _wait_idly(self, own: int) -> None:
        """Stay until the run ends or restarts, and then end the process.

        Unwinding the script would run its `finally` blocks, which might save the untrained model over the trained one.
        """
        self._is_idle = True
        if hasattr(module := torch.get_device_module(self.mesh.device), "empty_cache"):
            module.empty_cache()  # `torch.accelerator.empty_cache` fails on MPS before PyTorch 2.13.
        self._idle_until(lambda: False, f"machine {own}")  # After a failure, another thread exits.

    def _idle_until(self, is_needed: Callable[[], bool], name: str) -> None:
        """Return once this machine is needed. Exit when the run ends, or after a signal."""
        with self.idling():
            if self._is_dismissed:
                logger.info("%s is no longer needed, because machine 0 finishes the program alone", name)
            elif self._offered is not None:  # Stopping the command would also stop its other devices.
                logger.info("device %d is idle, because the run is faster without it", self._offered.index)
            elif not self._is_launched:
                logger.info("%s is idle, because the run is faster without it. %s", name, IDLE_HINT)
            while not (self.has_finished or self.idle_exit_code is not None) or self.failure.error is not None:
                if is_needed():
                    return
                time.sleep(IDLE_POLL_S)
            sys.stdout.flush()
            self.cleanup.close()
            for child in multiprocessing.active_children():  # An orderly exit would also end a loader's processes.
                if child.daemon:
                    child.terminate()
            os._exit(self.idle_exit_code or 0)

    def _tell_peers(self, topic: str, payload: bytes = b"") -> None:
        for peer in () if self._is_idle else self.links.streams.keys() - {m.SERVER}:
            self.links.post(peer, topic, payload)

    def _spread(self, error: PacelineError) -> None:
        if error is not self._heard:
            name = next(kind for kind in type(error).__mro__ if kind in (RestartRequired, by_name(kind.__name__)))
            if isinstance(error, MachineRefused) and not self._is_launched:
                name = RestartRequired
            what = error.what.encode(errors="backslashreplace").decode()
            failed = m.Failed(name.__name__, what, error.fix, self.failure.verdict)
            self.links.loop.call_soon(self._tell_peers, FAILED, msgspec.msgpack.encode(failed))

    @property
    def _has_unsaved_weights(self) -> bool:
        return self.links.is_offline and not (self._is_idle or self._is_launched)

    def _close_links(self) -> None:
        """Wait until the other machines and server 0 have this machine's messages, since they may still need them."""
        self._tell_peers(LEAVING)
        began_s = time.monotonic()
        streams = self.links.streams
        while any(not streams[peer].is_flushed for peer in streams.keys() - self._left):
            is_over = self.failure.error is not None or self.has_finished
            if time.monotonic() - began_s > (LEAVE_S if is_over else self._job.reconnect_s):
                break
            time.sleep(POLL_S)
        self.links.close()

    # The links' thread ------------------------------------------------------------------------------------------------

    def _on_message(self, peer: int, topic: str, payload: bytes) -> None:
        if topic == m.TUNNEL and self._tunnel is not None:
            self._tunnel.deliver(payload)
        elif topic == m.FILES:
            self.on_files(payload)
        elif self._is_dismissed and peer in self._left:
            return
        elif topic == FAILED:
            failed = msgspec.msgpack.decode(payload, type=m.Failed)
            self._fail(failed.error, failed.what, failed.fix, failed.verdict)
        elif topic == PREEMPTED:
            self.signalled.setdefault(Event.PEER_SIGTERM, peer)
            self.on_peer_signal(Event.PEER_SIGTERM)
        elif topic == INTERRUPTED:
            # After a failure, the signal could cut short the writing of the weights. All devices of a join pass on
            # the same Ctrl-C, which a script's own handler must not take for a second one.
            if self.failure.error is None and self.signalled.setdefault(Event.PEER_CTRL_C, peer) == peer:
                self.on_peer_signal(Event.PEER_CTRL_C)
        elif topic == LEAVING:
            self._left.add(peer)
            self.links.acknowledge(peer)
        else:
            self._deliver(peer, topic, payload)

    def _on_server(self, message: m.Message) -> None:
        if isinstance(message, m.Abort):
            self._left.update(self.links.streams.keys() - {m.SERVER})  # They are told the same.
            self._fail(message.error, message.what, message.fix)
        if isinstance(message, m.Shutdown):
            self.keeps_stages = message.keeps_stages
            self.has_finished = True
        self._is_idle |= isinstance(message, m.StandBy)

    def _fail(self, name: str, what: str, fix: str, verdict: Verdict | None = None) -> None:
        """Take over another process's error. Restarting would discard the weights, so an offline machine does not."""
        if self.failure.error is None:
            is_restart = name == RestartRequired.__name__
            if issubclass(by_name(name), ServerLost | LeftOffline):
                if self.links.is_offline:
                    self.links.stop_reconnecting()
                else:
                    is_restart = self._job.restarts_servers and not self._is_launched
            if is_restart and self._job.has_elastic_machines and self.is_preempted():
                # Another machine's loss or arrival has come before the checkpoint, but this one must still leave.
                self._heard = Suspended(f"this machine left after SIGTERM, while {what}", "start it again to rejoin")
            elif is_restart:
                self._heard = RestartRequired(what, RESTART_FIX)
                if name != RestartRequired.__name__:
                    self._heard.__cause__ = by_name(name)(what, fix)
            else:
                self._heard = by_name(name)(what, fix)
            self.failure.report(self._heard, verdict)
