"""Run this machine's rows of a call, and give the script the output of the whole batch.

All machines then compute the same loss from it, and each takes its rows of the gradient back through the model.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate, pairwise
from typing import Any

import torch
from torch import Tensor, nn

from paceline.errors import ModelError
from paceline.model import trees
from paceline.model.random_states import torch_preserved
from paceline.parallel.divided.division import Division, Rule, describe_terms, mean_shares, weighted_mean
from paceline.parallel.divided.path_guard import PathGuard
from paceline.parallel.model_state import ModelState
from paceline.parallel.pass_observer import PassObserver, Term
from paceline.parallel.sharing import comparison, huggingface, micro_batches, outputs, randomness, script_graph
from paceline.parallel.sharing.deliveries import Deliveries
from paceline.parallel.sharing.lazy_tensor import LazyTensor, meta
from paceline.parallel.sharing.messages import LinkChannel
from paceline.parallel.sharing.micro_batches import Workload, take_rows

LOSSES = "losses"
"""The topic on which the losses of `worker.backward` travel beside the gradients."""


def divide_rows(rows: int, shares: Sequence[float]) -> list[slice]:
    """Return consecutive ranges in proportion to `shares`, with at least one row each.

    >>> [part.stop - part.start for part in divide_rows(16, (13, 3)) + divide_rows(2, (13, 3))]
    [13, 3, 1, 1]
    """
    ends = [0]
    for index, total in enumerate(accumulate(shares)):
        ends.append(min(max(round(rows * total / sum(shares)), ends[-1] + 1), rows - len(shares) + index + 1))
    return [slice(*pair) for pair in pairwise(ends)]


@contextlib.contextmanager
def _own_stream(seed: int, device: torch.device) -> Iterator[None]:
    """Draw other dropout masks than the other machines do, and leave the script's stream equal on all."""
    with torch_preserved(device):
        randomness.seed_own_stream(seed, device)
        yield


def run_forward(
    model: nn.Module,
    work: Workload,
    division: Division,
    guard: PathGuard,
    deliveries: Deliveries,
    arguments: Any,
    summed: script_graph.GradientScope,
) -> Any:
    """Return the model's output for the whole batch. `work.parts` has each machine's rows.

    Args:
        arguments: The script's arguments, of which `work.batch` is a detached copy.
        summed: Surrounds the backward pass, and sums the gradients over the machines.

    Raises:
        PathChanged: The division does not hold for this pass.
    """
    channel = deliveries.channel
    rank, rules, before = channel.rank, division.rules, ModelState(model).copy_values()
    batch = take_rows(work.batch, division.batched, work.parts[rank])
    with _own_stream(work.seed + rank, channel.device), PassObserver() as observer:
        output = work.function(batch)
    leaves = trees.leaves(output := huggingface.without_caches(output))
    tensors = {index: leaf for index, leaf in enumerate(leaves) if isinstance(leaf, Tensor)}
    terms = {index: observer.terms(leaf) for index, leaf in tensors.items()}
    own = [
        (outputs.small_or_placeholder(leaf), leaf.requires_grad, *describe_terms(terms[index]))
        for index, leaf in tensors.items()
    ]
    flags, by_rank = zip(*channel.all_gather((guard.is_new(observer) or len(leaves) != len(rules), own)), strict=True)
    if any(flags):
        guard.check(work, before)
    parts = {
        index: _Output(deliveries, rules[index], tensors[index], terms[index], column)
        for index, column in zip(tensors, zip(*by_rank, strict=True), strict=True)
    }
    trained = [each for each in parts.values() if each.requires_grad]

    def backward(gradients: Sequence[Tensor | None]) -> list[Tensor | None]:
        inputs = trees.differentiable(work.batch)
        with summed(inputs), torch.autocast(channel.device.type, enabled=False):
            pairs = [
                pair for each, gradient in zip(trained, gradients, strict=True) for pair in each.take_roots(gradient)
            ]
            script_graph.differentiate([root for root, _ in pairs], [gradient for _, gradient in pairs])
        return [tensor.grad for tensor in inputs]

    attached = script_graph.attach(backward, [each.joined for each in trained], arguments, "a divided batch")
    joined = dict(zip(trained, attached, strict=True))
    values = {index: joined[each] if each in joined else each.joined() for index, each in parts.items()}
    return trees.with_leaves(output, [values.get(index, leaf) for index, leaf in enumerate(leaves)])


