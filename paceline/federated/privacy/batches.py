"""Compare the steps of DP-SGD with the batches that were drawn, to find what each step has really cost."""

import bisect
import math
from collections import Counter
from collections.abc import Hashable, Iterable, Iterator, Sequence
from typing import Any

import numpy as np
from opacus.utils.uniform_sampler import UniformWithReplacementSampler
from torch import Tensor
from torch.utils.data import ConcatDataset, DataLoader, Subset

from paceline.federated.privacy import noise
from paceline.federated.privacy.accounting import Release
from paceline.model.tensor_hashes import digest_of
from paceline.train.data.epoch_order import Sampling
from paceline.train.data.loader_views import SamplerProxy
from paceline.utils.log import notice

FIX = "Step once for each batch of the Poisson loader that make_private() returns, and prepare() that loader"
NO_CREDIT = f"ε has no credit for sampling, because the steps did not use consecutive Poisson batches. {FIX}"
UNSEEN = (
    f"some batches did not come straight from the prepared loader, so ε holds only if none has an example twice. {FIX}"
)
REPEATED = "one example can occur {0} times in a step, so ε is that of noise_multiplier / {0}. Do not repeat examples"
SKIPPED = "the loop skips empty batches, which raises ε. Step on them too, so that they get noise"


class SecretSampler(UniformWithReplacementSampler):
    """Opacus's Poisson sampler with secret random numbers. `passes` has the batch sizes of each pass."""

    def __init__(self, original: Any) -> None:
        super().__init__(num_samples=original.num_samples, sample_rate=original.sample_rate, steps=original.steps)
        self.passes: list[list[int]] = []
        self.drawn = 0

    def __iter__(self) -> Iterator[list[int]]:
        sizes: list[int] = []
        self.passes.append(sizes)
        for _ in range(self.steps):
            batch = np.flatnonzero(noise.uniform(self.num_samples) < self.sample_rate).tolist()
            sizes.append(len(batch))
            self.drawn += len(batch)
            yield batch


