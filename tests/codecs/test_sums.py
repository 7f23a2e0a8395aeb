"""The codecs as the terms of a gradient sum, their error feedback, and the rule of `auto`."""

import math

import pytest
import torch

from paceline.codecs import Form, feedback_limit, kernels, parse, sums
from paceline.codecs.quantization import pack_bits, unpack_bits
from paceline.costs import codecs as costs
from paceline.errors import FrameError
from paceline.model.serialization import state_dicts
from paceline.sums.auto_codec import AutoCodec, SumTimes, hint_line
from paceline.sums.residuals import Residual, Residuals

KINDS = ["half", "half:bf16", "int16", "int8", "int4", "int2", "sign"]


def random(numel, seed=0):
    return torch.randn(numel, generator=torch.Generator().manual_seed(seed))


@pytest.fixture(params=["kernels", "operations"])
def path(request, monkeypatch):
    if request.param == "operations":
        monkeypatch.setattr(kernels, "library", lambda: None)


def round_trip(codec, values):
    residual = values.clone()
    return sums.decode(codec, sums.encode(codec, residual), len(values)), residual


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("numel", [1, 131, 5000])
def test_kernels_and_operations_decode_the_same_bits(kind, numel, monkeypatch):
    codec = parse(kind)
    residual = random(numel)
    payload = sums.encode(codec, residual)
    compiled = sums.decode(codec, payload, numel)
    assert len(payload) == codec.nbytes(Form(numel))
    assert torch.allclose(compiled + residual, random(numel), atol=1e-6)
    monkeypatch.setattr(kernels, "library", lambda: None)
    assert torch.equal(sums.decode(codec, payload, numel), compiled)
    assert round_trip(codec, random(numel))[1].norm().item() == pytest.approx(residual.norm().item(), rel=0.01)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("bad", [math.nan, math.inf, -math.inf])
def test_a_value_that_is_not_finite_arrives_and_leaves_no_residual(kind, bad, path):
    values = random(4096)
    values[1500] = bad
    arrived, residual = round_trip(parse(kind), values)
    assert not arrived[1500].isfinite()
    assert arrived[:1024].isfinite().all()
    assert residual.isfinite().all()
    assert residual[1500] == 0


@pytest.mark.parametrize("kind", KINDS[1:])
@pytest.mark.parametrize("size", [0.0, 1e-25, 1e30])
def test_extreme_magnitudes_stay_finite(kind, size, path):
    values = size * random(2048)
    arrived, residual = round_trip(parse(kind), values)
    assert residual.double().norm() <= 0.7 * values.double().norm()
    assert torch.allclose(arrived + residual, values, rtol=0, atol=1e-5 * size)


def test_two_bits_keep_an_outlier_and_the_rest_of_its_block(path):
    values = random(128)
    assert round_trip(parse("int2"), values)[1].norm() < 0.37 * values.norm()
    values[5] = 1000
    arrived, residual = round_trip(parse("int2"), values)
    assert arrived[5] == 1000
    assert residual.norm() < 0.7 * random(128).norm()


@pytest.mark.parametrize("kind", KINDS[2:])
def test_no_scale_spans_two_tensors(kind):
    codec = parse(kind)
    tensors = [1e6 * random(100), random(1300, seed=1).bfloat16().float()]
    arrived, _ = round_trip(codec, sums.join(codec, tensors, [None, tensors[1].bfloat16()]))
    alone, _ = round_trip(codec, sums.join(codec, [2 * tensors[1]], [None]))
    assert torch.equal(sums.split(codec, arrived, [100, 1300])[1], alone[:1300])


