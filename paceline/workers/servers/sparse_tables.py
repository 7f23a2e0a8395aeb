"""The worker's side of sparse embedding tables on servers: pull, prefetch and cache rows, and push gradients."""

import dataclasses
import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from paceline.client.connection import Client
from paceline.client.server_links import ShardFrame
from paceline.errors import ModelError
from paceline.links.transport import BufferPool
from paceline.model.sparse.row_index import RowIndex, owner
from paceline.model.table_spec import TableSpec
from paceline.model.tensor_bytes import as_bytes, dtype_of, from_bytes
from paceline.nn import Embedding
from paceline.protocol import messages as m

CACHED_ROWS = 1_000_000
"""The limit on cached rows for each table."""

MAX_UNUSED_PREFETCHES = 8
"""Prefetching stops after this many consecutive prefetches were not used."""

FETCH_BYTES = 32 << 20
"""A whole table is fetched in parts of this size."""

Rows = tuple[np.ndarray, Tensor]
"""Row ids [n] and their weights or gradients [n, dim]."""


class RowRequests:
    """Sends requests for rows and matches the replies to them."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._count = 0
        self._arrived: dict[int, memoryview] = {}
        self._unwanted: set[int] = set()
        self._pool = BufferPool()
        client.route(m.Rows, self._on_rows, self._reset, lambda _, nbytes: self._pool.take(nbytes))

    def pull(self, table: int, parts: Sequence[tuple[int, np.ndarray]], after: int) -> list[int]:
        """Ask shards for rows: (shard, ids) each. Returns the requests' numbers, for `wait`."""
        numbers = []
        for shard, ids in parts:
            self._count += 1
            numbers.append(self._count)
            self._client.send_to_server(shard, m.PullRows(self._count, table, after), (ids.data,))
        return numbers

    def list_ids(self, table: int, shard: int, after: int) -> int:
        """Ask a shard for the ids of its updated rows. Returns the request's number, for `wait`."""
        self._count += 1
        self._client.send_to_server(shard, m.PullRows(self._count, table, after, lists_ids=True), ())
        return self._count

    def wait(self, requests: Sequence[int]) -> list[memoryview]:
        """Wait for the answers to these pulls."""
        self._client.wait(lambda: all(number in self._arrived for number in requests))
        return [self._arrived.pop(number) for number in requests]

    def discard(self, requests: Sequence[int]) -> None:
        """Drop the replies to these requests, now or when they arrive."""
        self._client.call(self._discard, requests)

    def _discard(self, requests: Sequence[int]) -> None:
        for number in requests:
            if self._arrived.pop(number, None) is None:
                self._unwanted.add(number)

    def _on_rows(self, _: int, rows: m.Rows, payload: memoryview) -> None:
        if rows.request in self._unwanted:
            self._unwanted.discard(rows.request)
        else:
            self._arrived[rows.request] = payload

    def _reset(self) -> None:
        self._arrived.clear()
        self._unwanted.clear()


@dataclasses.dataclass(slots=True)
class Prefetch:
    """Rows requested in advance, at version `after` or later."""

    after: int
    ids: np.ndarray
    pending: PendingRows


@dataclasses.dataclass(slots=True)
class PendingRows:
    """Requests in flight, and a function that waits for their rows."""

    requests: list[int]
    wait: Callable[[], Tensor]


