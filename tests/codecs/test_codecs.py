"""Properties of all registered codecs, and of individual ones."""

import shutil
from dataclasses import replace
from math import prod
from pathlib import Path

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from paceline.codecs import REGISTRY, Codec, Form, Int4, PowerSGD, RandK, SparseTwoBit, TopK, kernels, label, parse
from paceline.codecs.core import BLOCK
from paceline.codecs.error_feedback import FeedbackState, encode
from paceline.codecs.quantization import Quantized
from paceline.costs import codecs
from paceline.costs.units import Count, Share
from paceline.errors import FrameError, JobError
from paceline.model.layout import lay_out
from paceline.model.serialization import state_dicts
from paceline.model.spec import ModelSpec, OptimizerSpec, TensorSpec
from paceline.model.tensor_bytes import as_bytes, dtype_of
from paceline.workers.servers.compression import ChunkCodec

SGD = OptimizerSpec("torch.optim.sgd:SGD", ({"lr": 0.1},), True)
SHAPES = [(7, 5), (), (0, 4), (9,), (3, 3, 2, 2), (BLOCK + 3,), (300, 301)]
EVERY = [SparseTwoBit(decay=1.0) if cls is SparseTwoBit else cls() for cls in REGISTRY.values()]
WITH_FEEDBACK = [codec for codec in EVERY if codec.feedback and codec.kind != "none"]

NOTHING = FeedbackState()

every = pytest.mark.parametrize("codec", EVERY, ids=lambda codec: codec.kind)
with_feedback = pytest.mark.parametrize("codec", WITH_FEEDBACK, ids=lambda codec: codec.kind)


def random(*shape: int, seed: int = 0) -> torch.Tensor:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


def spec_of(shapes: list[tuple[int, ...]], dtype: str, codec: Codec) -> ModelSpec:
    tensors = tuple(TensorSpec(f"t{i}", shape, dtype, 0) for i, shape in enumerate(shapes))
    return ModelSpec(tensors, (), (SGD,), block=codec.block)


def sent(codec: Codec, values: torch.Tensor, kept: FeedbackState = NOTHING) -> tuple[torch.Tensor, FeedbackState]:
    """What arrives of a tensor, and what is kept."""
    form = Form(values.numel(), len(values))
    chunks, after = encode(codec, values.reshape(-1), form, kept)
    payload = torch.cat([chunk.reshape(-1).view(torch.uint8) for chunk in chunks])
    assert payload.numel() == codec.nbytes(form)
    return codec.decode(payload, form).view(values.shape), after


@every
@pytest.mark.parametrize("dtype", ["float64", "float32", "float16", "bfloat16"])
def test_a_model_arrives_in_as_many_bytes_as_declared(codec: Codec, dtype: str) -> None:
    spec = spec_of(SHAPES, dtype, codec)
    coded = ChunkCodec(codec, spec)
    for chunk in lay_out(spec, 2, 100_000).chunks:
        everything = range(len(chunk.slices))
        for positions in (everything, everything[1:], everything[:0]):
            values = random(chunk.numel_of(positions)).to(dtype_of(dtype))
            blobs, _ = coded.encode(chunk, positions, values, {})
            payload = b"".join(as_bytes(blob) for blob in blobs)
            assert len(payload) == sum(coded.sizes(chunk, positions)) <= values.nbytes
            arrived = coded.decode(payload, chunk, positions)
            assert (arrived.dtype, arrived.shape) == (values.dtype, values.shape)
            vectors = [i for i in positions if len(spec.tensors[chunk.slices[i].tensor].shape) < 2]
            if positions == everything and vectors == [*everything] and chunk.numel < BLOCK and not codec.vectors:
                assert torch.equal(arrived, values)
            with pytest.raises(FrameError):
                coded.decode(payload + b"-", chunk, positions)


@with_feedback
@given(seed=st.integers(0, 1 << 30), steps=st.integers(1, 5), rows=st.integers(2, 40))
def test_payload_plus_residual_equals_the_input(codec: Codec, seed: int, steps: int, rows: int) -> None:
    total, arrived, kept = torch.zeros(rows, 50), torch.zeros(rows, 50), FeedbackState()
    for step in range(steps):
        gradient = random(rows, 50, seed=seed + step)
        found, kept = sent(codec, gradient, kept)
        total, arrived = total + gradient, arrived + found
    assert kept.error is not None
    assert torch.allclose(arrived + kept.error.view(rows, 50), total, atol=1e-4)


