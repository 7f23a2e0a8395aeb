"""The thread of a joined worker that copies each checkpoint that it is offered."""

from paceline.protocol.actions import OfferCheckpoint
from paceline.protocol.completion import events
from tests.schedules.processes import Link, Process
from tests.schedules.worker import Worker

PARTS = 3


class SimulatedMirror(Process):
    """`has` is the number of its newest checkpoint. The server keeps offered files open, so a copy never fails."""

    def __init__(self, host: Worker, key: int) -> None:
        super().__init__(host.clock, f"mirror {key}")
        self.has = -1
        self.host = host
        self._folder, self._key = host.world.folder, key
        self._link = self.connect(host.primary)
        self._ask()
        host.on_exit = lambda _: self.exit(0)

    def receive(self, link: Link, message: OfferCheckpoint) -> None:
        self._copy(message.number, PARTS)

    def on_closed(self, link: Link) -> None:
        self.exit(0)

    def _ask(self) -> None:
        self._link.send(events.MirrorAsked(self._key, self.has))

    def _copy(self, number: int, parts: int) -> None:
        if number >= 0 and parts:
            self._link.send(events.MirrorRead(self._key))
            self.after(self.clock.up_to(self._folder.write_s / PARTS), self._copy, number, parts - 1)
        else:
            self.has = max(self.has, number)
            self._ask()
