"""Repeat the shuffle of an interrupted epoch, for loaders that are resumed by skipping a number of batches."""

import functools
from collections.abc import Mapping
from typing import Any

from paceline.errors import ResumeError
from paceline.model.serialization.state_dicts import EncodedState
from paceline.train import generators, rng_state
from paceline.utils.log import ignoring_errors, notice

REORDERED = "epoch {epoch} starts with another batch than before the interruption, so it may repeat or omit examples"
SEED_LOADER = "seed the loader's shuffling by worker and epoch"


class EpochStart:
    """The random states from before an epoch's first batch, and a hash of that batch.

    `loader` is None if its source repeats the shuffle by itself, and `is_shared` if other processes read the same
    batches. `random` holds the global states. Another first batch is an error if the epoch `must_repeat`. A worker
    that joins a run only warns, because an error would end the run for the others.
    """

    def __init__(self, loader: Any, is_shared: bool = False) -> None:
        self.random: rng_state.States = {}
        self._loader = loader
        self._is_shared = is_shared
        self._state: dict[str, Any] = {}
        self._encoded = b""
        self.must_repeat = False

    @functools.cached_property
    def _generators(self) -> list[Any]:
        with ignoring_errors("finding the loader's generators"):  # attribute access runs another library's code
            return list(generators.find(self._loader))
        return []

    @property
    def _kinds(self) -> list[str]:
        return [type(each).__name__ for each in self._generators]

    def record(self, epoch: int, is_open: bool = False) -> None:
        """Call this before each pass. If the loader `is_open` after a peek, its generators have shuffled already."""
        self.random = rng_state.states()
        self._encoded = b""
        if not is_open:
            states = [generators.get_state(each) for each in self._generators]
            self._state = {"epoch": epoch, "shared": self._is_shared, "kinds": self._kinds, "generators": states}

    def rewind(self, epoch: int, position: Mapping[str, Any]) -> None:
        """Restore the states of a saved position, and record them for the next interruption."""
        saved = position["start"] if position.get("start", {}).get("epoch") == epoch else {}
        rng_state.restore(saved.get("random", position["began"]))
        if saved.get("kinds") == self._kinds:
            for generator, state in zip(self._generators, saved["generators"], strict=True):
                generators.set_state(generator, state)
        self.record(epoch)
        if "first" in saved:
            self._state["first"] = saved["first"]

    def on_first_batch(self, first: str) -> None:
        """Record the batch's hash `first`, and compare it with that of the interrupted pass."""
        if self._state:
            if self._state.get("first", first) != first:
                error = ResumeError(REORDERED.format(epoch=self._state["epoch"]), SEED_LOADER)
                if self.must_repeat:
                    raise error
                notice(str(error))
            self._state = self._state | {"first": first}
            self._encoded = b""

    def state_dict(self) -> dict[str, Any]:
        """Return the "start" of a checkpoint's position, which has the global states as "began"."""
        return self._state

    def to_bytes(self) -> bytes:
        """Return the "start" for progress reports. It is encoded once, and not at each step."""
        if not self._encoded and self._state and self._loader is not None:
            self._encoded = EncodedState(self._state | {"random": self.random}, "start").to_bytes()
        return self._encoded