@with_feedback
def test_error_feedback_delivers_a_constant_gradient(codec: Codec) -> None:
    gradient, arrived, kept = random(60, 50), torch.zeros(60, 50), FeedbackState()
    steps = 2000 if isinstance(codec, TopK | RandK | SparseTwoBit) else 200
    for _ in range(steps):
        found, kept = sent(codec, gradient, kept)
        arrived += found
    assert (arrived / steps - gradient).norm() < 0.15 * gradient.norm()


@with_feedback
def test_a_discarded_encoding_keeps_the_state(codec: Codec) -> None:
    _, kept = sent(codec, random(60, 50))
    sent(codec, torch.full((60, 50), float("nan")), kept)
    sent(codec, random(60, 50, seed=1), kept)
    again, _ = sent(codec, random(60, 50, seed=2), kept)
    _, alone = sent(codec, random(60, 50))
    assert torch.equal(again, sent(codec, random(60, 50, seed=2), alone)[0])


@pytest.mark.parametrize("codec", [c for c in EVERY if c.block == BLOCK], ids=lambda codec: codec.kind)
def test_splitting_a_tensor_does_not_change_the_result(codec: Codec) -> None:
    values = random(2 * BLOCK + 1000)
    chunks = [sent(codec, part)[0] for part in values.split(BLOCK)]
    assert torch.equal(sent(codec, values)[0], torch.cat(chunks))


@pytest.mark.parametrize("codec", [c for c in EVERY if isinstance(c, Quantized)], ids=lambda codec: codec.kind)
def test_quantization_error_is_at_most_half_a_step(codec: Quantized) -> None:
    values = random(1, 40 * codec.size)
    arrived, _ = sent(codec, values)
    most = values.view(-1, codec.size).abs().amax(1, keepdim=True)
    assert ((arrived - values).view(-1, codec.size).abs() <= most / codec.levels / 2 + most * 2**-22).all()


def test_sparse_sends_the_largest_of_each_block_at_two_magnitudes_and_decays_its_error() -> None:
    gradient = random(1, 2 * 4096 + 130)
    arrived, kept = sent(SparseTwoBit(), gradient)
    for block, found, count in zip(gradient[0].split(4096), arrived[0].split(4096), (64, 64, 3), strict=True):
        expected = torch.zeros_like(block)
        for half in block.abs().argsort(descending=True)[:count].tensor_split(2):
            expected[half] = block[half].sign() * block[half].abs().mean()
        assert torch.allclose(found, expected)
    assert kept.error is not None
    assert torch.allclose(kept.error, 0.95 * (gradient - arrived)[0])
    with pytest.raises(FrameError, match="beyond"):
        SparseTwoBit().decode(torch.full((12,), 255, dtype=torch.uint8), Form(100))
    with pytest.raises(JobError, match="decay = 2"):
        parse("sparse:2")


@pytest.mark.parametrize("values", ["fp32", "fp16"])
@given(seed=st.integers(0, 1 << 30), share=st.sampled_from([0.001, 0.01, 0.3, 1.0]), numel=st.integers(1, 90_000))
def test_top_k_sends_the_largest_magnitudes(values: str, seed: int, share: float, numel: int) -> None:
    codec = TopK(share, values)  # type: ignore[arg-type]
    gradient = random(1, numel, seed=seed)
    arrived, _ = sent(codec, gradient)
    # A random gradient may hold an exact zero, which looks like an element that was not sent.
    assert int((arrived != 0).sum()) == min(codec.count(numel), int((gradient != 0).sum()))
    for block, found in zip(gradient.view(-1).split(BLOCK), arrived.view(-1).split(BLOCK), strict=True):
        if (found == 0).any():
            assert block[found == 0].abs().max() <= block[found != 0].abs().min()
    assert (arrived - gradient).square().sum() <= (1 - share) * gradient.square().sum() + 1e-5 * numel


