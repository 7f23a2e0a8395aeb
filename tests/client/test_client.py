"""A worker's connection to the servers."""

from paceline.client.connection import Client
from paceline.client.interrupts import Interrupts
from paceline.client.outbox import Outbox
from paceline.protocol import messages as m
from paceline.protocol.membership.log_locations import LogLocations


def test_messages_are_dropped_after_the_run_has_ended() -> None:
    """A loader's iterator that is garbage-collected after the run still sends a message, when no link is left."""
    client = Client(0, 0, ["unix:/nowhere"], b"", 10.0, LogLocations(), Interrupts())
    frames: list[object] = []
    client.outbox = Outbox(frames.append)
    client.send(m.LeaveEpoch(0))
    client.outbox.flush()
    assert frames == []
