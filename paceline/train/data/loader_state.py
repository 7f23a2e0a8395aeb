"""Resume a loader through its own `state_dict`, instead of reading its consumed batches again.

Not every such state is complete: a shuffle buffer or the random numbers of an augmentation may be missing from it. A
bookmark therefore has the state from before a batch, and that batch's hash. It is used only if it yields that batch.
"""

import contextlib
import itertools
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from paceline.model.serialization import state_dicts
from paceline.model.serialization.state_dicts import EncodedState
from paceline.train import generators, rng_state
from paceline.train.data.epoch_order import digest
from paceline.utils.log import ignoring_errors, notice

KEPT_BOOKMARKS = 4
"""The newest bookmarks may lie beyond the loop's position, because batches are read ahead."""

BYTES_PER_BATCH = 4096
"""A larger state is copied less often than at every batch."""

INEXACT = "the loader's state_dict() does not reproduce its batches, so the consumed ones are read again"
END = object()

WRAPPED = "base_dataloader"
"""accelerate's loaders hold the real one in this attribute, and read it one batch ahead."""


class LoaderBookmarks:
    """Opens the passes over `loader`, and sets a bookmark at most every `spacing` batches if it `is_recording`."""

    def __init__(self, loader: Any, spacing: int = 1) -> None:
        self.is_recording = False
        self._wrapper = loader
        self._spacing = spacing
        self._loader = loader = getattr(loader, "__dict__", {}).get(WRAPPED, loader)
        self._data: Any = loader.dataset if isinstance(loader, DataLoader) else loader
        self._owner: Any = None if getattr(self._wrapper, "skip_batches", 0) else _owner_of_state(loader)
        self._generators: list[Any] = []
        self._bookmarks: deque[dict[str, Any]] = deque(maxlen=KEPT_BOOKMARKS)
        self._saved: dict[str, Any] | None = None
        self._unloaded: Any = None
        """The state that undoes a load."""
        self._after_load = b""
        """The state after the batch that followed a load, until the next pass."""

    @property
    def first_digest(self) -> str:
        """The hash of the first batch of a pass that has left it out."""
        return str(self._bookmarks[-1]["first"])

    def latest(self, epoch: int, consumed: int) -> dict[str, Any] | None:
        """Return the last bookmark among an epoch's first `consumed` batches, as plain data."""
        for bookmark in reversed(self._bookmarks):
            if bookmark["epoch"] == epoch and bookmark["index"] < consumed:
                return bookmark | {"state": state_dicts.from_bytes(bookmark["state"])}
        return None

    def resume_from(self, bookmark: Mapping[str, Any] | None) -> None:
        """Let the next `open` use a result of `latest`. Call this before the script's own state is restored."""
        if bookmark is None or self._owner is None:
            return
        with ignoring_errors("reading the loader's initial state"):  # another library's code
            if _has_state(self._data) and not _is_from_datasets(self._data):
                self._unloaded = state_dicts.from_bytes(_encode(self._data))
            self._saved = dict(bookmark)

    def open(self, epoch: int, skip: int = 0) -> tuple[int, Iterator[Any]]:
        """Start a pass, and return how many of the first `skip` batches it has left out, and the remaining batches."""
        if self._owner is None or not (self.is_recording or self._saved or self._after_load):
            return 0, iter(self._wrapper)
        if self._wrapper is self._loader:
            return self._open(epoch, skip)
        inner = vars(self._wrapper)[WRAPPED] = _Opener(self._wrapper, self._loader, lambda: self._open(epoch, skip))
        batches = iter(self._wrapper)
        first = list(itertools.islice(batches, 1))
        return inner.skipped, itertools.chain(first, batches)

    def _open(self, epoch: int, skip: int) -> tuple[int, Iterator[Any]]:
        saved = self._saved
        self._saved = None
        self._bookmarks.clear()
        self._generators = []
        with ignoring_errors("finding the loader's generators"):  # attribute access runs another library's code
            self._generators = list(generators.find(self._loader))
        if saved is not None and saved["epoch"] == epoch and saved["index"] < skip:
            if (batches := self._load(saved)) is not None:
                self._bookmarks.append(saved | {"state": EncodedState(saved["state"], "loader").to_bytes()})
                return saved["index"] + 1, self._recorded(batches, epoch, saved["index"] + 1, saved["first"])
            notice(INEXACT)
        if self._after_load:
            return 0, self._recorded(self._restarted(self._random(), iter(self._loader)), epoch)
        return 0, self._recorded(iter(self._loader), epoch)

    def _recorded(self, batches: Iterator[Any], epoch: int, start: int = 0, first: str = "") -> Iterator[Any]:
        """Yield the batches from index `start` on. `first` is the hash of the batch of index 0."""
        due = max(start, 1)  # some loaders have a position only once they have started
        for index in itertools.count(start):
            before = self._state() if self.is_recording and index == due else b""
            random = self._random() if before else {}
            if (batch := next(batches, END)) is END:
                return
            first = first if index else digest(batch)
            if before:
                due = index + self._spacing * (1 + len(before) // BYTES_PER_BATCH)
                if self._state() != before and (found := digest(batch)):  # a constant state holds no position
                    place = {"epoch": epoch, "index": index, "first": first, "digest": found}
                    self._bookmarks.append(place | {"state": before, "random": random})
            yield batch

    def _load(self, saved: Mapping[str, Any]) -> Iterator[Any] | None:
        """Return the batches after a bookmark's. If that batch has changed, undo the attempt and return None."""
        random = self._random()
        with ignoring_errors(
            "loading the loader's saved state"
        ):  # a real fault of the loader raises again when it is read from the start
            self._owner.load_state_dict(state_dicts.from_bytes(EncodedState(saved["state"], "loader").to_bytes()))
            batches = iter(self._loader)
            self._set_random(saved["random"])
            if (batch := next(batches, END)) is not END and digest(batch) == saved["digest"]:
                if _is_from_datasets(self._data):
                    _forget_loaded_state(self._data)
                else:
                    self._after_load = self._state()
                return batches
        self._unload(random)
        return None

    def _restarted(self, random: Mapping[str, Any], batches: Iterator[Any]) -> Iterator[Any]:
        """Yield the pass after a resumed one. Some loaders start every pass at a loaded state until it is undone."""
        after_load = self._after_load
        self._after_load = b""
        batch = next(batches, END)
        if batch is not END and self._state() == after_load:
            self._unload(random)
            batches = iter(self._loader)
            batch = next(batches, END)
        while batch is not END:  # a `for` loop would call iter() again, which restarts some iterators
            yield batch
            batch = next(batches, END)

    def _unload(self, random: Mapping[str, Any]) -> None:
        if _is_from_datasets(self._data):
            _forget_loaded_state(self._data)
        elif self._unloaded is not None:
            self._data.load_state_dict(self._unloaded)
        self._set_random(random)

    def _state(self) -> bytes:
        """Return the encoded state, or empty bytes if the loader cannot give one that a checkpoint can store."""
        with ignoring_errors("reading the loader's state"):  # another library's code
            return _encode(self._owner)
        return b""

    def _random(self) -> dict[str, Any]:
        """Return the states of the random generators that loading may use."""
        return {"global": rng_state.states(), "private": [generators.get_state(each) for each in self._generators]}

    def _set_random(self, random: Mapping[str, Any]) -> None:
        rng_state.restore(random["global"])
        if len(random["private"]) == len(self._generators):
            for generator, state in zip(self._generators, random["private"], strict=True):
                generators.set_state(generator, state)


class _Opener:
    """Stands in for the loader inside `wrapper` until that starts its pass."""

    def __init__(self, wrapper: Any, loader: Any, open_pass: Callable[[], tuple[int, Iterator[Any]]]) -> None:
        self._wrapper = wrapper
        self._loader = loader
        self._open_pass = open_pass
        self.skipped = 0

    def __iter__(self) -> Iterator[Any]:
        vars(self._wrapper)[WRAPPED] = self._loader
        self.skipped, batches = self._open_pass()
        return batches

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)


def _owner_of_state(loader: Any) -> Any:
    """Return the object whose state holds the loader's position, or None. Loader processes read copies of a dataset."""
    if _has_state(loader):
        return loader
    is_stream = isinstance(loader, DataLoader) and isinstance(loader.dataset, IterableDataset)
    return loader.dataset if is_stream and not loader.num_workers and _has_state(loader.dataset) else None


def _has_state(thing: Any) -> bool:
    return all(callable(getattr(type(thing), name, None)) for name in ("state_dict", "load_state_dict"))


def _is_from_datasets(thing: Any) -> bool:
    """Hugging Face's streams report where their last pass ended, so their state cannot undo a load."""
    return _has_state(thing) and any(kind.__module__.startswith("datasets.") for kind in type(thing).__mro__)


def _forget_loaded_state(stream: Any) -> None:
    """Let the later passes of a Hugging Face stream start afresh."""
    with contextlib.suppress(KeyError):  # From datasets 5.3 they do so by themselves, and an empty state is rejected.
        stream.load_state_dict({})


def _encode(thing: Any) -> bytes:
    return EncodedState(thing.state_dict(), "loader").to_bytes()
