"""The layout of a model in pieces: what is sent, staged and updated as one, and which shard holds it. Pure: every
process works it out for itself from the same spec."""

from __future__ import annotations

import heapq
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Literal

from paceline.errors import ModelError
from paceline.state.spec import EVERY, FROZEN, BufferSpec, ModelSpec, TensorSpec
from paceline.via import WHOLE_TENSORS

Kind = Literal["param", "frozen", "buffer"]

# Bytes of one element.
WIDTHS = {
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


LEAST_BYTES = 64_000

MAX_SHARED_BUFFER_BYTES = 16_384
"""A larger buffer gets its own piece, so that a constant mask is not sent along with running statistics."""

BLOCK = 64
"""Tensors are cut at multiples of so many elements, or more."""


@dataclass(frozen=True, slots=True)
class Slice:
    """Elements `start` to `stop` of a flattened tensor, at element `offset` of the piece. `tensor` is an index in the
    spec's `tensors`, in its `buffers` for a piece of buffers."""

    tensor: int
    start: int
    stop: int
    offset: int

    @property
    def numel(self) -> int:
        return self.stop - self.start


@dataclass(frozen=True, slots=True)
class Piece:
    """Slices of one dtype, kind, part and param group, back to back, on one shard. Frozen ones are sent only to a
    worker whose copy differs."""

    index: int
    shard: int
    kind: Kind
    dtype: str
    nbytes: int
    slices: tuple[Slice, ...]
    part: int = 0
    """The index of the optimizer whose updates the piece goes with."""

    @property
    def numel(self) -> int:
        return self.nbytes // WIDTHS[self.dtype]

    def ranges(self, spec: ModelSpec) -> list[tuple[str, int, int]]:
        """Return the tensor name, start and stop of each slice."""
        tensors = spec.buffers if self.kind == "buffer" else spec.tensors
        return [(tensors[part.tensor].name, part.start, part.stop) for part in self.slices]

    def matches(self, spec: ModelSpec, ours: Mapping[str, str], theirs: Mapping[str, str]) -> bool:
        """Return whether two sets of digests, keyed by name, both cover this piece's tensors and agree on them."""
        return bool(ours) and all(name in ours and ours[name] == theirs.get(name) for name, *_ in self.ranges(spec))

    def numel_of(self, positions: Sequence[int] | None) -> int:
        """Elements of the slices at these positions (None: of all)."""
        return self.numel if positions is None else sum(self.slices[i].numel for i in positions)


@dataclass(frozen=True, slots=True)
class Layout:
    """All pieces of a model, by index; each element of each tensor is in exactly one. But of buffers that go with every
    part, each part has pieces of its own; those hold that were updated last."""

    shards: int
    pieces: tuple[Piece, ...]
    table_parts: tuple[int, ...] = ()
    """The part of each sparse table; each has some rows on every shard."""

    @property
    def tables(self) -> int:
        """How many sparse tables there are."""
        return len(self.table_parts)

    def table_piece(self, table: int) -> int:
        """The index under which a shard's part of a contribution to a table goes, behind those of the pieces."""
        return len(self.pieces) + table

    def of_shard(self, shard: int) -> tuple[Piece, ...]:
        """The pieces that `shard` holds, by index."""
        return tuple(piece for piece in self.pieces if piece.shard == shard)

    def of_part(self, part: int) -> tuple[Piece, ...]:
        """The pieces that a contribution to `part` is made of, by index; those of its tables come on top."""
        return tuple(piece for piece in self.pieces if piece.part == part and piece.kind != "frozen")


def lay_out(spec: ModelSpec, shards: int, piece_bytes: int = 4_000_000) -> Layout:
    """Lay a model out in pieces of about `piece_bytes`, balanced over `shards` by bytes. For a small model the pieces
    are smaller, so that each shard gets one, down to 64 kB.

    A tensor above that size is split evenly, unless the optimizer needs it whole; those of up to half that size share
    pieces, in order. Pieces go largest first to the shard that holds least: first those that travel together at a step,
    part by part, so that these are balanced among themselves, then the frozen ones.

    >>> from paceline.state.spec import OptimizerSpec
    >>> sgd = OptimizerSpec("torch.optim.sgd:SGD", ({"lr": 0.1},), True)
    >>> weight, bias = TensorSpec("weight", (64, 64), "float32", 0), TensorSpec("bias", (64,), "float32", 0)
    >>> layout = lay_out(ModelSpec((weight, bias), (), (sgd,)), shards=2, piece_bytes=10_000)
    >>> [(piece.shard, piece.nbytes) for piece in layout.pieces]
    [(0, 8192), (1, 8192), (0, 256)]
    """
    pieces = [
        Piece(index, 0, kind, dtype, (slices[-1].offset + slices[-1].numel) * WIDTHS[dtype], slices, part)
        for index, (part, (kind, dtype, slices)) in enumerate(
            (part, cut) for part in range(len(spec.optimizers)) for cut in _cut(spec, part, shards, piece_bytes)
        )
    ]
    held = [0] * shards
    homes: dict[int, int] = {}
    for part in range(len(spec.optimizers)):
        together = [piece for piece in pieces if piece.part == part and piece.kind != "frozen"]
        homes |= _spread(together, [(0, total, shard) for shard, total in enumerate(held)])
        for piece in together:
            held[homes[piece.index]] += piece.nbytes
    homes |= _spread([p for p in pieces if p.kind == "frozen"], [(total, 0, shard) for shard, total in enumerate(held)])
    placed = tuple(replace(piece, shard=homes[piece.index]) for piece in pieces)
    return Layout(shards, placed, tuple(table.part for table in spec.tables))


def _spread(pieces: list[Piece], loads: list[tuple[int, int, int]]) -> dict[int, int]:
    """The shard of each piece. `loads`: by shard what it holds already, what decides between equals, and its index."""
    heapq.heapify(loads)
    homes = {}
    for piece in sorted(pieces, key=lambda p: (-p.nbytes, p.index)):
        held, tie, shard = heapq.heappop(loads)
        heapq.heappush(loads, (held + piece.nbytes, tie, shard))
        homes[piece.index] = shard
    return homes


def _cut(spec: ModelSpec, part: int, shards: int, piece_bytes: int) -> Iterator[tuple[Kind, str, tuple[Slice, ...]]]:
    """The slices of each piece of a part: the parameters', then the frozen ones', then the buffers'."""
    tensors = [(i, t) for i, t in enumerate(spec.tensors) if t.part == part]
    moving = [(i, t) for i, t in tensors if t.group != FROZEN]
    frozen = [(i, t) for i, t in tensors if t.group == FROZEN]
    moving_bytes = sum(t.numel * WIDTHS.get(t.dtype, 1) for _, t in moving)
    share_bytes = min(piece_bytes, max(LEAST_BYTES, -(-moving_bytes // shards)))
    block = spec.block if spec.optimizers[part].elementwise else WHOLE_TENSORS
    yield from _cut_kind("param", moving, share_bytes, block)
    yield from _cut_kind("frozen", frozen, piece_bytes, 1)
    buffers = [(i, b) for i, b in enumerate(spec.buffers) if b.part in (part, EVERY)]
    yield from _cut_kind("buffer", buffers, piece_bytes, 1)


def _cut_kind(
    kind: Kind, tensors: list[tuple[int, TensorSpec]] | list[tuple[int, BufferSpec]], piece_bytes: int, block: int
) -> list[tuple[Kind, str, tuple[Slice, ...]]]:
    pieces: list[tuple[str, list[Slice]]] = []
    shared: dict[tuple[str, int], list[Slice]] = {}
    for index, tensor in tensors:
        if tensor.dtype not in WIDTHS:
            raise ModelError(f"{tensor.name} has dtype {tensor.dtype}", f"use one of {', '.join(WIDTHS)}")
        room = max(1, piece_bytes // WIDTHS[tensor.dtype])
        is_large_buffer = kind == "buffer" and tensor.numel * WIDTHS[tensor.dtype] > MAX_SHARED_BUFFER_BYTES
        if (numel := tensor.numel) > room // 2 or is_large_buffer:
            even = max(block, BLOCK if room >= 16 * BLOCK else 1)  # whole blocks, where that makes no odds
            parts = min(-(-numel // room), max(1, numel // even))
            cuts = [*(numel * part // parts // even * even for part in range(parts)), numel]
            pieces += [(tensor.dtype, [Slice(index, a, b, 0)]) for a, b in pairwise(cuts)]
            continue
        alike = (tensor.dtype, tensor.group if isinstance(tensor, TensorSpec) else FROZEN)
        slices = shared.get(alike)
        end = slices[-1].offset + slices[-1].numel if slices else 0
        if slices is None or end + numel > room:
            slices, end = [], 0
            shared[alike] = slices
            pieces.append((tensor.dtype, slices))
        slices.append(Slice(index, 0, numel, end))
    return [(kind, dtype, tuple(slices)) for dtype, slices in pieces]
