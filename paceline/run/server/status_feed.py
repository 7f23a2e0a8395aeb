"""Publish the run's status from server 0 whenever it has changed: in its log, and to the processes that have joined."""

from collections.abc import Mapping

from paceline.links.transport import EventLoop, Link
from paceline.protocol import messages as m
from paceline.protocol.membership.leases import Member
from paceline.protocol.status import Status
from paceline.run.server.coordinator_driver import CoordinatorDriver
from paceline.run.server.machine_hub import MachineHub
from paceline.run.server.reception import Reception
from paceline.store.events.event_log import EventLog

PERIOD_S = 0.25


class StatusFeed:
    """Reads the status on a timer, so that a step pays nothing for it. A shorter state may go unreported."""

    def __init__(
        self,
        coordinator: CoordinatorDriver,
        reception: Reception,
        hub: MachineHub | None,
        links: Mapping[Member, Link],
        log: EventLog,
    ) -> None:
        self._coordinator = coordinator
        self._reception = reception
        self._hub = hub
        self._links = links
        self._log = log
        self._logged: Status | None = None
        self._sent: dict[Link, Status] = {}

    def start(self, loop: EventLoop) -> None:
        loop.call_soon(self._publish)
        loop.call_every(PERIOD_S, self._publish)

    def _publish(self) -> None:
        status = self._coordinator.status(None if self._hub is None else self._hub.status())
        if self._reception.will_restart:
            status = Status("restarting")
        if status != self._logged:
            self._logged = status
            self._log.write("status", state=status.state, detail=status.detail)
            self._log.flush()
        before = self._sent
        self._sent = self._audience(status)
        for link, own in self._sent.items():
            if own != before.get(link):
                link.send(m.RunStatus(own.state, own.detail))

    def _audience(self, status: Status) -> dict[Link, Status]:
        if self._hub is not None:
            return self._hub.statuses(status)
        return {link: status for rank in self._coordinator.joined_ranks if (link := self._links.get(("worker", rank)))}
