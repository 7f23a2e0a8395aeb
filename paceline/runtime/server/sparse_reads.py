"""Answer workers' requests for rows of sparse tables."""

from __future__ import annotations

from dataclasses import dataclass, field

import numpy as np

from paceline.comm.transport import Link
from paceline.errors import FrameError
from paceline.model.shard.store import ShardStore
from paceline.model.tensor_bytes import as_bytes
from paceline.protocol import messages as m


@dataclass(slots=True)
class SparseReads:
    """Queues each request until the shard has reached the requested version."""

    store: ShardStore
    waiting: list[tuple[Link, m.PullRows, np.ndarray]] = field(default_factory=list)

    def request(self, link: Link, pull: m.PullRows, payload: memoryview) -> None:
        """Answer or queue a request. Raises FrameError if it is malformed."""
        if not 0 <= pull.table < len(self.store.tables):
            raise FrameError(f"there is no table {pull.table}")
        if payload.nbytes % 8:
            raise FrameError(f"a pull of {payload.nbytes} bytes is not a whole number of ids")
        self.waiting.append((link, pull, np.frombuffer(payload, np.int64)))
        self.answer()

    def answer(self) -> None:
        """Answer all requests whose version is available."""
        waiting = []
        for link, pull, ids in self.waiting:
            if link.closed:
                continue
            table = self.store.tables[pull.table]
            version = self.store.versions[table.spec.part]
            if pull.after > version:
                waiting.append((link, pull, ids))
                continue
            link.send(m.Rows(pull.request, version), [as_bytes(table.read(ids))])
        self.waiting = waiting
