"""Messages between machines arrive once and in order, whatever the connections lose, delay or repeat."""

import random

import pytest

from paceline.protocol import machine_stream
from paceline.protocol.machine_stream import MachineStream


@pytest.mark.parametrize("seed", range(50))
def test_random_faults(seed, monkeypatch):
    for name, nbytes in {"SEGMENT_BYTES": 8, "WINDOW_BYTES": 40, "ACKNOWLEDGE_BYTES": 16}.items():
        monkeypatch.setattr(machine_stream, name, nbytes)
    chance, ends = random.Random(seed), (MachineStream(0, 1), MachineStream(1, 0))
    sent, received, wires, old_routes = ([], []), ([], []), ([], []), ([], [])

    def deliver(side, frame):
        received[side].extend(filter(None, [ends[1 - side].receive(*frame)]))

    for step in range(400):
        side = chance.randrange(2)
        match chance.choices(["push", "deliver", "straggler", "reconnect"], [4, 12, 2, 1])[0]:
            case "push":
                sent[side].append((f"topic {step}", chance.randbytes(chance.randrange(30))))
                ends[side].push(*sent[side][-1])
            case "deliver" if wires[side]:
                deliver(side, wires[side].pop(0))
            case "straggler" if old_routes[side]:
                deliver(side, chance.choice(old_routes[side]))
            case "reconnect":
                for end, wire, old in zip(ends, wires, old_routes, strict=True):
                    old.extend(wire)
                    wire.clear()
                    end.rewind()
        for end, wire in zip(ends, wires, strict=True):
            wire.extend(end.outgoing())
    for side in [0, 1] * 200:
        ends[side].acknowledge()
        wires[side].extend(ends[side].outgoing())
        while wires[side]:
            deliver(side, wires[side].pop(0))
    assert received == sent
    assert [(end.is_flushed, end.queued_bytes) for end in ends] == [(True, 0)] * 2