@pytest.mark.parametrize(
    ("script", "reason"), [("", "has no C compiler"), ("echo 'a note\nerror: no stdint.h' >&2; exit 1", "no stdint.h")]
)
def test_a_missing_or_failing_compiler_gets_one_notice(
    script: str, reason: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    if script:
        (tmp_path / "cc").write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / "cc").chmod(0o700)
    for name in ("PATH", "XDG_CACHE_HOME"):
        monkeypatch.setenv(name, str(tmp_path))
    monkeypatch.setattr(kernels, "library", kernels.library.__wrapped__)
    kernels.notice.cache_clear()
    for kind in ("int8", "topk:1%"):
        sent(parse(kind), random(1, 100))
    (line,) = capsys.readouterr().err.splitlines()
    assert "compression is several times slower" in line
    assert reason in line


@pytest.mark.parametrize("kind", ["int16", "int8", "int4", "topk:1%", "topk:0.1%,fp16", "topk:50%"])
@pytest.mark.parametrize("numel", [1, 31, 5_000, BLOCK, 3 * BLOCK + 77])
def test_compiled_codecs_do_what_torch_operations_do(monkeypatch: pytest.MonkeyPatch, kind: str, numel: int) -> None:
    assert (kernels.library() is None) == (shutil.which("cc") is None)
    codec, first, second = parse(kind), random(1, numel), random(1, numel, seed=1)
    compiled, kept = sent(codec, second, sent(codec, first)[1])
    monkeypatch.setattr(kernels, "library", lambda: None)
    plain, kept_plain = sent(codec, second, sent(codec, first)[1])
    assert torch.equal(compiled, plain)
    assert kept.error is not None
    assert kept_plain.error is not None
    assert torch.equal(kept.error, kept_plain.error)


@pytest.mark.parametrize("odd", [0.0, 1.0, float("inf"), float("nan")])
def test_top_k_sends_k_elements_despite_ties(odd: float) -> None:
    values = torch.full((1, 20_000), odd)
    chunks, _ = encode(TopK(), values.view(-1), Form(20_000), FeedbackState())
    assert chunks[1].tolist() == list(range(200))


def test_out_of_range_indices_raise() -> None:
    codec = TopK(0.5)
    payload = torch.cat([torch.zeros(2).view(torch.uint8), torch.tensor([0, 4], dtype=torch.int16).view(torch.uint8)])
    with pytest.raises(FrameError, match="beyond the tensor's 4"):
        codec.decode(payload, Form(4))


def test_each_element_is_drawn_as_often_as_others() -> None:
    gradient, counts, kept = torch.ones(1, 1000), torch.zeros(1, 1000), FeedbackState()
    for _ in range(2000):
        found, kept = sent(RandK(0.1), gradient, FeedbackState(codec_state=kept.codec_state))
        counts += found
    assert counts.sum() == 2000 * 100
    assert 130 < counts.min() <= counts.max() < 270  # 200 with a deviation of 13


@given(rows=st.integers(3, 30), columns=st.integers(3, 30), seed=st.integers(0, 1 << 30))
def test_a_matrix_of_low_rank_arrives_whole(rows: int, columns: int, seed: int) -> None:
    matrix = random(rows, 2, seed=seed) @ random(2, columns, seed=seed + 1)
    first, kept = sent(PowerSGD(rank=2), matrix)  # less exact where it begins from a bad direction
    second, _ = sent(PowerSGD(rank=2), matrix, kept)
    assert torch.allclose(first + second, 2 * matrix, atol=1e-3)


def test_the_rest_of_a_clipped_spike_shrinks_after_a_resume_with_other_chunks() -> None:
    coded = ChunkCodec(Int4(), spec := spec_of([(400, 400)], "float32", Int4()))
    chunks = lay_out(spec, 2, 100_000).chunks
    kept = {}
    for chunk in chunks:
        _, residuals = coded.encode(chunk, None, 1e4 * random(chunk.numel), {})
        kept[chunk.index] = {position: replace(each, applied_share=1e-4) for position, each in residuals.items()}
    state = state_dicts.from_bytes(state_dicts.EncodedState(coded.pack(chunks, kept), "x").to_bytes())
    for index, residuals in coded.unpack(chunks, state).items():
        assert (residuals[0].source_norm, residuals[0].applied_share) == (kept[index][0].source_norm, 1e-4)

    [whole] = lay_out(spec, 1, 10**7).chunks
    coded = ChunkCodec(Int4(), spec)
    values = random(whole.numel)
    blobs, _ = coded.encode(whole, None, values, coded.unpack([whole], state)[whole.index])
    assert (coded.decode(b"".join(map(as_bytes, blobs)), whole, [0]) - values).norm() < 0.3 * values.norm()


