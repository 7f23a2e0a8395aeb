"""The object that `prepare` returns in place of the script's loader or iterator.

To the script it looks like the original: it has the same attributes, and passes `isinstance` checks for a DataLoader's
class. Only iteration and `len()` differ. They go to an `EpochIterator`, which yields this worker's share of the data.
An assignment to an attribute also goes to the wrapped loader, so these classes store their own through `vars(self)`.
"""

from collections.abc import Iterator
from typing import Any

import torch
from torch.utils.data import DataLoader

from paceline.train.data.loader import EpochIterator
from paceline.train.data.loader_views import LoaderView


class PreparedLoader(LoaderView):
    """A sharded loader with the attributes of the original. Each `for` loop over it is one epoch of all workers.

    `len()` is the number of batches if all workers take equally many. It is the unsharded length if gradients are
    disabled, or were in the last pass. `drop_last` drops a remainder that is smaller than the largest worker's batch.
    """

    _epochs: EpochIterator

    def __init__(self, epochs: EpochIterator) -> None:
        vars(self)["_epochs"] = epochs

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """The class that `isinstance` sees."""
        loader = self._epochs.source.loader
        return loader.__class__ if isinstance(loader, DataLoader) else type(self)

    def __iter__(self) -> Iterator[Any]:
        return self._epochs.training_pass() if torch.is_grad_enabled() else self._epochs.evaluation_pass()

    def __len__(self) -> int:
        epochs = self._epochs
        is_whole = epochs.is_evaluating or not torch.is_grad_enabled()
        return epochs.source.unsharded_len() if is_whole else len(epochs.source)

    @property
    def _loader(self) -> Any:
        """The object from which `LoaderView` reads all other attributes."""
        return self._epochs.source.loader

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._loader, name, value)


class PreparedIterator(PreparedLoader):
    """A sharded iterator. One that cannot restart, such as a generator, has one pass, even under `no_grad`."""

    _pass: Iterator[Any] | None
    _has_one_pass: bool

    def __init__(self, epochs: EpochIterator) -> None:
        super().__init__(epochs)
        vars(self).update(_pass=None, _has_one_pass=not _is_restartable(epochs.source.loader))

    def __iter__(self) -> Iterator[Any]:
        if not self._has_one_pass:
            vars(self)["_pass"] = super().__iter__()
        elif self._pass is None:
            vars(self)["_pass"] = self._epochs.training_pass()
        return self

    def __next__(self) -> Any:
        if self._pass is None:  # The script may call `next` without `iter`.
            iter(self)
        assert self._pass is not None
        return next(self._pass)

    def __bool__(self) -> bool:
        """Without this, Python would call `len()`, which fails for most iterators."""
        return True


def _is_restartable(iterator: Iterator[Any]) -> bool:
    """Return whether `iter()` changes the iterator's attributes, as it does in a class that resets its position."""
    before = dict(getattr(iterator, "__dict__", {}))
    iter(iterator)
    after = getattr(iterator, "__dict__", {})
    return before.keys() != after.keys() or any(after[name] is not value for name, value in before.items())


def wrap_loader(epochs: EpochIterator, original: Any = None) -> PreparedLoader:
    """Return the stand-in for the script's loader `original`."""
    kind = PreparedIterator if isinstance(epochs.source.loader, Iterator) else PreparedLoader
    prepared = kind(epochs)
    vars(prepared)["_original"] = original
    return prepared


def unwrap_loader(thing: Any) -> Any:
    """Return the script's loader inside a prepared one, and any other object as it is."""
    return thing._original if issubclass(type(thing), PreparedLoader) else thing  # noqa: SLF001
