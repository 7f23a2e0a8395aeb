"""Pass each message that arrives at a server to the part that handles it.

For every message on an accepted connection, or *link*, the server's event loop calls `allocate` if tensors or file
contents follow, and then `dispatch`. All links have proved that they know the run's token. But only the links of the
run's workers and servers send `Hello`, which gives them a `peer`. Others ask for something before or without joining.

A FrameError closes only the link on which it occurs. Any other error fails the run.
"""

import time

from paceline import __version__
from paceline.errors import FrameError
from paceline.job import Job
from paceline.launching.project.feed import ProjectFeed
from paceline.launching.relays.connection_relay import ConnectionRelay
from paceline.launching.relays.machine_relay import allocate_segment
from paceline.links.transport import Link
from paceline.protocol import messages as m
from paceline.protocol.lifecycle.closing import Closing
from paceline.protocol.membership.leases import INCARNATIONS_PER_PROCESS
from paceline.run.server.allreduce_relay import Relay
from paceline.run.server.coordinator_driver import CoordinatorDriver
from paceline.run.server.machine_hub import MachineHub
from paceline.run.server.peer_links import PeerLinks
from paceline.run.server.peer_state import FromWorker, Peer
from paceline.run.server.reception import Reception
from paceline.run.server.shard_host import ShardHost
from paceline.store.checkpoints import uploads
from paceline.store.checkpoints.owner import FolderOwner

FOR_SERVER = m.Relay | m.WriteFile | m.ReadFile | m.OfferSegment | FromWorker
"""Messages of workers that are not for the coordinator."""

BAD_MESSAGE_ERRORS = (ArithmeticError, LookupError, RuntimeError, TypeError, ValueError)
"""The errors that a message with invalid field values can cause."""


class Router:
    """Routes the messages of one server. Only server 0 has a `coordinator`, a `reception` and perhaps a `hub`.

    Args:
        peers: Identifies the links of workers and servers.
        shard: Holds this server's part of the weights.
        owner: Stores the files that workers upload to the run folder.
        closing: Knows the links for which the server waits before it exits.
        connections: Connects two processes that cannot reach each other.
        project: Sends the project's files to a machine that is about to join.
        coordinator: Tracks the workers, assigns batches and orders updates.
        reception: Gives joining workers their index.
        hub: Groups machines into workers, in a job with `machines`.
    """

    def __init__(
        self,
        job: Job,
        *,
        peers: PeerLinks,
        shard: ShardHost,
        owner: FolderOwner,
        closing: Closing,
        connections: ConnectionRelay,
        project: ProjectFeed,
        coordinator: CoordinatorDriver | None,
        reception: Reception | None,
        hub: MachineHub | None,
    ) -> None:
        self._job = job
        self._peers = peers
        self._shard = shard
        self._owner = owner
        self._closing = closing
        self._connections = connections
        self._project = project
        self._coordinator = coordinator
        self._reception = reception
        self._hub = hub
        self._allreduce = Relay(peers.links)
        """Computes an all-reduce for workers that do not connect to each other."""

    def allocate(self, message: m.Message, nbytes: int) -> memoryview:
        """Return the buffer into which the event loop reads a message's payload."""
        if isinstance(message, m.WriteFile):
            return uploads.allocate(nbytes)
        if isinstance(message, m.Relay):
            return self._allreduce.allocate(nbytes)
        if isinstance(message, m.Segment) and self._hub is not None:
            return allocate_segment(nbytes)
        if self._shard.driver is None:
            raise FrameError(f"{type(message).__name__} with a payload of {nbytes} bytes came before there is a model")
        return self._shard.driver.allocate(message, nbytes)

    def dispatch(self, link: Link, message: m.Message, payload: memoryview) -> None:
        """Handle a complete message. A machine's link belongs to the hub from its `MachineHello` on."""
        peer: Peer | None = link.peer
        match message:
            case _ if self._hub is not None and (isinstance(message, m.MachineHello) or self._hub.owns(link)):
                self._hub.receive(link, message, payload)
            case m.Hello():
                self._on_hello(link, message)

            # These requests need no `Hello`.
            case m.Rejoin() if self._reception is not None:
                link.send(self._reception.answer_rejoin(message))
            case m.RelayRequest() if self._coordinator is not None:
                self._connections.receive(link, message)
            case _ if peer is None and self._coordinator is not None and self._project.handles(message):
                self._project.receive(link, message)
            case m.NextCheckpoint() | m.ReadFile() if peer is None and self._coordinator is not None:
                self._coordinator.mirrors.receive(link, message)  # A mirror copies checkpoints to another machine.
            case m.FindLeader(key) if self._reception is not None:
                link.send(self._reception.find_leader(key))
            case m.Version():
                link.send(m.Version(m.PROTOCOL, __version__))
            case m.Probe():
                link.send(message)
            case _ if peer is None:
                raise FrameError(f"{type(message).__name__} came before Hello")

            # These come from the run's workers and servers.
            case m.Leader() if self._reception is not None:
                self._reception.add_leader(message)
            case _ if isinstance(message, FOR_SERVER):
                try:
                    self._serve(link, peer, message, payload)
                except BAD_MESSAGE_ERRORS as error:  # Only this peer's link is dropped, and the run continues.
                    raise FrameError(f"invalid {type(message).__name__}: {error!r}") from error
            case _ if self._coordinator is not None:
                self._coordinator.receive(peer.member, peer.incarnation, message, time.monotonic())

    def _on_hello(self, link: Link, hello: m.Hello) -> None:
        needs_index = hello.incarnation < 0  # No launcher has started this process: it joins by itself.
        if not needs_index:
            self._peers.on_hello(link, hello)
            return
        if self._reception is None or hello.role != "worker":
            raise FrameError("only server 0 assigns slots, and only to workers")
        self._reception.admit(link, hello, resumed=self._shard.checkpoint, accept=self._peers.on_hello)

    def _serve(self, link: Link, peer: Peer, message: m.Message, payload: memoryview) -> None:
        """Handle a worker's request that does not involve the coordinator."""
        match message:
            case m.WriteFile():
                self._closing.on_upload(link)  # This worker uploads its log too, so the server waits for its end.
                _, rank = peer.member
                process = peer.incarnation // INCARNATIONS_PER_PROCESS  # It stays the same if the worker reconnects.
                self._owner.receive((rank, process), message, payload, answer=link.send)
            case m.ReadFile() if self._shard.checkpoint is not None:  # A resumed worker lacks the run folder.
                link.send(self._shard.checkpoint.read_chunk(message))
            case m.Relay():
                self._allreduce.receive(peer, message, payload)
            case m.OfferSegment(path, nbytes):  # A worker on this host offers shared memory for its gradients.
                problem = peer.share(path, nbytes, servers=self._job.shards)
                link.send(m.SegmentMapped(problem))
            case _ if isinstance(message, FromWorker) and self._shard.driver is not None:
                self._shard.driver.receive(link, message, payload)