@pytest.mark.parametrize("kind", ["int16", "int8", "int4", "int2"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_the_kernel_for_a_whole_bucket_gives_the_bits_of_the_separate_steps(kind, dtype, monkeypatch):
    codec = parse(kind)
    terms = [random(numel, seed=numel).to(dtype) for numel in (5001, 0, 2048, 3)]
    terms[0][4000] = math.inf
    residuals = [random(5001).bfloat16(), None, None, random(3).bfloat16()]

    def code():
        payload, left = sums.encode_terms(codec, terms, residuals)
        arrived = list(map(torch.empty_like, terms))
        sums.decode_terms(codec, payload, arrived)
        with pytest.raises(FrameError):
            sums.decode_terms(codec, payload[:-1], arrived)
        return arrived, left

    fused = code()
    monkeypatch.setattr(kernels, "takes_terms", lambda _: False)
    torch.testing.assert_close(fused, code(), rtol=0, atol=0, equal_nan=True)


@pytest.mark.parametrize("bits", [1, 2, 4])
def test_packing_bits_loses_nothing(bits):
    codes = torch.randint(2**bits, (37,), dtype=torch.uint8)
    assert torch.equal(unpack_bits(pack_bits(codes, bits), bits)[:37], codes)
    assert pack_bits(torch.tensor([1], dtype=torch.uint8), bits, is_big_endian=True).item() == 1 << (8 - bits)


@pytest.mark.parametrize("kind", costs.AUTO_CODECS)
def test_the_planner_knows_the_sizes(kind):
    assert sums.sent_bytes(kind, [torch.empty(64, 1024)]) == costs.dense(64 * 1024, kind)


ONE = torch.ones(4, dtype=sums.RESIDUAL_DTYPE)


def carried(residuals, size=1.0, index=0):
    """Return what a term gets whose four values have this size."""
    return residuals.carry([(index, 0)], [torch.full((4,), size)])[0][0]


def left_by(size, passes=1):
    """Return a store with a residual of ones, which a term of this size has left."""
    residuals = Residuals()
    _, [source_norm] = residuals.carry([(0, 0)], [torch.full((4,), size)])
    residuals.propose({(0, 0): Residual(ONE, source_norm)})
    residuals.commit(passes=passes)
    return residuals


def resumed(state):
    residuals = Residuals()
    residuals.load_state_dict(state_dicts.from_bytes(state_dicts.EncodedState(state, "x").to_bytes()))
    return residuals


def test_residuals_follow_steps_skips_and_the_loss_scale():
    scale = 8.0
    residual = Residual(ONE, torch.tensor(16.0))
    residuals = Residuals()
    residuals.propose({(0, 0): residual, (1, 0): residual})
    residuals.follow_loss_scale(lambda: scale)
    residuals.commit([0])
    residuals.roll_back()
    assert carried(residuals, index=1) is None

    residuals.propose({(0, 0): residual._replace(values=99 * ONE)})
    assert torch.equal(carried(residuals, 8.0), 99 * ONE)
    residuals.roll_back()
    scale = 0.5
    for each in resumed(residuals.state_dict()), residuals:
        each.rescale()
        assert torch.equal(carried(each, 0.5), ONE / 16)


@pytest.mark.parametrize(
    ("before", "now", "factor"),
    [(1.0, 1e6, 1), (4.0, 1.0, 1), (8.0, 1.0, 1 / 4), (1024.0, 1.0, 1 / 1024), (1.0, 0.0, 0), (0.0, 0.0, 1)]
    + [(bad, 1.0, 0) for bad in (math.inf, math.nan)],
)
def test_a_residual_shrinks_with_a_much_smaller_term_also_after_a_resume(before, now, factor):
    residuals = left_by(before)
    for each in residuals, resumed(residuals.state_dict()):
        assert torch.equal(carried(each, now), factor * ONE)


def test_the_residual_of_many_passes_returns_with_a_term_of_one():
    assert torch.equal(carried(left_by(16.0, passes=16), 1.0), ONE)
    assert torch.equal(carried(left_by(1024.0, passes=16), 1.0), ONE / 64)


def test_a_checkpoint_may_have_no_norms_or_no_residuals():
    assert torch.equal(carried(resumed({"keys": [[0, 0]], "residuals": [ONE]}), 1e-6), ONE)
    assert carried(resumed(Residuals().state_dict())) is None


def test_the_norm_of_a_float16_term_may_exceed_its_range():
    assert feedback_limit.norms([torch.full((4,), 60_000.0, dtype=torch.float16)]).tolist() == [120_000]


def choices(bits_per_s, members=2, parameters=4_700_000, compute_s=1.75, overlap_s=0.59):
    """Return the codec after each step, on a link with these speeds."""
    auto = AutoCodec({kind: costs.dense(parameters, kind) for kind in costs.AUTO_CODECS})
    found = []
    for rate in bits_per_s:
        if (codec := auto.propose([SumTimes(compute_s, overlap_s, 8 / rate)] * members)) != auto.codec:
            auto.switch(codec)
        found.append(auto.codec)
    return found


@pytest.mark.parametrize(
    ("bits_per_s", "codec"), [(1e9, "none"), (2e8, "int16"), (1e8, "int8"), (4e7, "int4"), (2e7, "int2"), (1e6, "int2")]
)
def test_auto_takes_the_most_bits_that_hide_the_link(bits_per_s, codec):
    assert set(choices([bits_per_s] * 12)[1:]) == {codec}


def test_auto_follows_a_lasting_change_and_ignores_one_slow_step():
    assert set(choices([1e9] * 5 + [1e7] + [1e9] * 5)) == {"none"}
    found = choices([1e9] * 5 + [2e7] * 5 + [1e9] * 5)
    assert [found[4], found[7], found[12]] == ["none", "int2", "none"]


def test_auto_does_not_alternate_at_a_threshold():
    assert len(set(choices([1e8, 1e8] + [1.05e8, 1.05e8, 1.05e8, 1.2e8, 1.2e8, 1.2e8] * 4)[1:])) == 1


def large_choices(sending_s, bits_per_s):
    """Return the codec after each step of a model of 540 MB. `sending_s` maps a codec to the processor's time."""
    auto = AutoCodec({kind: costs.dense(135_000_000, kind) for kind in costs.AUTO_CODECS})
    found = []
    for _ in range(12):
        busy_s = sending_s(auto.codec)
        if (codec := auto.propose([SumTimes(2 + busy_s, 1 + busy_s, 8 / bits_per_s, 1, busy_s)] * 2)) != auto.codec:
            auto.switch(codec)
        found.append(auto.codec)
    return found


def test_the_time_spent_on_an_exact_sum_does_not_hide_a_compressed_one():
    assert set(large_choices(lambda codec: 3.0 if codec == "none" else 0.5, 1e9)[1:]) == {"int8"}


def test_auto_gives_up_a_codec_that_costs_more_than_it_saves():
    found = large_choices(lambda codec: 0.1 if codec == "none" else 3.0, 2e9)
    assert found[1] != "none"
    assert set(found[4:]) == {"none"}


def test_the_hint_needs_a_fifth_of_a_step():
    assert not hint_line("int4", 0.81, 1.0)
    assert "--preset auto should make it 1.6 times as fast" in hint_line("int4", 1.0, 1.6)
