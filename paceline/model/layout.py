"""Split a model into chunks, the units of transfer and update, and assign them to shards. Every process computes the
same layout from the spec."""

import heapq
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Literal

from paceline.config.backends import WHOLE_TENSORS
from paceline.errors import ModelError
from paceline.model.spec import ALL_OPTIMIZERS, FROZEN, BufferSpec, ModelSpec, TensorSpec

Kind = Literal["param", "frozen", "buffer"]

# Bytes of one element.
ITEMSIZES = {
    "float64": 8,
    "float32": 4,
    "float16": 2,
    "bfloat16": 2,
    "float8_e4m3fn": 1,
    "float8_e5m2": 1,
    "complex128": 16,
    "complex64": 8,
    "int64": 8,
    "int32": 4,
    "int16": 2,
    "int8": 1,
    "uint64": 8,
    "uint32": 4,
    "uint16": 2,
    "uint8": 1,
    "bool": 1,
}


MIN_CHUNK_BYTES = 64_000

MAX_SHARED_BUFFER_BYTES = 16_384
"""A larger buffer gets its own chunk, so that a constant mask is not sent along with running statistics."""

BLOCK = 64
"""Large tensors are split at multiples of at least this many elements."""


@dataclass(frozen=True, slots=True)
class Slice:
    """Elements `start` to `stop` of a flattened tensor, stored at element `offset` of a chunk. `tensor` indexes the
    spec's `tensors`, or its `buffers` for a buffer chunk."""

    tensor: int
    start: int
    stop: int
    offset: int

    @property
    def numel(self) -> int:
        return self.stop - self.start


@dataclass(frozen=True, slots=True)
class Chunk:
    """Consecutive slices with the same dtype, kind, optimizer and param group, on one shard. Frozen chunks are sent
    only to workers whose copy differs."""

    index: int
    shard: int
    kind: Kind
    dtype: str
    nbytes: int
    slices: tuple[Slice, ...]
    optimizer_index: int = 0
    """The index of the optimizer group that updates this chunk."""

    @property
    def numel(self) -> int:
        return self.nbytes // ITEMSIZES[self.dtype]

    def ranges(self, spec: ModelSpec) -> list[tuple[str, int, int]]:
        """Return the tensor name, start and stop of each slice."""
        tensors = spec.buffers if self.kind == "buffer" else spec.tensors
        return [(tensors[s.tensor].name, s.start, s.stop) for s in self.slices]

    def matches(self, spec: ModelSpec, ours: Mapping[str, str], theirs: Mapping[str, str]) -> bool:
        """Return whether two sets of digests, keyed by name, both cover this chunk's tensors and agree on them."""
        return bool(ours) and all(name in ours and ours[name] == theirs.get(name) for name, *_ in self.ranges(spec))

    def numel_of(self, positions: Sequence[int] | None) -> int:
        """Return the element count of the slices at `positions` (None means all)."""
        return self.numel if positions is None else sum(self.slices[i].numel for i in positions)


@dataclass(frozen=True, slots=True)
class Layout:
    """A model's chunks. Each element is in exactly one, except that every optimizer group has its own copy of the
    `ALL_OPTIMIZERS` buffers. The copy that was updated last is the valid one."""

    shards: int
    chunks: tuple[Chunk, ...]
    table_optimizers: tuple[int, ...] = ()
    """The optimizer group of each sparse table. Every table has rows on every shard."""

    @property
    def tables(self) -> int:
        """The number of sparse tables."""
        return len(self.table_optimizers)

    def table_chunk(self, table: int) -> int:
        """Return the chunk index that is used to push a table's gradients. These indices follow the dense chunks."""
        return len(self.chunks) + table

    def of_shard(self, shard: int) -> tuple[Chunk, ...]:
        return tuple(chunk for chunk in self.chunks if chunk.shard == shard)

    def of_optimizer(self, optimizer_index: int) -> tuple[Chunk, ...]:
        """Return the dense chunks of a contribution to one optimizer group."""
        return tuple(
            chunk for chunk in self.chunks if chunk.optimizer_index == optimizer_index and chunk.kind != "frozen"
        )


