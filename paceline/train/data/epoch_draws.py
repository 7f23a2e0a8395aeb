"""Let a pass over the training data draw its order from the script's global generators, as it does in one process.

That is possible if all processes read the same batches, as `machines` do. Workers that divide the data have different
random states, so their order comes from a common seed instead.
"""

import contextlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import xxhash

from paceline.errors import DataError
from paceline.model.serialization.state_dicts import EncodedState
from paceline.train import rng_state
from paceline.train.data.epoch_order import IsolatedRng


class EpochDraws:
    """Keeps the global random states from before the latest shuffle, so that a resumed run can repeat it.

    Attributes:
        is_enabled: Whether new passes draw from the global generators.
        share_states: Gives all of the worker's processes the first one's random states. They call it together.
    """

    def __init__(self, is_enabled: bool = False) -> None:
        self.is_enabled = is_enabled
        self.share_states: Callable[[], None] = lambda: None
        self._latest: dict[str, Any] = {"epoch": -1, "states": {}}
        self._must_repeat = False
        """Whether `_latest` comes from a checkpoint, and its pass has yet to be opened again."""

    def covers(self, epoch: int) -> bool:
        """Return whether this epoch's order comes from `drawing`.

        Several workers that resume a run of machines finish the interrupted epoch in its order.
        """
        return self.is_enabled or self._latest["epoch"] == epoch >= 0

    @contextlib.contextmanager
    def drawing(self, epoch: int) -> Iterator[None]:
        """Surround the code that draws an epoch's order."""
        self.share_states()
        current = rng_state.states()
        is_repeated = self._latest["epoch"] == epoch and (self._must_repeat or not self.is_enabled)
        self._must_repeat = False
        if not is_repeated:
            self._latest = {"epoch": epoch, "states": current}
        if not is_repeated or _hash(self._latest["states"]) == _hash(current):
            yield
            return
        # The script has resumed at a later batch, where this shuffle must leave its generators alone.
        rng_state.restore(self._latest["states"])
        try:
            yield
        finally:
            rng_state.restore(current)

    def check_order(self, digest: str) -> None:
        """Record the hash of the order that was just drawn. Raise DataError if the saved run had another."""
        if self._latest.get("digest", digest) != digest:
            raise DataError(
                f"the loader has another order of examples in epoch {self._latest['epoch']} than before the run was "
                "resumed",
                "resume with the same data, seed and sampler; or start a new run from the exported weights",
            )
        self._latest = self._latest | {"digest": digest}

    def for_later_batches(self) -> IsolatedRng:
        """Return the random numbers with which a stream continues after its first batch.

        A resumed run reads those batches again without the loop, so they must not depend on what the loop draws. Each
        generator follows only from its own state, because a script may have seeded only the one that its stream uses.
        """
        epoch = self._latest["epoch"]
        states = self._latest["states"]
        return IsolatedRng(
            _hash([epoch, states["torch"]]),
            numpy_seed=_hash([epoch, states["numpy"]]),
            python_seed=_hash([epoch, states["python"]]),
        )

    def state_dict(self) -> dict[str, Any] | None:
        """Return None if the order comes from a seed."""
        return self._latest if self.is_enabled or self._latest["states"] else None

    def load_state_dict(self, state: Mapping[str, Any] | None) -> None:
        """Continue a saved run. One whose order came from a seed, as in all older checkpoints, keeps to that."""
        if state is None:
            self.is_enabled = False
            return
        self._latest = dict(state)
        self._must_repeat = True


def _hash(states: Any) -> int:
    return xxhash.xxh32_intdigest(EncodedState(states, "the random states").to_bytes())
