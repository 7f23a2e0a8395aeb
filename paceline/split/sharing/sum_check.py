"""Check that the machines' gradient sum is the sum of what autograd has computed on each of them.

A fault in the sum leaves the machines equal to each other, so no comparison between them shows it. Each machine
therefore notes a few elements of every gradient that autograd accumulates. These travel with its terms, and must add
up to the same elements of the sum. Rounding has a strict bound for single elements, so it causes no false alarm.
"""

import contextlib
import functools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence

import torch
from msgspec import Struct
from torch import Tensor

from paceline.model.tensor_bytes import own_hook
from paceline.utils.torch_private import backward_hooks, post_accumulate_grad_hooks

ELEMENTS = 8
"""The size of a gradient's sample."""

ROTATING_LEAVES = 2
"""Every sum checks so many leaves, in turn. Sums 1, 2, 4, 8 and so on check all."""


class Sample(Struct, array_like=True):
    """Some elements of the gradients that one leaf has received on one machine.

    Attributes:
        sums: By element, the sum of the gradients.
        magnitudes: By element, the sum of their absolute values.
        count: The number of gradients.
    """

    sums: list[float]
    magnitudes: list[float]
    count: int


Samples = dict[int, Sample]
"""By the index of a leaf."""


class SumCheck:
    """Call `begin` for each sum, run its backward passes inside `watching`, and then exchange and `verify` the samples.

    Args:
        on_mismatch: Gets the index of a leaf whose sum is wrong.
    """

    def __init__(self, on_mismatch: Callable[[int], object]) -> None:
        self._on_mismatch = on_mismatch
        self._sums = 0
        self._is_paused = False
        self._accumulated: dict[int, list[Tensor]] = {}
        """For each checked leaf, the samples of the gradients that have been added to its term."""
        self._arrived: dict[int, Tensor] = {}
        """The sample of each leaf's latest gradient. That of `torch.autograd.grad` is never accumulated."""

    def begin(self, leaves: Mapping[int, Tensor]) -> None:
        """Choose the leaves that this sum checks."""
        self._sums += 1
        indices = list(leaves)
        if indices and self._sums.bit_count() > 1:
            first = self._sums * ROTATING_LEAVES
            indices = [indices[each % len(indices)] for each in range(first, first + ROTATING_LEAVES)]
        self._accumulated = {index: [] for index in indices if leaves[index].is_floating_point()}

    def end(self) -> None:
        """Forget the current sum."""
        self._accumulated = {}
        self._arrived = {}

    @contextlib.contextmanager
    def watching(self, leaves: Mapping[int, Tensor]) -> Iterator[None]:
        """Sample the gradients that arise in the block. It registers no hooks, because the ways count those."""
        with contextlib.ExitStack() as hooks:
            for index in self._accumulated.keys() & leaves.keys():
                for table, method in zip(_hook_tables(leaves[index]), (self._on_gradient, self._on_added), strict=True):
                    hook = own_hook(functools.partial(method, index))
                    table[hook] = hook
                    hooks.callback(table.pop, hook, None)
            yield

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Surround a backward pass whose gradients do not enter the sum."""
        was_paused = self._is_paused
        self._is_paused = True
        try:
            yield
        finally:
            self._is_paused = was_paused

    def _on_gradient(self, index: int, gradient: Tensor | None) -> None:
        if gradient is None or self._is_paused:
            self._arrived.pop(index, None)
        elif gradient.is_sparse:
            self._accumulated.pop(index, None)  # Making it dense would cost more than the pass.
        else:
            self._arrived[index] = sample_of(gradient).clone()

    def _on_added(self, index: int, _leaf: Tensor) -> None:
        sample = self._arrived.pop(index, None)
        if sample is not None and index in self._accumulated:
            self._accumulated[index].append(sample)

    def own_samples(self) -> Samples:
        """Return what the other machines need for `verify`."""
        samples = {}
        for index, gradients in self._accumulated.items():
            rows = torch.stack(gradients).cpu().double() if gradients else torch.zeros(0, 0, device="cpu")
            samples[index] = Sample(rows.sum(0).tolist(), rows.abs().sum(0).tolist(), len(gradients))
        return samples

    def verify(self, totals: Mapping[int, Tensor], by_machine: Sequence[Samples]) -> None:
        """Compare the sums with all machines' samples."""
        for index in sorted(set(totals).intersection(*by_machine)):
            samples = [each[index] for each in by_machine if each[index].count]
            if samples and not _is_sum_of(totals[index], samples):
                self._on_mismatch(index)


def _is_sum_of(total: Tensor, samples: Sequence[Sample]) -> bool:
    precision = torch.finfo(total.dtype)
    additions = sum(each.count for each in samples)
    for element, found in enumerate(sample_of(total).tolist()):
        expected = sum(each.sums[element] for each in samples)
        magnitude = sum(each.magnitudes[element] for each in samples)
        bound = 2 * additions * (precision.eps * magnitude + precision.tiny)
        # A fused kernel may write `.grad` itself, and give autograd zeros. An overflow is the loss scaler's business.
        if magnitude and math.isfinite(found) and abs(found - expected) > bound:
            return False
    return True


def sample_of(gradient: Tensor) -> Tensor:
    """Return the same few elements of any dense tensor of this size, perhaps as a view."""
    stride = gradient.numel() // ELEMENTS | 1  # An even one would often meet a single column.
    return gradient.detach().reshape(-1)[::stride][:ELEMENTS]


def _hook_tables(leaf: Tensor) -> tuple[dict[object, object], dict[object, object]]:
    """Return the hooks that run before and after an accumulation. The first registration creates each table."""
    if backward_hooks(leaf) is None:
        leaf.register_hook(own_hook(lambda _: None)).remove()
    if post_accumulate_grad_hooks(leaf) is None:
        leaf.register_post_accumulate_grad_hook(own_hook(lambda _: None)).remove()
    return backward_hooks(leaf), post_accumulate_grad_hooks(leaf)
