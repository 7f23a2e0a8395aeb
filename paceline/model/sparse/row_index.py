"""A vectorized hash table from 64-bit row ids to storage slots."""

import numpy as np

MAX_LOAD_FACTOR = 0.5


def _mix(ids: np.ndarray, salt: int) -> np.ndarray:
    """Hash ids with the splitmix64 finalizer (Steele, Lea and Flood 2014)."""
    z = ids.view(np.uint64) + np.uint64(salt)
    z = (z ^ (z >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    z = (z ^ (z >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return z ^ (z >> np.uint64(31))


def owner(ids: np.ndarray, shards: int) -> np.ndarray:
    """Return the shard of each id. The assignment is uniform, and the same in every process."""
    if shards == 1:
        return np.zeros(len(ids), np.int64)
    return (_mix(ids, 0x9E3779B97F4A7C15) % np.uint64(shards)).astype(np.int64)


class RowIndex:
    """Assigns slots from 0 and reuses freed ones, latest first. It uses linear probing and about 30 bytes per id at
    worst. The last lookup is cached, because a batch's rows are read and then updated."""

    def __init__(self) -> None:
        self._free: list[np.ndarray] = []
        self._slots_used = 0
        self._count = 0
        self._allocate(1024)

    def _allocate(self, buckets: int) -> None:
        self._mask = np.uint64(buckets - 1)
        self._latest = (np.empty(0, np.int64), np.empty(0, np.int64))
        self._keys = np.zeros(buckets, np.int64)
        self._slots = np.full(buckets, -1, np.int32)

    def __len__(self) -> int:
        return self._count

    def _buckets(self, ids: np.ndarray) -> np.ndarray:
        return (_mix(ids, 0) & self._mask).astype(np.int64)

    def find(self, ids: np.ndarray) -> np.ndarray:
        """Return the slot of each id, or -1 if it is absent."""
        asked, answer = self._latest
        if np.array_equal(asked, ids):
            return answer.copy()
        answer = self._find(ids)
        self._latest = (ids.copy(), answer.copy())
        return answer

    def _find(self, ids: np.ndarray) -> np.ndarray:
        buckets = self._buckets(ids)
        found = self._slots[buckets]
        open_ = np.flatnonzero((found >= 0) & (self._keys[buckets] != ids))
        while open_.size:
            buckets[open_] = (buckets[open_] + 1) & int(self._mask)
            here = buckets[open_]
            slots = self._slots[here]
            found[open_] = slots
            open_ = open_[(slots >= 0) & (self._keys[here] != ids[open_])]
        return found.astype(np.int64)

    def insert(self, ids: np.ndarray) -> np.ndarray:
        """Return the slot of each of the unique `ids`, assigning slots to new ones."""
        slots = self.find(ids)
        new = np.flatnonzero(slots < 0)
        if new.size:
            self._reserve(new.size)
            slots[new] = self._take_slots(new.size)
            self._put(ids[new], slots[new])
            self._count += new.size
        return slots

    def _reserve(self, more: int) -> None:
        buckets = len(self._keys)
        while (self._count + more) > MAX_LOAD_FACTOR * buckets:
            buckets *= 2
        if buckets > len(self._keys):
            self._rebuild(buckets)

    def _rebuild(self, buckets: int, without: np.ndarray | None = None) -> None:
        occupied = np.flatnonzero(self._slots >= 0)
        keys = self._keys[occupied]
        slots = self._slots[occupied].astype(np.int64)
        if without is not None:
            stays = ~np.isin(slots, without)
            keys = keys[stays]
            slots = slots[stays]
        self._allocate(buckets)
        self._put(keys, slots)

    def _put(self, ids: np.ndarray, slots: np.ndarray) -> None:
        """Insert new ids in parallel. An id whose bucket is taken or overwritten probes the next one."""
        self._latest = self._latest[0][:0], self._latest[1][:0]
        buckets = self._buckets(ids)
        pending = np.arange(len(ids))
        while pending.size:
            here = buckets[pending]
            tries = pending[self._slots[here] < 0]
            spots = buckets[tries]
            self._slots[spots] = slots[tries]  # on a collision, the last write wins
            self._keys[spots] = ids[tries]
            lost = self._slots[here] != slots[pending]
            pending = pending[lost]
            buckets[pending] = (buckets[pending] + 1) & int(self._mask)

    def _take_slots(self, count: int) -> np.ndarray:
        parts = []
        while count and self._free:
            free = self._free.pop()
            part = free[-count:]
            rest = free[:-count]
            if rest.size:
                self._free.append(rest)
            parts.append(part)
            count -= part.size
        parts.append(np.arange(self._slots_used, self._slots_used + count))
        self._slots_used += count
        return np.concatenate(parts)

    def remove(self, ids: np.ndarray) -> np.ndarray:
        """Remove the ids that are present, and return their slots."""
        slots = self.find(ids)
        freed = slots[slots >= 0]
        if freed.size:
            self._rebuild(len(self._keys), without=freed)
            self._free.append(freed)
            self._count -= freed.size
        return freed

    def ids(self) -> tuple[np.ndarray, np.ndarray]:
        """All ids [n] and their slots [n], by slot."""
        occupied = np.flatnonzero(self._slots >= 0)
        order = np.argsort(self._slots[occupied])
        return self._keys[occupied][order], self._slots[occupied][order].astype(np.int64)

    @property
    def nbytes(self) -> int:
        return self._keys.nbytes + self._slots.nbytes + sum(part.nbytes for part in self._free)
