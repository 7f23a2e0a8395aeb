"""GPipe under `model(batch)` and `loss.backward()`.

The stages compute the units, including the head, on micro-batches. Every rank then replays the forward pass on the
whole batch with the joined outputs. The loss is thus computed once on the whole batch, and may have any form.
"""

import contextlib
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from paceline.model import trees
from paceline.split.pipeline.stages import StageRunner
from paceline.split.sharing import huggingface, outputs, randomness, script_graph
from paceline.split.sharing.outputs import Forecast, Handover, Summary
from paceline.split.sharing.script_graph import CollectedCall, GradientScope, attach
from paceline.split.sharing.shared_model import Call, SharedModel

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
        runner.channel.loss_record.add(gradients)
        # All ranks have computed the same, so the last stage uses its own. The script may hold and overwrite them.
        set_gradients(runner, layout, trees.map_tensors(Tensor.clone, gradients) if layout else ())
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


def run_forward_on_last_stage(
    shared: SharedModel, runner: StageRunner, call: Call, forecast: Forecast, summed_gradients: GradientScope
) -> Any:
    """Like `run_forward`, for a plan with a self-contained end. The other ranks need not wait for that end."""
    channel = runner.channel
    owner = runner.stages[-1].rank
    state = forecast.state
    inputs = trees.differentiable(runner.work.batch)
    shapes = outputs.shapes_of(call.arguments)
    runner.run("forward")
    layout = gradient_layout(runner)
    joined = join_results(runner)
    roots: list[Tensor] = []
    leaves: list[Tensor] | None = trees.differentiable(joined)

    def backward(gradients: dict[int, Tensor], *_: Any) -> list[Tensor | None]:
        nonlocal leaves
        if (own := leaves) is None:
            raise script_graph.second_backward_error("a pipeline")
        channel.loss_record.add(gradients[index] for index in sorted(gradients))
        pairs = [(roots[index], script_graph.plain(each)) for index, each in gradients.items() if roots]
        leaves = None
        with summed_gradients(inputs):
            with (
                shared.gradients.computing(),
                runner.around_backward(),
                torch.autocast(channel.device.type, enabled=False),
            ):
                script_graph.differentiate([root for root, _ in pairs], [gradient for _, gradient in pairs])
            set_gradients(runner, layout, [leaf.grad for leaf in own])
            del roots[:], own[:], pairs[:]
            runner.run("backward")
        return [tensor.grad for tensor in inputs]

    def attach_to_inputs(makers: Sequence[Callable[[], Tensor]], indices: Sequence[int]) -> Sequence[Tensor]:
        def on_gradients(found: Sequence[Tensor | None]) -> list[Tensor | None]:
            return backward({index: each for index, each in zip(indices, found, strict=True) if each is not None})

        return attach(on_gradients, makers, call.arguments)

    def learn(summary: Summary) -> Summary:
        forecast.learn(state, shapes, summary)
        return summary

    collected = CollectedCall("a pipeline", backward, forecast.expect_large_gradients)
    graph = attach_to_inputs if inputs else shared.collector.for_call(collected)
    handover = Handover(shared.deliveries, owner, graph)
    if channel.rank == owner:
        with (
            randomness.preserved(channel.device),
            shared.stage_graphs.building("the code after the last block"),
            (observer := forecast.observer()) or contextlib.nullcontext(),
        ):
            output = runner.replay(runner.work.batch, 0, joined, None)
        roots += trees.tensors(output)
        shared.deliveries.send(summary := learn(Summary.of(output, observer is None or not observer.has_read)))
        return handover.build(summary, output)
    if inputs or not call.is_training or (expected := forecast.predict(shapes)) is None:
        return handover.build(shared.deliveries.expect(owner, learn).result())
    delivery = shared.deliveries.expect(owner, lambda summary: outputs.check_foreseen(*expected, learn(summary)))
    return handover.build_ahead(*expected, delivery)


def join_results(runner: StageRunner) -> list[Any]:
    """Take the units' outputs for the whole batch, as leaves of a new graph. Only the last stage has any."""
    columns = zip(runner.plan.calls, zip(*runner.results, strict=True), strict=False)
    joined: list[Any] = trees.detach([call.join(parts) for call, parts in columns])
    runner.results.clear()
    return joined


def set_gradients(runner: StageRunner, layout: Layout, gradients: Sequence[Tensor | None]) -> None:
    """Divide the gradients of the joined outputs among the micro-batches."""
    parts = [_divide(gradient, *entry) for gradient, entry in zip(gradients, layout, strict=False)]
    runner.gradients = {index: [part[index] for part in parts] for index in range(len(runner.work.parts))}


def gradient_layout(runner: StageRunner) -> Layout:
    """Return each differentiable result's batch dimension and sizes. Only the last stage has results."""
    layout = []
    for call, results in zip(runner.plan.calls, zip(*runner.results, strict=True), strict=False):
        for index, parts in enumerate(zip(*map(trees.leaves, results), strict=True)):
            if trees.differentiable(parts):
                dim = call.batch_dims.get(index)
                layout.append((dim, [0 if dim is None else part.shape[dim] for part in parts]))
    return layout


def _divide(gradient: Tensor | None, dim: int | None, sizes: list[int]) -> Sequence[Tensor | None]:
    """Invert `Call.join`, which takes a value without a batch dimension from the first micro-batch."""
    return [gradient, *[None] * (len(sizes) - 1)] if gradient is None or dim is None else gradient.split(sizes, dim)
