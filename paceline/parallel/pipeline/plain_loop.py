"""GPipe under `model(batch)` and `loss.backward()`.

The stages compute the units, including the head, on micro-batches. Every rank then replays the forward pass on the
whole batch with the joined outputs. The loss is thus computed once on the whole batch, and may have any form.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any

import torch
from torch import Tensor

from paceline.errors import ScriptError
from paceline.model import trees
from paceline.parallel.pipeline import huggingface, randomness
from paceline.parallel.pipeline.stages import StageRunner

GradientScope = Callable[[list[Tensor]], AbstractContextManager[None]]
Backward = Callable[[Sequence[Tensor | None]], list[Tensor | None]]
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


def attach(
    backward: Backward, makers: Sequence[Callable[[], Tensor]], arguments: Any, way: str = "a pipeline"
) -> Sequence[Tensor]:
    """Return the tensors that `makers` create, with a graph that calls `backward` and continues into `arguments`."""
    anchor = torch.empty(0, requires_grad=True, device="cpu")
    return _PipelineBackward.apply(backward, makers, way, anchor, *trees.differentiable(arguments)) if makers else ()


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


class _PipelineBackward(torch.autograd.Function):
    """Represents all stages in the script's graph. `anchor` makes the outputs differentiable."""

    @staticmethod
    def forward(ctx: Any, backward: Any, makers: Any, way: str, anchor: Tensor, *inputs: Tensor) -> tuple[Tensor, ...]:
        ctx.run_backward, ctx.way = backward, way
        ctx.set_materialize_grads(False)
        return tuple(make() for make in makers)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor | None) -> tuple[Tensor | None, ...]:
        if torch.is_grad_enabled() or not torch.autograd._is_checkpoint_valid():
            what = f"{ctx.way} does not support torch.autograd.grad(), backward(inputs=...) or create_graph=True"
            raise ScriptError(what, f"call loss.backward(), or train without {ctx.way}")
        if ctx.run_backward is None:
            what = f"{ctx.way} cannot run backward twice for one forward pass, even with retain_graph=True"
            raise ScriptError(what, "add the losses and call backward() once")
        backward, ctx.run_backward = ctx.run_backward, None
        return None, None, None, None, *backward(gradients)