class _Output:
    """One tensor of the model's output. `by_rank` has what each machine has sent about its part."""

    def __init__(
        self, deliveries: Deliveries, rule: Rule, own: Tensor, terms: list[Term], by_rank: Sequence[Any]
    ) -> None:
        self._sent, have_graphs, self._values, self._counts = zip(*by_rank, strict=True)
        if rule == "mean" and (not terms or len(set(map(len, self._counts))) > 1):
            raise _changed_output_error()
        self.requires_grad = any(have_graphs)
        self._deliveries, self._channel = deliveries, deliveries.channel
        self._rule, self._own, self._terms = rule, own, terms

    def joined(self) -> Tensor:
        """Return a new tensor without a graph. A large one is sent when the script first uses it."""
        channel, rule, own = self._channel, self._rule, self._own.detach()
        if rule == "mean":
            return weighted_mean(self._values, self._counts).to(own.device, own.dtype)
        if all(isinstance(each, Tensor) for each in self._sent):
            return _join(rule, [each.to(own.device) for each in self._sent])
        shape = list(own.shape)
        if isinstance(rule, int):
            shape[rule] = sum(each.shape[rule] for each in self._sent)
        values = self._deliveries.fetched(lambda: _join(rule, channel.all_gather(own)))
        return LazyTensor(values, meta(shape, own.dtype), channel.device)

    def take_roots(self, gradient: Tensor | None) -> list[tuple[Tensor, Tensor]]:
        """Return this machine's tensors with their gradients, and let go of their graphs."""
        rule, rank, own, terms = self._rule, self._channel.rank, self._own, self._terms
        self._own, self._terms = own.new_empty(0), []
        if gradient is None or not own.requires_grad or (rule == "same" and rank):
            return []
        if rule == "mean":
            shares = [mean_shares(counts)[rank] for counts in zip(*self._counts, strict=True)]
            pairs = [(term, share) for term, share in zip(terms, shares, strict=True) if term.mean.requires_grad]
            return [(term.mean, gradient.to(term.mean) * (term.factor * share)) for term, share in pairs if share]
        if isinstance(rule, int):
            gradient = gradient.split([each.shape[rule] for each in self._sent], rule)[rank]
        return [(own, gradient)]


def _join(rule: Rule, parts: Sequence[Tensor]) -> Tensor:
    others = {tuple(size for dim, size in enumerate(part.shape) if dim != rule) for part in parts}
    if len(others) > 1 or (rule == "same" and not all(_is_same(parts[0], each) for each in parts)):
        raise _changed_output_error()
    if isinstance(rule, int):
        return torch.cat(tuple(parts), rule)
    return parts[0].clone() if rule == "same" else torch.stack(tuple(parts)).sum(0, dtype=parts[0].dtype)


def _is_same(one: Tensor, other: Tensor) -> bool:
    """Unlike machines round differently, which may change an element near zero by more than its own size."""
    if not one.is_floating_point():
        return torch.allclose(one, other, comparison.OUTPUT_TOLERANCE)
    return comparison.is_close(
        one, other, comparison.HALF_TOLERANCE if one.itemsize < 4 else comparison.OUTPUT_TOLERANCE
    )


def _changed_output_error() -> ModelError:
    return ModelError(
        "the model's outputs for the parts of this batch do not combine as they did in the trial passes",
        "return one row for each example, or sums and means; or set `pipeline` to the number of machines",
    )


def run_loss(
    model: nn.Module,
    work: Workload,
    division: Division,
    guard: PathGuard,
    channel: LinkChannel,
    count: int,
    summed: script_graph.GradientScope,
    scale: Callable[[Tensor], Tensor],
) -> Tensor:
    """Accumulate the gradient of a batch's mean loss in `count` passes on each machine, and return that loss.

    `work.parts` has each machine's rows. Raises PathChanged before any gradient exists.
    """
    ranges = [
        [slice(own.start + part.start, own.start + part.stop) for part in micro_batches.divide(rows, min(count, rows))]
        for own in work.parts
        for rows in [own.stop - own.start]
    ]
    weights = [[work.weigh(division.batched, rows) for rows in own] for own in ranges]
    total, before = sum(map(sum, weights)), ModelState(model).copy_values()
    shares = [weight / (total or 1) for weight in weights[channel.rank]]
    batches = (take_rows(work.batch, division.batched, rows) for rows in ranges[channel.rank])
    with _own_stream(work.seed + channel.rank, channel.device):
        with PassObserver() as observer:
            first = [work.function(next(batches))]
        if any(channel.all_gather(guard.is_new(observer))):
            guard.check(work, before)
        own = []
        with summed(trees.differentiable(work.batch)):
            for share in shares:
                loss = first.pop() if first else work.function(next(batches))
                if share or not total:  # A mean of no tokens is NaN.
                    own.append(loss.detach() * share)
                    with torch.autocast(channel.device.type, enabled=False):
                        torch.autograd.backward(scale(loss * share))
            channel.broadcast(own, channel.rank, LOSSES)
    by_rank = [own if rank == channel.rank else channel.receive(rank, LOSSES) for rank in range(channel.mesh.size)]
    return torch.stack([loss for each in by_rank for loss in each]).sum(0)