def bytes_of(shapes: list[tuple[int, ...]], codec: Codec) -> int:
    """What travels of a model."""
    coded = ChunkCodec(codec, spec := spec_of(shapes, "float32", codec))
    return sum(sum(coded.sizes(chunk, range(len(chunk.slices)))) for chunk in lay_out(spec, 2).chunks)


def conv(out: int, into: int, size: int) -> list[tuple[int, ...]]:
    """A convolution and the norm behind it."""
    return [(out, into, size, size), (out,), (out,)]


def resnet_18() -> list[tuple[int, ...]]:
    """For CIFAR-10."""
    shapes, into = conv(64, 3, 3), 64
    for width in (64, 128, 256, 512):
        shapes += conv(width, into, 3) + 3 * conv(width, width, 3)
        shapes += conv(width, into, 1) if into != width else []
        into = width
    return [*shapes, (10, 512), (10,)]


def resnet_50() -> list[tuple[int, ...]]:
    shapes, into = conv(64, 3, 7), 64
    for width, blocks in ((64, 3), (128, 4), (256, 6), (512, 3)):
        shapes += conv(4 * width, into, 1)
        for _ in range(blocks):
            shapes += conv(width, into, 1) + conv(width, width, 3) + conv(4 * width, width, 1)
            into = 4 * width
    return [*shapes, (1000, 2048), (1000,)]


@pytest.mark.parametrize(("rank", "times"), [(1, 243), (2, 136), (4, 72)])
def test_powersgd_sends_as_few_bytes_as_published(rank: int, times: int) -> None:
    """Vogels et al. 2019, tables 3 and 4."""
    shapes = resnet_18()
    assert 4 * sum(map(prod, shapes)) / bytes_of(shapes, PowerSGD(rank)) == pytest.approx(times, rel=0.01)


@pytest.mark.parametrize("scale", [1e-25, 1.0, 1e20])
@pytest.mark.parametrize("first_rank", [0, 1, 4])
def test_powersgd_finds_directions_that_earlier_gradients_lacked(first_rank: int, scale: float) -> None:
    first, later = torch.zeros(2, 32, 32)
    first[:8, :8] = random(8, first_rank) @ random(first_rank, 8, seed=1)
    later[16:, 16:] = random(16, 3, seed=2) @ random(3, 16, seed=3)
    _, kept = sent(PowerSGD(4), first * scale)
    total = torch.zeros(32, 32)
    for _ in range(5):
        arrived, kept = sent(PowerSGD(4), later * scale, kept)
        total += arrived / scale
    torch.testing.assert_close(total, 5 * later, atol=1e-2, rtol=0)


def test_top_k_sends_as_few_bytes_as_published() -> None:
    """Lin et al. 2018, table 3."""
    shapes = resnet_50()
    assert sum(map(prod, shapes)) == 25_557_032
    assert 4 * 25_557_032 / bytes_of(shapes, TopK(0.001)) == pytest.approx(277, rel=0.01)


@pytest.mark.parametrize("kind", ["int8", "int4", "sign"])
def test_dense_codecs_take_what_the_costs_say(kind: codecs.Codec) -> None:
    assert bytes_of([(4096, 1024)], parse(kind)) == codecs.dense(Count(2**22), kind)


def test_top_k_takes_what_the_costs_say() -> None:
    assert bytes_of([(4096, 1024)], TopK(0.01)) == pytest.approx(codecs.top_k(Count(2**22), Share("1%")), rel=0.001)


@every
def test_short_forms_are_read_back(codec: Codec) -> None:
    assert parse(label(codec)) == codec


@pytest.mark.parametrize(
    ("text", "fix"),
    [("topk:2,fp32", "share"), ("topk:1%,fp8", "fp16"), ("int9", "int8"), ("int8:3", "none"), ("powersgd:0", "1 or")],
)
def test_invalid_codecs_raise(text: str, fix: str) -> None:
    with pytest.raises(JobError) as caught:
        parse(text)
    assert fix in str(caught.value) + caught.value.fix
