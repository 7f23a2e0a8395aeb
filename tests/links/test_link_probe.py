import math

import pytest

from paceline.links.link_probe import probe_link

SIZES = (8_000, 128_000, 512_000, 2_000_000)


class Link:
    """Virtual time on a link whose congestion window doubles in each round trip."""

    def __init__(self, bytes_per_s, round_trip_s):
        self.bytes_per_s, self.round_trip_s = bytes_per_s, round_trip_s
        self.now_s, self.window, self.sent = 0.0, 14_000, []

    def echo(self, payload):
        doublings = max(0, math.ceil(math.log2(len(payload) / self.window)))
        self.window <<= doublings
        self.now_s += (1 + 2 * doublings) * self.round_trip_s + 2 * len(payload) / self.bytes_per_s
        self.sent.append(len(payload))


@pytest.mark.parametrize("round_trip_s", [0.0002, 0.04, 0.3])
@pytest.mark.parametrize("bytes_per_s", [1.25e6, 12.5e6, 1.25e9])
def test_slow_start_is_not_taken_for_low_bandwidth(bytes_per_s, round_trip_s):
    link = Link(bytes_per_s, round_trip_s)
    assert probe_link(link.echo, SIZES, lambda: link.now_s) == pytest.approx((bytes_per_s, round_trip_s), rel=0.01)


def test_the_probe_of_a_very_slow_link_is_short():
    link = Link(20_000, 0.04)
    assert probe_link(link.echo, SIZES, lambda: link.now_s)[0] == pytest.approx(20_000, rel=0.01)
    assert max(link.sent) == 8_000
