"""Content hashes of tensors, which tell processes whether they hold the same weights without sending them."""

import xxhash
from torch import Tensor
from torch.utils.weak import WeakTensorKeyDictionary

from paceline.model.dirty_tracking import DirtyTracker
from paceline.model.tensor_bytes import bytes_to_read

_cache = WeakTensorKeyDictionary()
"""Maps a frozen parameter to its dirty-tracking state at the time of hashing, and its digest."""


def digest_of(tensor: Tensor) -> str:
    """Hash the elements in logical order. XXH3 is not cryptographic, but the workers of a run trust each other."""
    return xxhash.xxh3_128_hexdigest(bytes_to_read(tensor))


def last_digest(parameter: Tensor) -> str | None:
    """Return the most recent digest of a frozen parameter, or None if it is unknown."""
    return _cache[parameter][1] if parameter in _cache else None


class FrozenDigests:
    """Hashes each frozen parameter once, and again only after a write. `parameters` are keyed as in `tracker`."""

    def __init__(self, parameters: dict[int, Tensor], tracker: DirtyTracker) -> None:
        self._parameters = parameters
        self._tracker = tracker
        for index in parameters:
            self.forget(index)

    def get(self, index: int) -> str:
        """Return the digest of the parameter's current values."""
        self._clear_if_same(index)
        parameter = self._parameters[index]
        stamp = self._tracker.stamp(index)
        if parameter not in _cache or _cache[parameter][0] != stamp:
            _cache[parameter] = stamp, digest_of(parameter)
        return str(_cache[parameter][1])

    def forget(self, index: int) -> None:
        """Drop the digest of a parameter that is being overwritten."""
        _cache.pop(self._parameters[index], None)

    def clear_rewrites(self) -> None:
        """Mark parameters as clean that were overwritten with the same values, as `load_state_dict` does."""
        for index in self._parameters:
            self._clear_if_same(index)

    def _clear_if_same(self, index: int) -> None:
        if not self._tracker.is_dirty(index):
            return
        # A parameter that really changed stays out of the cache, so a moving average is not hashed at every step.
        parameter = self._parameters[index]
        stamp, digest = _cache.pop(parameter, (None, ""))
        if stamp == self._tracker.clean_stamp(index) and digest == digest_of(parameter):
            self._tracker.mark_clean(index)
            _cache[parameter] = self._tracker.stamp(index), digest