class RemoteRows:
    """Reads table `index` from the shards. `version()` returns the worker's current version."""

    def __init__(
        self,
        spec: TableSpec,
        index: int,
        shards: int,
        client: Client,
        requests: RowRequests,
        version: Callable[[], int],
        max_staleness: int,
    ) -> None:
        self._spec = spec
        self._index = index
        self._shards = shards
        self._client = client
        self._requests = requests
        self._version = version
        self._prefetches: list[Prefetch] = []
        self._unused_prefetches = 0
        self._cache = RowCache(spec, max_staleness) if max_staleness else None

    def read(self, ids: np.ndarray) -> Tensor:
        """The rows [n, dim] of `ids` [n], ascending, at the worker's version or newer (or within the staleness)."""
        return self._client.retry(lambda: self._read(ids))

    def trained(self) -> Rows:
        """All rows that have been updated, by ascending id, at the worker's version or newer."""
        return self._client.retry(self._read_trained)

    def drop_prefetches(self) -> None:
        self._prefetches.clear()

    def _read_trained(self) -> Rows:
        version = self._version()
        requests = [self._requests.list_ids(self._index, shard, version) for shard in range(self._shards)]
        ids = np.sort(np.concatenate([np.frombuffer(each, np.int64) for each in self._requests.wait(requests)]))
        rows = torch.empty((len(ids), self._spec.dim), dtype=dtype_of(self._spec.dtype), device="cpu")
        count = max(1, FETCH_BYTES // (self._spec.dim * rows.element_size()))
        for start in range(0, len(ids), count):
            rows[start : start + count] = self._request(ids[start : start + count], version).wait()
        return ids, rows

    def _read(self, ids: np.ndarray) -> Tensor:
        version = self._version()
        if (prefetch := self._pop_prefetch(ids, version)) is not None:
            return prefetch.pending.wait()
        if self._cache is None:
            return self._request(ids, version).wait()
        rows, known = self._cache.find(ids, version)
        if not known.all():
            fresh = self._request(ids[~known], version).wait()
            rows[torch.from_numpy(~known)] = fresh
            self._cache.store(ids[~known], fresh, version)
        return rows

    def prefetch(self, ids: np.ndarray, steps: int) -> None:
        """Ask for rows that are needed `steps` versions from now: the shards answer when that update is made."""
        if self._cache is None and self._unused_prefetches < MAX_UNUSED_PREFETCHES:
            after = self._version() + steps
            self._prefetches.append(Prefetch(after, ids, self._request(ids, after)))

    def __deepcopy__(self, memo: dict[int, Any]) -> RemoteRows:
        return self  # a copy of the model reads the same rows

    def __reduce__(self) -> Any:
        raise ModelError(
            f"table {self._spec.name} lives on the run's servers and cannot be pickled",
            "save model.state_dict(), which has its rows",
        )

    def _pop_prefetch(self, ids: np.ndarray, version: int) -> Prefetch | None:
        """Return the prefetch for these ids and this version, if any. Drop those of older versions."""
        for old in [prefetch for prefetch in self._prefetches if prefetch.after < version]:
            self._prefetches.remove(old)
            self._requests.discard(old.pending.requests)
            self._unused_prefetches += 1
        for prefetch in self._prefetches:
            if prefetch.after == version and np.array_equal(prefetch.ids, ids):
                self._prefetches.remove(prefetch)
                self._unused_prefetches = 0
                return prefetch
        return None

    def _request(self, ids: np.ndarray, after: int) -> PendingRows:
        dtype = dtype_of(self._spec.dtype)
        dim = self._spec.dim
        if self._shards == 1:
            requests = self._requests.pull(self._index, [(0, ids)], after)
            return PendingRows(requests, lambda: from_bytes(self._requests.wait(requests)[0], dtype, (len(ids), dim)))
        owners = owner(ids, self._shards)
        places = [np.flatnonzero(owners == shard) for shard in range(self._shards)]
        wanted = [(shard, ids[where]) for shard, where in enumerate(places) if where.size]
        requests = self._requests.pull(self._index, wanted, after)

        def gather() -> Tensor:
            rows = torch.empty((len(ids), dim), dtype=dtype, device="cpu")
            for (shard, part), payload in zip(wanted, self._requests.wait(requests), strict=True):
                rows[torch.from_numpy(places[shard])] = from_bytes(payload, dtype, (len(part), dim))
            return rows

        return PendingRows(requests, gather)


class RowCache:
    """Caches rows for up to `max_staleness` versions."""

    def __init__(self, spec: TableSpec, max_staleness: int) -> None:
        self._max_staleness = max_staleness
        self._dim = spec.dim
        self._dtype = dtype_of(spec.dtype)
        self._clear()

    def _clear(self) -> None:
        self._index = RowIndex()
        self._rows = torch.empty((0, self._dim), dtype=self._dtype, device="cpu")
        self._versions = np.empty(0, np.int64)

    def find(self, ids: np.ndarray, version: int) -> tuple[Tensor, np.ndarray]:
        """Rows [n, dim], and whether each is known and fresh enough [n]."""
        slots = self._index.find(ids)
        known = slots >= 0
        known[known] = self._versions[slots[known]] >= version - self._max_staleness
        rows = torch.empty((len(ids), self._dim), dtype=self._dtype, device="cpu")
        if known.any():
            rows[torch.from_numpy(known)] = self._rows[torch.from_numpy(slots[known].astype(np.int64))]
        return rows, known

    def store(self, ids: np.ndarray, rows: Tensor, version: int) -> None:
        """Remember rows [n, dim] of `ids` [n], seen at `version`."""
        if len(self._index) + len(ids) > CACHED_ROWS:
            self._clear()
        slots = self._index.insert(ids).astype(np.int64)
        most = int(slots.max(initial=-1)) + 1
        if most > len(self._rows):
            grown = max(most, 2 * len(self._rows))
            self._rows = torch.cat(
                [self._rows, torch.empty((grown - len(self._rows), self._dim), dtype=self._dtype, device="cpu")]
            )
            self._versions = np.concatenate([self._versions, np.zeros(grown - len(self._versions), np.int64)])
        self._rows[torch.from_numpy(slots)] = rows
        self._versions[slots] = version


class RemoteTables:
    """Backs a model's embeddings with tables on the shards. `versions` are the worker's, by optimizer group."""

    def __init__(
        self,
        embeddings: Sequence[Embedding],
        specs: Sequence[TableSpec],
        shards: int,
        client: Client,
        versions: Sequence[int],
        first: int,
    ) -> None:
        self._shards = shards
        self._first = first
        self._embeddings = embeddings
        self._tables = []
        requests = RowRequests(client)
        for index, (module, spec) in enumerate(zip(embeddings, specs, strict=True)):
            version = functools.partial(versions.__getitem__, spec.optimizer_index)
            table = RemoteRows(spec, index, shards, client, requests, version, module.max_staleness)
            module.move(table, spec)
            self._tables.append(table)

    @property
    def lrs(self) -> tuple[float, ...]:
        """The current learning rate of each table."""
        return tuple(float(module.lr) for module in self._embeddings)

    def frames(self, optimizer_index: int, step: int, gradients: Sequence[Rows]) -> tuple[list[ShardFrame], str | None]:
        """Return the row gradient frames for all shards, and the name of the first non-finite table, if any."""
        frames: list[ShardFrame] = []
        bad = None
        own = [
            (index, module)
            for index, module in enumerate(self._embeddings)
            if module.spec.optimizer_index == optimizer_index
        ]
        for (index, module), (ids, rows) in zip(own, gradients, strict=True):
            if bad is None and not torch.isfinite(rows.sum()) and not torch.isfinite(rows).all():
                bad = f"table {module.spec.name}"
            for shard, (some, values) in enumerate(self._split_by_shard(ids, rows)):
                push = m.Push(step, self._first + index)
                frames.append((shard, push.chunk, push, (some.data, as_bytes(values)) if some.size else ()))
        return frames, bad

    def _split_by_shard(self, ids: np.ndarray, rows: Tensor) -> Iterator[Rows]:
        if self._shards == 1:
            yield ids, rows
            return
        owners = owner(ids, self._shards)
        for shard in range(self._shards):
            where = np.flatnonzero(owners == shard)
            yield ids[where], rows[torch.from_numpy(where)]

    def drop_prefetches(self) -> None:
        """Forget outstanding prefetches, which get no reply after a rejoin."""
        for table in self._tables:
            table.drop_prefetches()
