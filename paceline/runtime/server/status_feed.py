"""Publish the run's status from server 0 whenever it has changed."""

from __future__ import annotations

from paceline.artifacts.events.event_log import EventLog
from paceline.comm.transport import EventLoop
from paceline.protocol.status import Status
from paceline.runtime.server.coordinator_driver import CoordinatorDriver

PERIOD_S = 0.25


class StatusFeed:
    """Reads the status on a timer, so that a step pays nothing for it. A shorter state may go unreported."""

    def __init__(self, coordinator: CoordinatorDriver, log: EventLog) -> None:
        self._coordinator, self._log = coordinator, log
        self._logged: Status | None = None

    def start(self, loop: EventLoop) -> None:
        loop.call_soon(self._publish)
        loop.call_every(PERIOD_S, self._publish)

    def _publish(self) -> None:
        if (status := self._coordinator.status(None)) != self._logged:
            self._logged = status
            self._log.write("status", state=status.state, detail=status.detail)
