"""A background stream on a simulated link, whose two ends have different clocks."""

import heapq
import itertools
import random

import pytest

from paceline.protocol.background_stream import TARGET_QUEUE_S, BackgroundStream

CLOCK_OFFSET_S = 1234.5


class Link:
    def __init__(self, bytes_per_s, latency_s):
        self.bytes_per_s = bytes_per_s
        self.latency_s = latency_s
        self.sender = BackgroundStream()
        self.now_s = 0.0
        self.received = []
        self.queues_s = []
        self._receiver = BackgroundStream()
        self._free_s = 0.0

    def carry(self, payload, hurries=False):
        """Return the time until the message has arrived. `queues_s` has what another would have waited meanwhile."""
        self.sender.push("topic", payload)
        if hurries:
            self.sender.hurry()
        self.queues_s = []
        began_s = self.now_s
        receipts = []
        order = itertools.count()
        while True:
            for chunk in self.sender.outgoing(self.now_s):
                self.queues_s.append(max(0.0, self._free_s - self.now_s))
                self._free_s = max(self._free_s, self.now_s) + len(chunk.data) / self.bytes_per_s
                arrived_s = self._free_s + self.latency_s
                receipt, message = self._receiver.receive(chunk, arrived_s + CLOCK_OFFSET_S)
                self.received += [] if message is None else [message]
                heapq.heappush(receipts, (arrived_s + self.latency_s, next(order), receipt))
            due_s = self.sender.due_s
            if receipts and (due_s is None or receipts[0][0] <= due_s):
                self.now_s, _, receipt = heapq.heappop(receipts)
                self.sender.on_receipt(receipt, self.now_s)
            elif due_s is not None:
                self.now_s = max(self.now_s, due_s)
            else:
                return arrived_s - began_s


@pytest.mark.parametrize(("bits_per_s", "latency_s"), [(5e6, 0.02), (20e6, 0.02), (100e6, 0.1), (1e9, 0.0005)])
def test_it_fills_the_link_with_a_short_queue_and_measures_it(bits_per_s, latency_s):
    link = Link(bits_per_s / 8, latency_s)
    one_second = bytes(int(bits_per_s / 8))
    for _ in range(12):
        link.carry(one_second)
    link.sender.take_s_per_byte()
    assert link.carry(one_second) < 1.05 + latency_s
    assert max(link.queues_s) < 3 * TARGET_QUEUE_S
    assert link.sender.take_s_per_byte() * link.bytes_per_s == pytest.approx(1, abs=0.06)


@pytest.mark.parametrize("factor", [0.2, 5])
def test_it_follows_a_link_that_changes(factor):
    link = Link(2.5e6, 0.02)
    link.carry(bytes(5_000_000))
    link.bytes_per_s *= factor
    one_second = bytes(int(link.bytes_per_s))
    for _ in range(4):
        seconds = link.carry(one_second)
    assert seconds < 1.1
    assert max(link.queues_s) < 3 * TARGET_QUEUE_S


def test_messages_arrive_whole_and_in_order_and_a_hurried_one_leaves_at_once():
    link = Link(1e6, 0.01)
    payloads = [random.Random(size).randbytes(size) for size in (300_000, 0, 1, 500_000)]
    for payload in payloads:
        link.carry(payload, hurries=payload is payloads[-1])
    assert link.received == payloads
    assert max(link.queues_s) > 0.45
