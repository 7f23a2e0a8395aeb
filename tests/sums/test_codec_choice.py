"""The automatic codec of DDP's hook, on a simulated link whose probe is misleading."""

from collections.abc import Sequence
from typing import Any
from unittest import mock

import pytest
import torch

from paceline.codecs import sums
from paceline.costs.codecs import AUTO_CODECS
from paceline.sums.codec_choice import CodecChoice
from paceline.sums.link_times import LinkProbe, StepTimes

COMPUTE_S = 1.76
BACKWARD_S = 0.59
LATENCY_S = 0.02
SENT_BYTES: dict[str, int] = {
    name: sums.sent_bytes(name, [torch.empty(4600, 1024, device="meta")]) for name in AUTO_CODECS
}


def step_times(codec: str, shares: Sequence[float], bits_per_s: float) -> StepTimes:
    """Send buckets with these shares of the gradient one after another, each when it is ready."""
    ready_s = 0.0
    sent_s = 0.0
    for share in shares:
        ready_s += share * BACKWARD_S
        sent_s = max(sent_s, ready_s) + share * SENT_BYTES[codec] * 8 / bits_per_s
    overlap_s = (1 - shares[0]) * BACKWARD_S
    wait_s = sent_s + LATENCY_S - BACKWARD_S
    return StepTimes(COMPUTE_S, overlap_s, wait_s, (overlap_s + wait_s) / SENT_BYTES[codec])


def codecs_of(buckets: int, rates: Sequence[float], probe_error: float = 1.0) -> list[str]:
    """Return the codec after each step, whose link has the given bits per second."""
    group: Any = mock.Mock(rank=0, size=2, device=torch.device("cpu"), receiving_s=lambda: None)
    choice = CodecChoice(group, group.device, SENT_BYTES, announce=print)
    choice.rule.bucket_bytes = [SENT_BYTES["none"] // buckets] * buckets
    found = []
    for bits_per_s in rates:
        with mock.patch.object(LinkProbe, "_measure", return_value=probe_error * 8 / bits_per_s):
            choice._conclude([step_times(choice.rule.codec, [1 / buckets] * buckets, bits_per_s)] * 2)
        found.append(choice.rule.codec)
    return found


@pytest.mark.parametrize(("buckets", "codec"), [(40, "int8"), (4, "int4"), (1, "int2")])
def test_larger_buckets_hide_fewer_bits(buckets: int, codec: str) -> None:
    assert codecs_of(buckets, [100e6] * 10)[-1] == codec


def test_a_slow_probe_does_not_lower_the_bits_further() -> None:
    assert set(codecs_of(4, [100e6] * 50, probe_error=4)[1:]) == {"int4"}


def test_the_bits_follow_a_link_that_changes() -> None:
    found = codecs_of(40, [100e6] * 10 + [20e6] * 10 + [10e9] * 30)
    assert [found[9], found[19], found[-1]] == ["int8", "int2", "none"]


def test_a_fast_link_stays_exact() -> None:
    assert set(codecs_of(1, [10e9] * 30, probe_error=4)) == {"none"}
