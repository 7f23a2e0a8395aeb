"""Summarize the global generators that a loop draws from, to find workers that draw the same random numbers.

`prepare` keeps a seed that the train function has given to PyTorch, because the script may divide its data by a common
permutation. Its dropout, noise and augmentation are then the same on all workers too.
"""

from collections import Counter

import numpy as np
import xxhash
from torch import Tensor

from paceline.model.tensor_bytes import as_bytes
from paceline.train import rng_state

CHECKED_STEPS = 4

MIN_DRAWS = 2
"""One is no pattern: each pass over a DataLoader begins with a draw, also an evaluation's."""


class RandomNumberCheck:
    """Follows the generators over a worker's first steps."""

    def __init__(self) -> None:
        self.is_active = False
        self._steps = 0
        self._epoch = -1
        self._hashes: dict[str, str] = {}
        self._draws = Counter[str]()

    def on_step(self, epoch: int) -> dict[str, str]:
        """After the last checked step, return the state's hash for each generator that the steps draw from."""
        if not self.is_active:
            return {}
        before = self._hashes
        self._hashes = _hashes()
        if epoch == self._epoch:
            self._draws.update(name for name, old in before.items() if self._hashes[name] != old)
        self._steps += 1
        self._epoch = epoch
        self.is_active = self._steps < CHECKED_STEPS
        drawn = () if self.is_active else (name for name, count in self._draws.items() if count >= MIN_DRAWS)
        return {name: self._hashes[name] for name in drawn}


def _hashes() -> dict[str, str]:
    states = rng_state.states()
    numpy = [np.asarray(part).tolist() for part in states["numpy"]["state"].values()]
    found = {"PyTorch": states["torch"], "NumPy": repr(numpy), "random": repr(states["python"])}
    if devices := states.get("devices_from_current"):
        found["the GPU"] = devices[0]
    return {
        name: xxhash.xxh3_64_hexdigest(as_bytes(state) if isinstance(state, Tensor) else state.encode())
        for name, state in found.items()
    }
