"""Run this machine's rows of a call, and give the script the output of the whole batch.

All machines then compute the same loss from it, and each takes its rows of the gradient back through the model.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate, pairwise
from typing import Any

import torch
from torch import Tensor

from paceline.errors import ModelError
from paceline.model import trees
from paceline.model.random_states import torch_preserved
from paceline.model.trees import Placeholder
from paceline.parallel.divided.division import UNDIVIDED, Division, Rule, mean_shares, weighted_mean
from paceline.parallel.divided.means import MeanCounts
from paceline.parallel.pipeline import huggingface, micro_batches, plain_loop, randomness, remote_outputs
from paceline.parallel.pipeline.messages import LinkChannel
from paceline.parallel.pipeline.micro_batches import Workload, take_rows

LOSSES = "losses"
"""The topic on which the losses of `worker.backward` travel beside the gradients."""


def divide_rows(rows: int, shares: Sequence[int]) -> list[slice]:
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
        randomness.seed_torch(seed, device)
        yield


def run_forward(
    work: Workload, division: Division, channel: LinkChannel, arguments: Any, summed: plain_loop.GradientScope
) -> Any:
    """Return the model's output for the whole batch. `work.parts` has each machine's rows.

    Args:
        arguments: The script's arguments, of which `work.batch` is a detached copy.
        summed: Surrounds the backward pass, and sums the gradients over the machines.

    Raises:
        ModelError: The output does not combine as it did in the trial passes.
    """
    rank, rules, means = channel.rank, division.rules, MeanCounts()
    batch = take_rows(work.batch, division.batched, work.parts[rank])
    with _own_stream(work.seed + rank, channel.device), means if "mean" in rules else contextlib.nullcontext():
        output = huggingface.without_caches(work.function(batch))
    leaves = trees.leaves(output)
    if len(leaves) != len(rules):
        raise _changed_output_error()
    positions = [index for index, leaf in enumerate(leaves) if isinstance(leaf, Tensor)]
    own = [
        (remote_outputs.small_or_placeholder(leaves[index]), means.of(leaves[index]), leaves[index].requires_grad)
        for index in positions
    ]
    columns = zip(positions, zip(*channel.all_gather(own), strict=True), strict=True)
    parts = {
        index: _Output(channel, rules[index], leaves[index], *zip(*column, strict=True)) for index, column in columns
    }
    trained = [each for each in parts.values() if each.requires_grad]

    def backward(gradients: Sequence[Tensor | None]) -> list[Tensor | None]:
        inputs = trees.differentiable(work.batch)
        with summed(inputs), torch.autocast(channel.device.type, enabled=False):
            own = [each.own_gradient(gradient) for each, gradient in zip(trained, gradients, strict=True)]
            remote_outputs.differentiate([each.take_root() for each in trained], own)
        return [tensor.grad for tensor in inputs]

    attached = plain_loop.attach(backward, [each.joined for each in trained], arguments, "a divided batch")
    joined = dict(zip(trained, attached, strict=True))
    values = {index: joined[each] if each in joined else each.joined() for index, each in parts.items()}
    return trees.with_leaves(output, [values.get(index, leaf) for index, leaf in enumerate(leaves)])


class _Output:
    """One tensor of the model's output. `sent` has each machine's part, or only the shape of a large one."""

    def __init__(
        self,
        channel: LinkChannel,
        rule: Rule,
        own: Tensor,
        sent: Sequence[Any],
        counts: Sequence[float | None],
        have_graphs: Sequence[bool],
    ) -> None:
        if rule == "mean" and None in counts:
            raise _changed_output_error()
        self.requires_grad = any(have_graphs)
        self._channel, self._rule, self._sent = channel, rule, sent
        self._own: Tensor | None = own
        self._shares = mean_shares([count or 0.0 for count in counts])

    def joined(self) -> Tensor:
        """Return a new tensor without a graph. A large one is sent when the script first uses it."""
        assert self._own is not None
        channel, rule, own = self._channel, self._rule, self._own.detach()
        if all(isinstance(each, Tensor) for each in self._sent):
            return _join(rule, self._shares, [each.to(own.device) for each in self._sent])
        shape = list(own.shape)
        if isinstance(rule, int):
            shape[rule] = sum(each.shape[rule] for each in self._sent)
        join = functools.partial(_join, rule, self._shares)
        return remote_outputs.lazy_output(channel, Placeholder(shape, own.dtype), lambda: join(channel.all_gather(own)))

    def take_root(self) -> Tensor | None:
        root, self._own = self._own, None
        return root if root is not None and root.requires_grad else None

    def own_gradient(self, gradient: Tensor | None) -> Tensor | None:
        rule, rank = self._rule, self._channel.rank
        if gradient is None or rule == "sum":
            return gradient
        if rule == "same":
            return None if rank else gradient
        if rule == "mean":
            return gradient * self._shares[rank] if self._shares[rank] else None
        return gradient.split([each.shape[rule] for each in self._sent], rule)[rank]


def _join(rule: Rule, shares: Sequence[float], parts: Sequence[Tensor]) -> Tensor:
    if rule == "mean":
        return weighted_mean(parts, shares)
    others = {tuple(size for dim, size in enumerate(part.shape) if dim != rule) for part in parts}
    if len(others) > 1 or (rule == "same" and not all(torch.allclose(parts[0], each, 1e-3) for each in parts)):
        raise _changed_output_error()
    if rule == "same":
        return parts[0].clone()
    return torch.stack(tuple(parts)).sum(0, dtype=parts[0].dtype) if rule == "sum" else torch.cat(tuple(parts), rule)


def _changed_output_error() -> ModelError:
    return ModelError(
        "the model's outputs for the parts of this batch do not combine as they did for the first batch",
        f"return one row for each example, or one mean or sum; or set `pipeline`, or {UNDIVIDED}",
    )


def run_loss(
    work: Workload,
    batched: Sequence[int],
    channel: LinkChannel,
    count: int,
    summed: plain_loop.GradientScope,
    scale: Callable[[Tensor], Tensor],
) -> Tensor:
    """Accumulate the gradient of a batch's mean loss in `count` passes on each machine, and return that loss.

    `work.parts` has each machine's rows.
    """
    ranges = [
        [slice(own.start + part.start, own.start + part.stop) for part in micro_batches.divide(rows, min(count, rows))]
        for own in work.parts
        for rows in [own.stop - own.start]
    ]
    weights = [[work.weigh(batched, rows) for rows in own] for own in ranges]
    total, losses = sum(map(sum, weights)), []
    with summed(trees.differentiable(work.batch)), _own_stream(work.seed + channel.rank, channel.device):
        for rows, weight in zip(ranges[channel.rank], weights[channel.rank], strict=True):
            if weight or not total:  # A mean of no tokens is NaN.
                losses.append(work.function(take_rows(work.batch, batched, rows)) * (weight / (total or 1)))
                with torch.autocast(channel.device.type, enabled=False):
                    torch.autograd.backward(scale(losses[-1]))
        channel.broadcast([loss.detach() for loss in losses], channel.rank, LOSSES)
    own = [loss.detach() for loss in losses]
    by_rank = [own if rank == channel.rank else channel.receive(rank, LOSSES) for rank in range(channel.mesh.size)]
    return torch.stack([loss for each in by_rank for loss in each]).sum(0)