class Batches:
    """What a round's loader has drawn, and how many per-example gradients each step has summed."""

    def __init__(self) -> None:
        self._dataset: Any = None
        self._poisson: SecretSampler | None = None
        self._sampling: Sampling | None = None
        self._orders: list[list[Any]] = []  # The items of each pass of another sampler.
        self._drawn = self._clipped = self._in_step = self._widest = self._identical = 0
        self._gradients: Counter[tuple[str, ...]] = Counter()

    def poisson(self, original: Any, dataset: Any) -> SecretSampler:
        """Return the sampler to use in place of Opacus's."""
        self._dataset = dataset
        self._poisson = SecretSampler(original)
        return self._poisson

    def recorded(self, loader: DataLoader[Any]) -> SamplerProxy:
        """Return the sampler to use in place of the one that chooses this loader's indices."""
        sampling = self._sampling = Sampling.of(loader)
        self._dataset = loader.dataset
        self._poisson = None
        self._orders = []

        def draw() -> Iterator[Any]:
            order: list[Any] = []
            self._orders.append(order)
            for item in sampling.sampler:
                order.append(list(item) if sampling.yields_batches else item)
                self._drawn += len(item) if sampling.yields_batches else 1
                yield item

        return SamplerProxy(sampling.sampler, draw)

    def add_gradients(self, gradients: Sequence[Tensor], backward_passes: int) -> None:
        """Count each parameter's per-example gradients. Without indices, only equal ones reveal a repeated example."""
        rows = len(gradients[0])
        self._clipped += rows
        self._in_step += rows
        self._widest = max(self._widest, math.ceil(rows / backward_passes))
        if self._clipped > self._rows_drawn:
            examples = (each for each in zip(*gradients, strict=True) if any(part.any() for part in each))
            self._gradients.update(tuple(map(digest_of, each)) for each in examples)

    def end_step(self) -> int:
        """Return the number of gradients in the step."""
        self._identical = max([self._identical, *self._gradients.values()])
        self._gradients.clear()
        size = self._in_step
        self._in_step = 0
        return size

    def releases(self, steps: Sequence[tuple[float, int]]) -> Counter[Release]:
        """Describe steps, each given by its noise multiplier and its size, to the accountant."""
        if not steps:
            return Counter()
        multipliers, sizes = map(list, zip(*steps, strict=True))
        poisson = self._poisson
        rate = 1.0
        if poisson is None or (skipped := _skipped_batches(sizes, poisson.passes)) is None:
            notice(NO_CREDIT)
            copies = self._copies_in_a_step(max(sizes))
        else:
            rate = float(poisson.sample_rate)
            copies = self._copies(range(poisson.num_samples))
            rate = 1 - (1 - rate) ** copies if copies > 1 else rate
            if skipped:  # The other batches are known to have rows, which makes each example more likely.
                notice(SKIPPED)
                rate = min(1.0, rate / (1 - (1 - poisson.sample_rate) ** poisson.num_samples))
                multipliers += [min(multipliers)] * skipped  # Otherwise ε would reveal their number.
        if copies > 1:
            notice(REPEATED.format(copies))
        return Counter(Release(multiplier / copies, rate) for multiplier in multipliers)

    @property
    def _rows_drawn(self) -> int:
        return self._poisson.drawn if self._poisson else self._drawn

    def _copies_in_a_step(self, largest_step: int) -> int:
        """Return the most gradients that one example may have had in one step."""
        if self._clipped > self._rows_drawn:
            notice(UNSEEN)
        if not self._rows_drawn:
            return max(self._identical, 1)
        if self._poisson is not None:
            largest = max(size for sizes in self._poisson.passes for size in sizes)
            copies = self._copies(range(self._poisson.num_samples))
            copies *= math.ceil(largest_step / largest)  # Any example may be in several accumulated batches.
            return max(copies, self._identical, 1)
        assert self._sampling is not None
        passes = [self._sampling.batches(order) or [order] for order in self._orders if order]
        largest = max(len(batch) for batches in passes for batch in batches)
        views = math.ceil(self._widest / largest)  # A script may stack augmented copies of a batch.
        if largest_step > largest:  # It may also run several backward passes on one batch.
            views = max(views, math.ceil(self._clipped / self._drawn))
        span = max(math.ceil(largest_step / (largest * max(views, 1))), 1)  # The batches that a step accumulates.
        windows = (batches[start : start + span] for batches in passes for start in range(len(batches)))
        copies = max(self._copies(index for batch in window for index in batch) for window in windows)
        return max(copies * views * math.ceil(span / max(map(len, passes))), self._identical, 1)

    def _copies(self, indices: Iterable[Any]) -> int:
        """Return how often the most frequent example occurs at these indices of the data set."""
        if isinstance(indices, range) and not isinstance(self._dataset, Subset | ConcatDataset):
            return 1
        return max(Counter(_example(self._dataset, index) for index in indices).values(), default=1)


def _example(dataset: Any, index: Any) -> Hashable:
    """Identify a row by the data set that holds it. Oversampling often lists it twice in a Subset or ConcatDataset."""
    if isinstance(dataset, Subset):
        return _example(dataset.dataset, dataset.indices[index])
    if isinstance(dataset, ConcatDataset):
        part = bisect.bisect_right(dataset.cumulative_sizes, index)
        return _example(dataset.datasets[part], index - (dataset.cumulative_sizes[part - 1] if part else 0))
    return id(dataset), repr(index.tolist() if hasattr(index, "tolist") else index)


def _skipped_batches(steps: Sequence[int], passes: Sequence[Sequence[int]]) -> int | None:
    """Return how many empty batches had no step, or None unless the steps used consecutive batches of each pass.

    A pass may start late and end early, as with `local_steps` or a loader that reads ahead.

    >>> _skipped_batches([2, 3], [[9], [4, 2, 3, 1]]), _skipped_batches([2, 3], [[0, 2, 0, 3, 0]])
    (0, 3)
    >>> _skipped_batches([2, 3], [[2, 1, 3]])
    """
    done = skipped = 0
    for sizes in passes:
        leading = next((index for index, size in enumerate(sizes) if size), len(sizes))
        most, fewest = _match(steps, done, sizes, 0)
        for start in range(leading + 1, len(sizes) - most):
            if (found := _match(steps, done, sizes, start))[0] > most:
                most, fewest = found
        done += most
        skipped += fewest
    return skipped if done == len(steps) else None


def _match(steps: Sequence[int], done: int, sizes: Sequence[int], start: int) -> tuple[int, int]:
    """Return how many further steps the batches from `start` on explain, and how many empty ones they skip."""
    matched = skipped = 0
    for position in range(start, len(sizes)):
        if done + matched < len(steps) and sizes[position] == steps[done + matched]:
            matched += 1
        elif sizes[position]:
            break
        else:
            skipped += 1
    return matched, skipped
