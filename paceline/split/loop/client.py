"""A split worker's connection: the leader talks to the coordinator, and all ranks get the replies."""

from collections.abc import Callable
from typing import Any

from paceline.client.connection import Client
from paceline.protocol import messages as m
from paceline.protocol.worker.requests import Command, Coroutine
from paceline.split.exchange.commands import Commands
from paceline.split.mesh import RankMesh

REPLY = m.MESSAGES | None


class SplitClient(Client):
    """Makes each request that waits a collective of the worker's ranks. Followers never connect, and send nothing.

    Timeouts and Ctrl-C reach the leader at any moment. All ranks, including the leader, act on them only once a
    collective has shared them. The arguments after `mesh` are those of `Client`.
    """

    def __init__(self, mesh: RankMesh, *args: Any) -> None:
        super().__init__(*args)
        self.mesh = mesh
        self.commands = Commands(mesh)
        self.on_rejoined: Callable[[], None] = lambda: None
        """Called on a follower when the leader has rejoined the run."""
        self.before_send: Callable[[m.Message], None] = lambda _: None
        self._must_rejoin = self._is_interrupted = False
        self.interrupts.only_at_safe_points = True
        self.interrupts.is_follower = not mesh.is_leader
        self.commands.share("connection", self._publish, self._adopt)

    def start(self, timeout_s: float, every_half_second: Callable[[], None]) -> None:
        self.commands.lead(lambda: Client.start(self, timeout_s, every_half_second), None, "connecting")

    def run[Result](self, coroutine: Coroutine[Result], execute: Callable[[Command], Any] | None = None) -> Result:
        return self.commands.lead(lambda: Client.run(self, coroutine, execute), REPLY, "a request to the coordinator")

    def wait_for(self, *kinds: type[m.Message], others: bool = False, timeout_s: float | None = None) -> Any:
        return self.commands.lead(
            lambda: Client.wait_for(self, *kinds, others=others, timeout_s=timeout_s), REPLY, "the coordinator's reply"
        )

    def send(self, message: m.Message) -> None:
        self.protocol.has_asked_to_stop |= isinstance(message, m.Stop)
        self.before_send(message)
        super().send(message)

    def return_batches(self, grants: tuple[int, ...]) -> None:
        """This is no collective, because it also runs when an exception on one rank closes the loader."""
        Client.run(self, self.protocol.return_batches(grants))

    @property
    def must_rejoin(self) -> bool:
        return self.protocol.must_rejoin if self.commands.is_leading else self._must_rejoin

    @property
    def is_group_stale(self) -> bool:
        """Only the leader knows. A follower never reconnects, so it would remember a timeout forever."""
        return self.mesh.is_leader and super().is_group_stale

    def raise_if_interrupted(self) -> None:
        if self._is_interrupted:
            self._is_interrupted = self.interrupts.is_pending = False
            raise KeyboardInterrupt

    def _publish(self) -> list[Any]:
        self._must_rejoin = self.protocol.must_rejoin
        self._is_interrupted = self.interrupts.is_pending
        return [self._must_rejoin, self._is_interrupted, self.aborted, self.protocol.status()]

    def _adopt(self, published: list[Any]) -> None:
        self._must_rejoin, self._is_interrupted, self.aborted, status = published
        incarnation = self.protocol.incarnation
        self.protocol.mirror(*status)
        if self.protocol.incarnation != incarnation:
            self.on_rejoined()
