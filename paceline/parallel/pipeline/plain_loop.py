"""GPipe under `model(batch)` and `loss.backward()`.

The stages compute the units, including the head, on micro-batches. Every rank then replays the forward pass on the
whole batch with the joined outputs. The loss is thus computed once on the whole batch, and may have any form.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from paceline.model import trees
from paceline.model.trees import Placeholder
from paceline.parallel.pipeline.stages import StageRunner
from paceline.parallel.sharing import huggingface, randomness
from paceline.parallel.sharing.messages import Channel
from paceline.parallel.sharing.outputs import GradientScope, attach, differentiate, lazy_output, small_or_placeholder

Layout = list[tuple[int | None, list[int]]]


def run_forward(runner: StageRunner, arguments: Any, summed_gradients: GradientScope) -> Any:
    """Return the model's output on every rank, with a graph that runs the backward schedule.

    Args:
        runner: Has a workload whose batch is a detached copy of `arguments`.
        arguments: The script's arguments, which may have a graph of their own.
        summed_gradients: Surrounds the backward schedule, and sums the given leaves' gradients over the stages.
    """
    runner.run("forward")
    layout = gradient_layout(runner)
    joined = runner.channel.broadcast(join_results(runner), runner.stages[-1].rank)

    def backward(gradients: Sequence[Tensor | None]) -> list[Tensor | None]:
        set_gradients(runner, layout, gradients)  # All ranks have computed the same, so the last stage uses its own.
        inputs = trees.differentiable(runner.work.batch)
        with summed_gradients(inputs):
            runner.run("backward")
        return [tensor.grad for tensor in inputs]

    attached = iter(attach(backward, [tensor.detach for tensor in trees.differentiable(joined)], arguments))
    joined = trees.map_tensors(lambda tensor: next(attached) if tensor.requires_grad else tensor, joined)
    with randomness.preserved(runner.channel.device):
        output = runner.replay(arguments, 0, joined, None)
    huggingface.invalidate_caches(output)
    return output


def run_forward_on_last_stage(runner: StageRunner, arguments: Any, summed_gradients: GradientScope) -> Any:
    """Like `run_forward`, for a plan with a self-contained end."""
    channel, owner = runner.channel, runner.stages[-1].rank
    runner.run("forward")
    layout, joined = gradient_layout(runner), join_results(runner)
    output = message = None
    if channel.rank == owner:
        with randomness.preserved(channel.device):
            output = huggingface.without_caches(runner.replay(runner.work.batch, 0, joined, None))
        flags = [tensor.requires_grad for tensor in trees.tensors(output)]
        message = trees.map_tensors(small_or_placeholder, output), flags
    skeleton, flags = channel.broadcast(message, owner)
    computed: Sequence[Tensor | None] = trees.tensors(output) if channel.rank == owner else [None] * len(flags)
    sent = [leaf for leaf in trees.leaves(skeleton) if isinstance(leaf, Tensor | Placeholder)]
    makers = [functools.partial(_make_output, channel, owner, *pair) for pair in zip(sent, computed, strict=True)]
    roots = [tensor for tensor, flag in zip(computed, flags, strict=True) if flag]
    leaves = trees.differentiable(joined)

    def backward(gradients: Sequence[Tensor | None]) -> list[Tensor | None]:
        inputs = trees.differentiable(runner.work.batch)
        with summed_gradients(inputs):
            with torch.autocast(channel.device.type, enabled=False):
                differentiate(roots, gradients)
            set_gradients(runner, layout, [leaf.grad for leaf in leaves])
            del roots[:], leaves[:]
            runner.run("backward")
        return [tensor.grad for tensor in inputs]

    attached = iter(attach(backward, [make for make, flag in zip(makers, flags, strict=True) if flag], arguments))
    tensors = iter([next(attached) if flag else make() for make, flag in zip(makers, flags, strict=True)])
    return trees.map_leaves(lambda leaf: next(tensors) if isinstance(leaf, Tensor | Placeholder) else leaf, skeleton)


def _make_output(channel: Channel, owner: int, sent: Tensor | Placeholder, computed: Tensor | None) -> Tensor:
    """Return a new tensor, which the script may change without affecting the backward pass."""
    if isinstance(sent, Tensor):
        return sent.detach().clone()
    value = None if computed is None else computed.detach()

    def collect() -> Tensor:
        values: Tensor = channel.broadcast(value, owner)
        return values.clone(memory_format=torch.contiguous_format) if values is value else values

    return lazy_output(channel, sent, collect)


def join_results(runner: StageRunner) -> list[Any]:
    """Take the units' outputs for the whole batch, as leaves of a new graph. Only the last stage has any."""
    columns = zip(runner.plan.calls, zip(*runner.results, strict=True), strict=False)
    joined: list[Any] = trees.detach([call.join(outputs) for call, outputs in columns])
    runner.results.clear()
    return joined


def set_gradients(runner: StageRunner, layout: Layout, gradients: Sequence[Tensor | None]) -> None:
    """Divide the gradients of the joined outputs among the micro-batches."""
    parts = [_divide(gradient, *entry) for gradient, entry in zip(gradients, layout, strict=False)]
    runner.gradients = {index: [part[index] for part in parts] for index in range(len(runner.work.parts))}


def gradient_layout(runner: StageRunner) -> Layout:
    """Return each differentiable result's batch dimension and sizes. Only the last stage has results."""
    layout = []
    for call, outputs in zip(runner.plan.calls, zip(*runner.results, strict=True), strict=False):
        for index, parts in enumerate(zip(*map(trees.leaves, outputs), strict=True)):
            if trees.differentiable(parts):
                dim = call.batch_dims.get(index)
                layout.append((dim, [0 if dim is None else part.shape[dim] for part in parts]))
    return layout


def _divide(gradient: Tensor | None, dim: int | None, sizes: list[int]) -> Sequence[Tensor | None]:
    """Invert `Call.join`, which takes a value without a batch dimension from the first micro-batch."""
    return [gradient, *[None] * (len(sizes) - 1)] if gradient is None or dim is None else gradient.split(sizes, dim)
