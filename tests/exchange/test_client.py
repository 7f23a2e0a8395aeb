"""A worker's connection to the servers."""

from __future__ import annotations

from paceline.exchange.client.connection import Client
from paceline.exchange.client.interrupts import Interrupts
from paceline.protocol import messages as m
from paceline.protocol.membership.log_locations import LogLocations


def test_messages_are_dropped_after_the_run_has_ended() -> None:
    """As by a pass over the loader that is taken apart after all."""
    Client(0, 0, ["unix:/nowhere"], b"", 10.0, LogLocations(), Interrupts()).send(m.LeaveEpoch(0))