def lay_out(spec: ModelSpec, shards: int, piece_bytes: int = 4_000_000) -> Layout:
    """Split a model into chunks of about the given size, and balance their bytes over `shards`.

    Chunks shrink, down to 64 kB, so that every shard gets one. Larger tensors are split evenly unless the optimizer
    needs them whole, and tensors of up to half the size share chunks. The largest chunk goes to the emptiest shard.
    Each optimizer group is balanced separately, because its chunks are sent together. Frozen chunks come last.

    >>> from paceline.model.spec import OptimizerSpec
    >>> sgd = OptimizerSpec("torch.optim.sgd:SGD", ({"lr": 0.1},), True)
    >>> weight, bias = TensorSpec("weight", (64, 64), "float32", 0), TensorSpec("bias", (64,), "float32", 0)
    >>> layout = lay_out(ModelSpec((weight, bias), (), (sgd,)), shards=2, piece_bytes=10_000)
    >>> [(chunk.shard, chunk.nbytes) for chunk in layout.chunks]
    [(0, 8192), (1, 8192), (0, 256)]
    """
    chunks = [
        Chunk(index, 0, kind, dtype, (slices[-1].offset + slices[-1].numel) * ITEMSIZES[dtype], slices, optimizer_index)
        for index, (optimizer_index, (kind, dtype, slices)) in enumerate(
            (index, split)
            for index in range(len(spec.optimizers))
            for split in _split_optimizer(spec, index, shards, piece_bytes)
        )
    ]
    held = [0] * shards
    shard_of: dict[int, int] = {}
    for optimizer_index in range(len(spec.optimizers)):
        together = [chunk for chunk in chunks if chunk.optimizer_index == optimizer_index and chunk.kind != "frozen"]
        shard_of |= _assign_shards(together, [(0, total, shard) for shard, total in enumerate(held)])
        for chunk in together:
            held[shard_of[chunk.index]] += chunk.nbytes
    shard_of |= _assign_shards(
        [p for p in chunks if p.kind == "frozen"], [(total, 0, shard) for shard, total in enumerate(held)]
    )
    placed = tuple(replace(chunk, shard=shard_of[chunk.index]) for chunk in chunks)
    return Layout(shards, placed, tuple(table.optimizer_index for table in spec.tables))


def _assign_shards(chunks: list[Chunk], loads: list[tuple[int, int, int]]) -> dict[int, int]:
    """Map chunk indices to shards. `loads` has (bytes held, tie-breaker, shard index) for each shard."""
    heapq.heapify(loads)
    shard_of = {}
    for chunk in sorted(chunks, key=lambda p: (-p.nbytes, p.index)):
        held, tie, shard = heapq.heappop(loads)
        heapq.heappush(loads, (held + chunk.nbytes, tie, shard))
        shard_of[chunk.index] = shard
    return shard_of


def _split_optimizer(
    spec: ModelSpec, optimizer_index: int, shards: int, piece_bytes: int
) -> Iterator[tuple[Kind, str, tuple[Slice, ...]]]:
    """Yield the slices of each chunk of an optimizer group: trained parameters, frozen ones, then buffers."""
    tensors = [(i, t) for i, t in enumerate(spec.tensors) if t.optimizer_index == optimizer_index]
    trained = [(i, t) for i, t in tensors if t.group != FROZEN]
    frozen = [(i, t) for i, t in tensors if t.group == FROZEN]
    trained_bytes = sum(t.numel * ITEMSIZES.get(t.dtype, 1) for _, t in trained)
    share_bytes = min(piece_bytes, max(MIN_CHUNK_BYTES, -(-trained_bytes // shards)))
    block = spec.block if spec.optimizers[optimizer_index].elementwise else WHOLE_TENSORS
    yield from _split_tensors("param", trained, share_bytes, block)
    yield from _split_tensors("frozen", frozen, piece_bytes, 1)
    buffers = [(i, b) for i, b in enumerate(spec.buffers) if b.optimizer_index in (optimizer_index, ALL_OPTIMIZERS)]
    yield from _split_tensors("buffer", buffers, piece_bytes, 1)


def _split_tensors(
    kind: Kind, tensors: list[tuple[int, TensorSpec]] | list[tuple[int, BufferSpec]], piece_bytes: int, block: int
) -> list[tuple[Kind, str, tuple[Slice, ...]]]:
    chunks: list[tuple[str, list[Slice]]] = []
    shared: dict[tuple[str, int], list[Slice]] = {}
    for index, tensor in tensors:
        if tensor.dtype not in ITEMSIZES:
            raise ModelError(f"{tensor.name} has dtype {tensor.dtype}", f"use one of {', '.join(ITEMSIZES)}")
        capacity = max(1, piece_bytes // ITEMSIZES[tensor.dtype])
        is_large_buffer = kind == "buffer" and tensor.numel * ITEMSIZES[tensor.dtype] > MAX_SHARED_BUFFER_BYTES
        if (numel := tensor.numel) > capacity // 2 or is_large_buffer:
            even = max(block, BLOCK if capacity >= 16 * BLOCK else 1)  # align splits unless chunks are tiny
            count = min(-(-numel // capacity), max(1, numel // even))
            bounds = [*(numel * i // count // even * even for i in range(count)), numel]
            chunks += [(tensor.dtype, [Slice(index, a, b, 0)]) for a, b in pairwise(bounds)]
            continue
        alike = (tensor.dtype, tensor.group if isinstance(tensor, TensorSpec) else FROZEN)
        slices = shared.get(alike)
        end = slices[-1].offset + slices[-1].numel if slices else 0
        if slices is None or end + numel > capacity:
            slices = []
            end = 0
            shared[alike] = slices
            chunks.append((tensor.dtype, slices))
        slices.append(Slice(index, 0, numel, end))
    return [(kind, dtype, tuple(slices)) for dtype, slices in chunks]
