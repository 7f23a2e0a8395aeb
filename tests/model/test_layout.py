"""Splitting a model into chunks and balancing them over shards."""

import subprocess
import sys
from dataclasses import replace
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from paceline.errors import ModelError
from paceline.model.layout import ITEMSIZES, lay_out
from paceline.model.spec import FROZEN, BufferSpec, ModelSpec, OptimizerSpec, TensorSpec

DTYPES = st.sampled_from(["float32", "bfloat16", "float64", "int64", "bool"])
SHAPES = st.lists(st.integers(0, 9), max_size=3).map(tuple)


@st.composite
def specs(draw):
    optimizers = draw(st.lists(st.booleans(), min_size=1, max_size=3))
    optimizer_indices = st.integers(0, len(optimizers) - 1)
    places = st.tuples(st.integers(0, 1), optimizer_indices) | st.just((FROZEN, 0))
    tensors = draw(st.lists(st.tuples(SHAPES, DTYPES, places), max_size=8))
    buffers = draw(st.lists(st.tuples(SHAPES, DTYPES, optimizer_indices), max_size=4))
    return ModelSpec(
        tuple(TensorSpec(f"t{i}", shape, dtype, *place) for i, (shape, dtype, place) in enumerate(tensors)),
        tuple(BufferSpec(f"b{i}", *b) for i, b in enumerate(buffers)),
        tuple(OptimizerSpec("torch.optim.sgd:SGD", ({}, {}), elementwise) for elementwise in optimizers),
    )


@given(specs(), st.integers(1, 4), st.integers(1, 300))
def test_each_element_is_in_exactly_one_chunk(spec, shards, piece_bytes):
    layout = lay_out(spec, shards, piece_bytes)
    found = {("t", i): [] for i in range(len(spec.tensors))} | {("b", i): [] for i in range(len(spec.buffers))}
    assert [chunk.index for chunk in layout.chunks] == list(range(len(layout.chunks)))
    for chunk in layout.chunks:
        assert 0 <= chunk.shard < shards
        end = 0
        for part in chunk.slices:
            tensor = (spec.buffers if chunk.kind == "buffer" else spec.tensors)[part.tensor]
            assert (tensor.dtype, tensor.optimizer_index) == (chunk.dtype, chunk.optimizer_index)
            assert part.offset == end
            end += part.numel
            found[("b" if chunk.kind == "buffer" else "t", part.tensor)].append((part.start, part.stop))
            if chunk.kind != "buffer":
                assert (tensor.group == FROZEN) == (chunk.kind == "frozen")
        assert chunk.nbytes == end * ITEMSIZES[chunk.dtype]
        whole = (
            chunk.kind == "param" and not spec.optimizers[chunk.optimizer_index].elementwise and len(chunk.slices) == 1
        )
        assert chunk.nbytes <= max(piece_bytes, ITEMSIZES[chunk.dtype]) or whole
    for (kind, index), ranges in found.items():
        tensor = (spec.buffers if kind == "b" else spec.tensors)[index]
        ranges = sorted(ranges)
        assert ranges
        assert ranges[0][0] == 0
        assert ranges[-1][1] == tensor.numel
        assert all(a[1] == b[0] for a, b in pairwise(ranges))
        if kind == "t" and tensor.group != FROZEN and not spec.optimizers[tensor.optimizer_index].elementwise:
            assert len(ranges) == 1


@given(specs(), st.integers(1, 4), st.integers(1, 300))
def test_no_shard_holds_more_than_the_least_by_more_than_a_chunk(spec, shards, piece_bytes):
    layout = lay_out(spec, shards, piece_bytes)
    several = len(spec.optimizers) > 1
    for chunks in [*map(layout.of_optimizer, range(len(spec.optimizers))), *([] if several else [layout.chunks])]:
        loads = [sum(chunk.nbytes for chunk in chunks if chunk.shard == shard) for shard in range(shards)]
        assert max(loads) - min(loads) <= max((chunk.nbytes for chunk in chunks), default=0)


def model(*tensors, buffers=(), elementwise=True):
    return ModelSpec(tensors, buffers, (OptimizerSpec("torch.optim.sgd:SGD", ({},), elementwise),))


def test_small_tensors_share_a_chunk_past_the_big_ones_between_them():
    bias, weight = TensorSpec("b", (10,), "float32", 0), TensorSpec("w", (100,), "float32", 0)
    layout = lay_out(model(bias, weight, bias, weight, bias), shards=1, piece_bytes=400)
    assert [[part.tensor for part in chunk.slices] for chunk in layout.chunks] == [[0, 2, 4], [1], [3]]
    big = TensorSpec("w", (101,), "float32", 0)
    layout = lay_out(model(bias, big, bias, big, bias), shards=1, piece_bytes=400)
    assert [[part.tensor for part in chunk.slices] for chunk in layout.chunks] == [[0, 2, 4], [1], [1], [3], [3]]


def test_a_big_tensor_is_split_evenly():
    layout = lay_out(model(TensorSpec("w", (1000,), "float32", 0)), shards=3, piece_bytes=1500)
    assert [chunk.nbytes for chunk in layout.chunks] == [1332, 1332, 1336]
    assert sorted(chunk.shard for chunk in layout.chunks) == [0, 1, 2]


def test_a_frozen_backbone_does_not_unbalance_trained_chunks():
    frozen = TensorSpec("backbone", (10_000,), "float32", FROZEN)
    heads = [TensorSpec(f"head{i}", (25,), "float32", 0) for i in range(4)]
    layout = lay_out(model(frozen, *heads), shards=2, piece_bytes=100)
    moving = [sum(p.nbytes for p in layout.of_shard(shard) if p.kind == "param") for shard in (0, 1)]
    assert moving == [200, 200]


def test_an_unknown_dtype_is_refused():
    with pytest.raises(ModelError, match="weight has dtype quint8"):
        lay_out(model(TensorSpec("weight", (3,), "quint8", 0)), 1)


def test_the_same_in_another_process_and_without_torch():
    script = (
        "import sys; from paceline.model.layout import *; from paceline.model.spec import *\n"
        "tensors = tuple(TensorSpec(f't{i}', (i * 37 % 101, 3), 'float32', i % 3 - 1) for i in range(40))\n"
        "layout = lay_out(ModelSpec(tensors, (), (OptimizerSpec('torch.optim.sgd:SGD', ({}, {}), True),)), 3, 200)\n"
        "assert 'torch' not in sys.modules\n"
        "print(layout)"
    )
    runs = {
        subprocess.run(
            [sys.executable, "-c", script], env={"PYTHONHASHSEED": seed}, capture_output=True, text=True, check=True
        ).stdout
        for seed in ("1", "2")
    }
    assert len(runs) == 1
    assert "Chunk(index=0" in runs.pop()


def test_chunks_are_values():
    layout = lay_out(model(TensorSpec("w", (10,), "float32", 0)), 1)
    assert layout == lay_out(model(TensorSpec("w", (10,), "float32", 0)), 1)
    assert layout != lay_out(model(TensorSpec("w", (11,), "float32", 0)), 1)
    assert replace(layout.chunks[0], shard=1) != layout.chunks[0]
