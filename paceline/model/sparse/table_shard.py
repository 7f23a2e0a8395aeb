"""One shard of a sparse table. Rows are generated from a seed, and stored only after their first update."""

import contextlib
import mmap
import sys
from collections.abc import Mapping, Sequence

import numpy as np
import torch
from torch import Tensor

from paceline.errors import FrameError, ModelError
from paceline.model.sparse import row_optimizers
from paceline.model.sparse.row_index import RowIndex, _mix, owner
from paceline.model.table_spec import SGD, TableSpec
from paceline.model.tensor_bytes import dtype_of

GROWTH_ROWS = 16_384

BLOCK_ROWS = 2048
"""Rows are processed in blocks of this size to stay in cache."""

RESERVE_BYTES = 1 << 40
"""The address space reserved per table, so that rows never move. Only written pages take memory."""

MIN_RESERVE_BYTES = 1 << 24
"""The initial reservation if address space is limited by `ulimit -v` or strict overcommit."""

PRIVATE = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | (0x4000 if sys.platform == "linux" else 0)
"""0x4000 is MAP_NORESERVE, which Python does not export."""


class TableShard:
    """The rows and optimizer state of a table on one shard. Raises FrameError for invalid ids and shapes."""

    def __init__(self, spec: TableSpec, shard: int = 0, shards: int = 1) -> None:
        self.spec = spec
        self.dtype = dtype_of(spec.dtype)
        self._shard = shard
        self._shards = shards
        self._index = RowIndex()
        self._width = spec.dim + row_optimizers.state_width(spec.rule, spec.dim)
        self._memory = _RowArena(self._width * self.dtype.itemsize)
        self._rows = torch.empty((0, self._width), dtype=self.dtype, device="cpu")
        self._touched = np.empty(0, np.int32)

    def __len__(self) -> int:
        return len(self._index)

    @property
    def nbytes(self) -> int:
        """The memory that rows, state and index take."""
        return self._rows.nbytes + self._touched.nbytes + self._index.nbytes

    def read(self, ids: np.ndarray) -> Tensor:
        """Return a copy of the rows [n, dim] for `ids` [n], without storing new rows."""
        self._check(ids)
        slots = self._index.find(ids)
        stored = slots >= 0
        if stored.all():
            return self._gather(slots)
        rows = torch.empty((len(ids), self.spec.dim), dtype=self.dtype, device="cpu")
        there = np.flatnonzero(stored)
        new = np.flatnonzero(~stored)
        rows[torch.from_numpy(there)] = self._gather(slots[there])
        rows[torch.from_numpy(new)] = initial_rows(self.spec, ids[new])
        return rows

    def trained_ids(self) -> np.ndarray:
        """Return the ids [n] of the stored rows, ascending."""
        return np.sort(self._index.ids()[0])

    def trained(self) -> tuple[np.ndarray, Tensor]:
        """Return those ids, and a copy of their rows [n, dim]."""
        ids = self.trained_ids()
        return ids, self.read(ids)

    def assign(self, ids: np.ndarray, rows: Tensor) -> None:
        """Store rows [n, dim] for unique `ids` [n], with the optimizer state of new rows."""
        if len(ids):
            state = torch.empty((len(ids), self._width - self.spec.dim), dtype=self.dtype, device="cpu")
            row_optimizers.init_state(self.spec.rule, rows, state)
            self.restore(ids, rows, state)

    def _gather(self, slots: np.ndarray) -> Tensor:
        return torch.index_select(self._rows[:, : self.spec.dim], 0, torch.from_numpy(slots))

    @torch.no_grad()
    def update(
        self, ids: np.ndarray, gradients: Tensor, version: int, lr: float | None = None, lr_scale: float = 1.0
    ) -> None:
        """Step the rows of unique `ids`. `gradients` [n, dim] may be overwritten, and `lr` overrides the rule's."""
        self._check(ids)
        if gradients.shape != (len(ids), self.spec.dim):
            raise FrameError(f"gradients of shape {tuple(gradients.shape)} for {len(ids)} rows of {self.spec.dim}")
        if not len(ids):
            return
        slots = self._index.find(ids)
        new = np.flatnonzero(slots < 0)
        if new.size:
            slots = self._index.insert(ids)
            self._grow(int(slots.max()) + 1)
            self._initialize(ids[new], slots[new])
        self._touched[slots] = version
        dim = self.spec.dim
        rate = (self.spec.rule.lr if lr is None else lr) * lr_scale
        if isinstance(self.spec.rule, SGD):
            where = torch.from_numpy(slots)[:, None].expand(-1, dim)  # three times as fast as index_add_
            self._rows.scatter_add_(0, where, gradients.mul_(-rate))
            return
        for start in range(0, len(ids), BLOCK_ROWS):
            where = torch.from_numpy(slots[start : start + BLOCK_ROWS])
            both = torch.index_select(self._rows, 0, where)
            some = gradients[start : start + BLOCK_ROWS]
            row_optimizers.update(self.spec.rule, both[:, :dim], both[:, dim:], some, rate)
            self._rows.index_copy_(0, where, both)

    def _initialize(self, ids: np.ndarray, slots: np.ndarray) -> None:
        dim = self.spec.dim
        for start in range(0, len(ids), BLOCK_ROWS):
            rows = initial_rows(self.spec, ids[start : start + BLOCK_ROWS])
            both = torch.empty((len(rows), self._width), dtype=self.dtype, device="cpu")
            both[:, :dim] = rows
            row_optimizers.init_state(self.spec.rule, rows, both[:, dim:])
            self._rows.index_copy_(0, torch.from_numpy(slots[start : start + BLOCK_ROWS]), both)

    def _grow(self, rows: int) -> None:
        if rows > len(self._rows):
            grown = -(-rows // GROWTH_ROWS) * GROWTH_ROWS
            self._rows = self._rows.new_empty((0, self._width))  # release the view before the mapping moves
            self._rows = torch.frombuffer(self._memory.upto(grown), dtype=self.dtype, count=grown * self._width).view(
                grown, self._width
            )
            self._touched = np.concatenate([self._touched, np.zeros(grown - len(self._touched), np.int32)])

    def evict(self, version: int) -> int:
        """Drop rows according to `spec.evict`, and return their number."""
        rule = self.spec.evict
        if not (rule.after or rule.most) or not len(self):
            return 0
        ids, slots = self._index.ids()
        ages = version - self._touched[slots].astype(np.int64)
        evicted = ages > rule.after if rule.after else np.zeros(len(ids), bool)
        too_many = len(ids) - int(evicted.sum()) - rule.most if rule.most else 0
        if too_many > 0:
            order = np.argsort(-ages, kind="stable")
            order = order[~evicted[order]]
            evicted[order[:too_many]] = True
        self._index.remove(ids[evicted])
        return int(evicted.sum())

    def export(self) -> tuple[np.ndarray, Tensor, Tensor]:
        """All ids [n], ascending, their rows [n, dim] and their state [n, width]."""
        ids, slots = self._index.ids()
        order = np.argsort(ids)
        both = torch.index_select(self._rows, 0, torch.from_numpy(slots[order]))
        return ids[order], both[:, : self.spec.dim], both[:, self.spec.dim :]

    def restore(self, ids: np.ndarray, rows: Tensor, state: Tensor) -> None:
        """Load the result of `export`."""
        slots = self._index.insert(ids)
        self._grow(int(slots.max(initial=-1)) + 1)
        self._rows.index_copy_(0, torch.from_numpy(slots), torch.cat([rows, state], 1))

    def state_dict(self) -> dict[str, Tensor]:
        """Return a copy of the stored ids, rows and optimizer state, with the version of each row's last update."""
        ids, slots = self._index.ids()
        both = torch.index_select(self._rows, 0, torch.from_numpy(slots))
        return {
            "ids": torch.from_numpy(ids),
            "rows": both[:, : self.spec.dim].contiguous(),
            "state": both[:, self.spec.dim :].contiguous(),
            "touched": torch.from_numpy(self._touched[slots]),
        }

    def load_state_dict(self, found: Mapping[str, Tensor]) -> None:
        """Load the rows that belong to this shard from any shard's `state_dict`."""
        ids = found["ids"].numpy()
        mine = np.flatnonzero(owner(ids, self._shards) == self._shard)
        where = torch.from_numpy(mine)
        self.restore(ids[mine], found["rows"][where], found["state"][where])
        self._touched[self._index.find(ids[mine])] = found["touched"].numpy()[mine]

    def _check(self, ids: np.ndarray) -> None:
        if self.spec.rows and len(ids):
            low = int(ids.min())
            high = int(ids.max())
            if low < 0 or high >= self.spec.rows:
                wrong = low if low < 0 else high
                raise FrameError(f"id {wrong} in table {self.spec.name} of {self.spec.rows} rows")


class _RowArena:
    """Reserved address space for rows of `nbytes` each. Raises ModelError if it cannot grow."""

    def __init__(self, nbytes: int) -> None:
        self._row_bytes = nbytes
        try:
            self._map = mmap.mmap(-1, RESERVE_BYTES, flags=PRIVATE)
        except OSError:
            self._map = mmap.mmap(-1, MIN_RESERVE_BYTES, flags=PRIVATE)

    def upto(self, rows: int) -> memoryview:
        """Return the memory for `rows` rows. Growing may move it, so release earlier views first."""
        nbytes = rows * self._row_bytes
        for size in (2 * nbytes, nbytes):
            if nbytes > len(self._map):
                with contextlib.suppress(OSError, SystemError):  # out of address space, or no mremap
                    self._map.resize(size)
        if nbytes > len(self._map):
            raise ModelError(
                f"a table of {rows} rows of {self._row_bytes} bytes does not fit on one server",
                "use more servers, or allow processes more memory (ulimit -v)",
            )
        return memoryview(self._map)[:nbytes]


def initial_rows(spec: TableSpec, ids: np.ndarray) -> Tensor:
    """Generate rows [n, dim] by hashing the seed, id and column. Normal values use the Box-Muller transform."""
    dtype = dtype_of(spec.dtype)
    if spec.init == "zeros" or not len(ids):
        return torch.zeros((len(ids), spec.dim), dtype=dtype, device="cpu")
    seeds = _mix(ids, _mix(np.array([spec.seed], np.int64), 0x5851F42D4C957F2D)[0])
    pairs = spec.dim if spec.init == "uniform" else -(-spec.dim // 2) * 2
    counters = np.arange(pairs, dtype=np.uint64) * np.uint64(0x9E3779B97F4A7C15)
    bits = _mix((seeds[:, None] + counters[None, :]).view(np.int64), 0)
    uniform = torch.from_numpy((bits >> np.uint64(11)).astype(np.float64)).add_(0.5).mul_(2.0**-53)
    if spec.init == "uniform":
        return uniform.mul_(2).sub_(1).mul_(spec.scale).to(dtype)
    radius = uniform[:, ::2].log().mul_(-2).sqrt_()
    angle = uniform[:, 1::2] * (2 * torch.pi)
    normal = torch.stack([radius * angle.cos(), radius * angle.sin()], 2).view(len(ids), pairs)
    return normal[:, : spec.dim].mul(spec.scale).to(dtype)


def merge(terms: Sequence[tuple[float, np.ndarray, Tensor]]) -> tuple[np.ndarray, Tensor]:
    """Sum (coefficient, ids [n], gradients [n, dim]) terms in order. Return the sorted unique ids and their sums, which
    may alias the input."""
    if len(terms) == 1 and terms[0][0] == 1.0 and (np.diff(terms[0][1]) > 0).all():
        return terms[0][1], terms[0][2]
    ids = np.concatenate([term[1] for term in terms])
    unique, inverse = np.unique(ids, return_inverse=True)
    first = terms[0][2]
    total = torch.zeros((len(unique), first.shape[1]), dtype=first.dtype, device="cpu")
    end = 0
    for coefficient, some, gradients in terms:
        where = torch.from_numpy(inverse[end : end + len(some)].astype(np.int64))
        total.index_add_(0, where, gradients, alpha=coefficient)
        end += len(some)
    return unique, total
