"""Compute an epoch's order of examples from the user's sampler, identically on every worker."""

import contextlib
import dataclasses
import hashlib
import itertools
import random
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import msgspec
import numpy as np
import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    RandomSampler,
    Sampler,
    SequentialSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from paceline.errors import DataError
from paceline.train import rng_state
from paceline.train.data import loader_signals

ENDLESS_FACTOR = 10
"""A sampler that yields this many times its `len()` is considered infinite."""


MAX_ORDER_LENGTH = 10_000_000
"""An order that is longer than both this and the dataset is streamed, because it may not fit in memory."""


class IsolatedRng:
    """A reusable context with its own seeded state for the CPU, the current accelerator, NumPy and `random`.

    The global state is preserved. NumPy and `random` get `seed` too, unless they are given their own.
    """

    def __init__(self, seed: int, numpy_seed: int | None = None, python_seed: int | None = None) -> None:
        self._seed = seed % 2**63
        self._numpy_seed = self._seed if numpy_seed is None else numpy_seed
        self._python_seed = self._seed if python_seed is None else python_seed
        self._state: tuple[Any, ...] | None = None
        self._outside: list[tuple[Any, ...]] = []

    def __enter__(self) -> None:
        rng_state.RNG_LOCK.acquire()
        self._outside.append(_random_state())
        if self._state is not None:
            _set_random_state(self._state)
            return
        torch.default_generator.manual_seed(self._seed)
        np.random.set_bit_generator(np.random.MT19937(self._numpy_seed))
        random.seed(self._python_seed)
        if (devices := rng_state.accelerator_module()) is not None:
            devices.manual_seed(self._seed)

    def __exit__(self, *_: object) -> None:
        self._state = _random_state()
        _set_random_state(self._outside.pop())
        rng_state.RNG_LOCK.release()


def _random_state() -> tuple[Any, ...]:
    on_device = None if (devices := rng_state.accelerator_module()) is None else devices.get_rng_state()
    return torch.get_rng_state(), np.random.get_bit_generator(), random.getstate(), on_device


def _set_random_state(state: tuple[Any, ...]) -> None:
    torch.set_rng_state(state[0])
    np.random.set_bit_generator(state[1])
    random.setstate(state[2])
    if state[3] is not None:
        rng_state.accelerator_module().set_rng_state(state[3])


@dataclasses.dataclass(frozen=True, slots=True)
class Sampling:
    """Describes how a DataLoader forms batches. `name` is the loader attribute that it iterates over.

    `sampler` yields whole batches if `yields_batches` is set, and otherwise indices, `batch` of which form a batch.
    """

    name: str
    sampler: Iterable[Any]
    batch: int = 1
    drop_last: bool = False
    yields_batches: bool = True

    @classmethod
    def of(cls, loader: DataLoader[Any]) -> Sampling:
        batches = loader.batch_sampler
        if batches is None:
            return cls("sampler", loader.sampler)
        if type(batches) is BatchSampler:
            return cls("batch_sampler", batches.sampler, batches.batch_size, batches.drop_last, yields_batches=False)
        return cls("batch_sampler", batches)

    def batch_count(self, count: int) -> int:
        """Return the number of batches that one process forms from `count` items."""
        return count // self.batch if self.drop_last else -(-count // self.batch)

    def batches(self, order: Sequence[Any]) -> list[Any]:
        """Split `order` into batches as one process would."""
        if self.yields_batches:
            return list(order)
        starts = range(0, self.batch_count(len(order)) * self.batch, self.batch)
        return [list(order[start : start + self.batch]) for start in starts]

    def batch_at(self, order: Sequence[Any], start: int) -> Sequence[Any]:
        """Return the indices of the batch that begins at this item of `order`. After the last batch, there are none."""
        items = order[start : start + self.batch]
        return items[0] if self.yields_batches and len(items) else items

    def isolated(self) -> Sampling:
        """Return a copy that does not advance the sampler's random state."""
        return dataclasses.replace(self, sampler=_copy_sampler(self.sampler))

    def count(self, seed: int) -> int | None:
        """Return the number of items in an epoch, or None if the sampler has no length."""
        try:
            with IsolatedRng(seed), _unsharded(self.sampler, seed):
                return len(self.sampler)  # type: ignore[arg-type]
        except TypeError, NotImplementedError:
            return None

    def is_endless(self, count: int, data: Any) -> bool:
        """Return whether a sampler of `count` items resamples `data` for too long to list its order."""
        if count <= MAX_ORDER_LENGTH or type(self.sampler) is SequentialSampler:
            return False
        return getattr(self.sampler, "replacement", False) or not hasattr(data, "__len__") or count > len(data)

    def order(self, seed: int, default_generator: torch.Generator | None = None) -> Sequence[Any]:
        """Return all items of an epoch. Raises DataError if the sampler is infinite.

        What the sampler draws from PyTorch's generator comes from `default_generator`, or else from `seed`.
        """
        if type(self.sampler) is SequentialSampler:
            return range(len(self.sampler))
        count = self.count(seed) or 0
        with IsolatedRng(seed), _unsharded(self.sampler, seed if default_generator is None else None):
            if default_generator is not None:
                torch.set_rng_state(default_generator.get_state())
            order = self._listed(count)
            if default_generator is not None:
                default_generator.set_state(torch.get_rng_state())
        return order

    def plain_order(self) -> Sequence[Any]:
        """Like `order`, but let the sampler draw from the global generators, and advance them."""
        if type(self.sampler) is SequentialSampler:
            return range(len(self.sampler))
        count = self.count(seed=0) or 0
        with _unsharded(self.sampler, seed=None):
            return self._listed(count)

    def _listed(self, count: int) -> list[Any]:
        order = list(itertools.islice(self.sampler, ENDLESS_FACTOR * (count + 100)))
        if len(order) == ENDLESS_FACTOR * (count + 100):
            raise DataError(
                f"{type(self.sampler).__name__} is infinite, but its len() is {count}",
                "remove its __len__, or make it stop after one epoch",
            )
        return order


