"""Identify the processes that connect to a server, and keep the current connection of each.

Workers connect to every server, and the other servers connect to server 0. A connection is a *link*. Its process
identifies itself with `Hello`, and the server answers with its own. From then on, the link's `peer` says whose it is.

A *member* is a role and an index, such as `("worker", 3)`. Its *incarnation* increases whenever it reconnects or is
replaced by a new process. A member may open further links, called *lanes*, to transfer tensors in parallel.
"""

import os
from collections.abc import Callable

from paceline.errors import FrameError
from paceline.job import Job
from paceline.links import transport
from paceline.links.transport import Link
from paceline.protocol import messages as m
from paceline.protocol.lifecycle.closing import Closing
from paceline.protocol.membership.leases import Member, name
from paceline.run.server.peer_state import Peer


class PeerLinks:
    """The members that are connected to server `index`. It runs on that server's event loop.

    Args:
        session: A random id of this server's process, by which a reconnecting worker detects a restart.
        closing: Knows the links for which the server waits before it exits.
        on_arrival: Is called with the first lane of each new incarnation, before its `Hello` is answered.

    Attributes:
        links: The first lane of each member's latest incarnation. The server's other parts read this same dict.
    """

    def __init__(
        self, index: int, job: Job, session: str, closing: Closing, on_arrival: Callable[[Link], None]
    ) -> None:
        self.links: dict[Member, Link] = {}
        self._index = index
        self._job = job
        self._session = session
        self._closing = closing
        self._on_arrival = on_arrival
        self._incarnations: dict[Member, int] = {("server", index): 0}
        """The latest incarnation of each member that has ever connected."""

    def own_hello(self) -> m.Hello:
        """Return the message that identifies this server."""
        return m.Hello("server", self._index, pid=os.getpid(), host=transport.host(), session=self._session)

    def on_hello(self, link: Link, hello: m.Hello) -> None:
        """Handle the greeting of a process that knows its index. Raises FrameError, which closes only this link."""
        member: Member = (hello.role, hello.index)
        if link.peer is not None:
            if (link.peer.member, link.peer.incarnation) != (member, hello.incarnation):
                raise FrameError("Hello came twice")
            link.send(self.own_hello())  # A joining worker got its index over this link, and now greets under it.
            return
        count = self._job.max_workers if hello.role == "worker" else self._job.shards
        if hello.index not in range(count):
            raise FrameError(f"this job has no {name(member)}")
        link.pace(self._job.pace(hello.role, hello.index))  # The job may limit the bandwidth.
        if hello.lane:
            self._add_lane(link, hello, member)
        else:
            self._add_incarnation(link, hello, member)

    def _add_incarnation(self, link: Link, hello: m.Hello, member: Member) -> None:
        known = self._incarnations.get(member, -1)
        if hello.incarnation <= known:  # A replaced process must not evict its successor.
            what = f"{name(member)} is already connected as incarnation {known}"
            link.send(m.Abort("WorkerLost", what, "start only one process for each rank"))
            return
        self._incarnations[member] = hello.incarnation
        link.peer = Peer(member, hello.incarnation, link, transport.LivenessProbe(hello.pid, hello.host))
        replaced = self.links.get(member)
        if replaced is not None:  # The server must not wait for it: if its peer's close was lost, it stays open.
            self._closing.on_closed(replaced)
        self.links[member] = link
        self._on_arrival(link)
        link.send(self.own_hello())

    def _add_lane(self, link: Link, hello: m.Hello, member: Member) -> None:
        first_lane = self.links.get(member)
        peer: Peer | None = first_lane.peer if first_lane is not None else None
        if peer is None or peer.incarnation != hello.incarnation or hello.lane != len(peer.lanes):
            raise FrameError(f"lane {hello.lane} of {name(member)} has no lane before it")
        peer.lanes.append(link)
        link.peer = peer
        link.send(self.own_hello())

    def remove(self, link: Link) -> bool:
        """Forget a first lane that has closed. Return False if a later incarnation has already replaced it."""
        member = link.peer.member
        if self.links.get(member) is not link:
            return False
        del self.links[member]
        return True

    def announce_close(self) -> None:
        """Tell workers to expect the close of each data link, which can overtake the coordinator's last message."""
        for link in list(self.links.values()):
            # On server 0, the first lane carries the coordinator's messages.
            data_lanes = link.peer.lanes[1:] if self._index == 0 else link.peer.lanes
            for lane in data_lanes:
                lane.send(m.Shutdown())