def digest(data: Any) -> str:
    """Hash an order of examples, or the first elements of each tensor in a batch. Return "" if that is impossible.

    >>> digest([[3, torch.ones(2)]]) == digest([[3, np.ones(2)]]) != digest([[3, torch.zeros(2)]])
    True
    """
    try:
        return hashlib.blake2b(msgspec.msgpack.encode(data, enc_hook=_encodable), digest_size=16).hexdigest()
    except TypeError, ValueError, OverflowError, RuntimeError:  # the last for sparse tensors
        return ""


def _encodable(value: Any) -> Any:
    """Convert a value that msgpack cannot encode."""
    if isinstance(value, torch.Tensor | np.ndarray | np.generic):
        return value.tolist() if not value.shape else [list(value.shape), value.reshape(-1)[:1000].tolist()]
    if isinstance(value, Mapping):
        return dict(value)
    return [value.start, value.stop] if isinstance(value, range) else type(value).__name__


@contextlib.contextmanager
def _unsharded(sampler: Any, seed: int | None) -> Iterator[None]:
    """Temporarily make a DistributedSampler cover the whole data. Raises DataError for other sharding samplers.

    With a `seed`, random samplers get a private generator, so that other threads cannot change their order.
    """
    if not hasattr(sampler, "__dict__"):  # such as a list
        yield
        return
    changes: dict[str, Any] = {}
    if isinstance(sampler, DistributedSampler):
        examples = len(sampler.dataset)  # type: ignore[arg-type]
        changes = {"num_replicas": 1, "rank": 0, "num_samples": examples, "total_size": examples}
    elif getattr(sampler, "num_replicas", 1) != 1:
        raise DataError(
            f"{type(sampler).__name__} already shards the data among {sampler.num_replicas} replicas",
            "build it for one process (num_replicas=1), or pass shard=False",
        )
    elif type(sampler) in (RandomSampler, SubsetRandomSampler, WeightedRandomSampler) and sampler.generator is None:
        changes = {} if seed is None else {"generator": torch.Generator(torch.get_default_device()).manual_seed(seed)}
    before = {name: getattr(sampler, name) for name in changes}
    with contextlib.ExitStack() as stack:
        for member in vars(sampler).values():
            if isinstance(member, Sampler):
                stack.enter_context(_unsharded(member, seed))
        try:
            vars(sampler).update(changes)
            yield
        finally:
            vars(sampler).update(before)


def copy_loader(loader: Any) -> tuple[Any, DataLoader[Any]]:
    """Return shallow copies of a loader and its inner DataLoader, with a cloned generator.

    The two are the same object unless the loader is a wrapper, as Hugging Face's are.
    """
    copy = shallow_copy(loader)
    if "batch_sampler" in vars(copy):
        vars(copy).update(_iterator=None, generator=_copy_generator(copy.generator))
        if copy.num_workers:
            copy.multiprocessing_context = loader_signals.protected(copy.multiprocessing_context)
        return copy, copy
    for name, member in vars(copy).items():
        if isinstance(member, DataLoader):
            vars(copy)[name], inner = copy_loader(member)
            return copy, inner
    raise DataError(f"{type(loader).__name__} holds no DataLoader", "give a DataLoader or an iterable of batches")


def inner_loader(loader: Any) -> DataLoader[Any]:
    """Return the DataLoader that a wrapper such as Hugging Face's holds, or else the loader itself."""
    while "batch_sampler" not in vars(loader):
        loader = next(member for member in vars(loader).values() if isinstance(member, DataLoader))
    found: DataLoader[Any] = loader
    return found


def consume_base_seed(loader: Any, is_first: bool) -> None:
    """Draw the seed that a DataLoader draws at the start of an epoch, because its sampler may share the generator."""
    loader = inner_loader(loader)
    if loader.generator is not None and (is_first or not loader.persistent_workers):
        torch.empty((), dtype=torch.int64, device=loader.generator.device).random_(generator=loader.generator)


def _copy_sampler(sampler: Any) -> Any:
    """Copy a sampler together with its generators."""
    if not hasattr(sampler, "__dict__"):
        return sampler
    copy = shallow_copy(sampler)
    for name, member in vars(sampler).items():
        if isinstance(member, Sampler):
            vars(copy)[name] = _copy_sampler(member)
        elif isinstance(member, torch.Generator):
            vars(copy)[name] = _copy_generator(member)
    return copy


def shallow_copy(value: Any) -> Any:
    """Like `copy.copy`, but ignore the class's own copy protocol."""
    copy = object.__new__(type(value))
    vars(copy).update(vars(value))
    return copy


def _copy_generator(generator: torch.Generator | None) -> torch.Generator | None:
    return None if generator is None else generator.clone_state()
