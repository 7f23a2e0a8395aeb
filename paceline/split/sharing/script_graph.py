"""Represent the machines' work in the script's autograd graph, and collect the gradients that reach it."""

import functools
import itertools
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any, NamedTuple

import torch
from torch import Tensor

from paceline.errors import ScriptError
from paceline.model import trees
from paceline.model.passes.known_code import is_known_function
from paceline.split.mesh import RankMesh
from paceline.split.sharing.delays import nodes_of, walk_graph
from paceline.split.sharing.lazy_tensor import LazyTensor, with_values
from paceline.split.whole import reach
from paceline.utils.torch_private import (
    current_graph_task_id,
    custom_function_of,
    is_checkpoint_valid,
    is_graph_kept,
    queue_callback,
)

GradientScope = Callable[[list[Tensor]], AbstractContextManager[None]]
Backward = Callable[[Sequence[Tensor | None]], list[Tensor | None]]
Attach = Callable[[Sequence[Callable[[], Tensor]], Sequence[int]], Sequence[Tensor]]
"""Takes functions that create tensors, and their indices among an output's. Returns the tensors with a graph."""

FREED_GRAPH = "Trying to backward through the graph a second time. Specify retain_graph=True."


class CollectedCall(NamedTuple):
    """What the `Collector` does with the gradients of one call's outputs.

    Attributes:
        way: Its name in errors.
        backward: Gets the gradients by their outputs' indices, and whether the script keeps the graph.
        on_large_gradient: Is called if the script differentiates more than scalars.
        replay: Computes the call on this machine, and returns its output's tensors with their real graph. It gets
            the script's `create_graph`.
    """

    way: str
    backward: Callable[[dict[int, Tensor], bool], object]
    on_large_gradient: Callable[[], object]
    replay: Callable[[bool], Sequence[Tensor]] | None = None


Collected = dict[int, tuple[CollectedCall, dict[int, Tensor]]]
"""By the number of a call, the gradients of its outputs."""


class Collector:
    """Gives outputs a graph that only collects their gradients, and starts their passes when the script's has ended.

    The outputs of one call can thus get their graphs at different times, as their shapes arrive.
    """

    def __init__(self) -> None:
        self._numbers = itertools.count()
        self._by_task: dict[int, Collected] = {}
        self._captured: Collected | None = None

    def for_call(self, call: CollectedCall) -> Attach:
        number = next(self._numbers)
        anchor = reach.anchor()

        def collect(indices: Sequence[int], gradients: Sequence[Tensor | None]) -> list[Tensor | None]:
            if all(each is None for each in gradients):
                return []
            is_captured = self._captured is not None and call.replay is not None
            collected = self._captured if is_captured else self._of_current_task(call.way)
            assert collected is not None
            _, found = collected.setdefault(number, (call, {}))
            found.update({index: each for index, each in zip(indices, gradients, strict=True) if each is not None})
            if any(each.ndim for each in found.values()):
                call.on_large_gradient()
            return []

        return lambda makers, indices: _attached(functools.partial(collect, indices), makers, anchor)

    def grad(self, outputs: Any, inputs: Sequence[Tensor], **options: Any) -> Sequence[Tensor | None]:
        """Carry out `torch.autograd.grad` with `allow_unused`. Every machine replays the calls that it reaches."""
        self._captured = captured = Collected()
        try:
            found = reach.grad(outputs, [*inputs, *reach.all_anchors()], **options)[: len(inputs)]
        finally:
            self._captured = None
        for _, (call, gradients) in sorted(captured.items()):
            assert call.replay is not None
            with torch.set_grad_enabled(options["create_graph"]):
                given = list(map(with_values, gradients.values()))
            roots = list(map(call.replay(options["create_graph"]).__getitem__, gradients))
            with torch.set_grad_enabled(options["create_graph"]):
                terms = reach.grad(roots, inputs, **options | {"grad_outputs": given})
                found = list(map(reach.add_terms, found, terms, strict=True))
        return found

    def _of_current_task(self, way: str) -> Collected:
        _check_plain_backward(way)
        if (task := current_graph_task_id()) not in self._by_task:
            keeps_graph = is_graph_kept()
            self._by_task[task] = {}
            queue_callback(lambda: self._start(task, keeps_graph))
        return self._by_task[task]

    def _start(self, task: int, keeps_graph: bool) -> None:
        for _, (call, gradients) in sorted(self._by_task.pop(task).items()):
            call.backward(gradients, keeps_graph)


def attach(
    backward: Callable[..., list[Tensor | None]],
    makers: Sequence[Callable[[], Tensor]],
    arguments: Any,
    way: str = "a pipeline",
    may_repeat: bool = False,
) -> Sequence[Tensor]:
    """Return what `makers` create, with a graph that calls `backward` and continues into `arguments`.

    If it `may_repeat`, `backward` also gets whether the script keeps the graph. Otherwise, it is called once.
    """
    unused = [backward]
    count = len(trees.differentiable(arguments))

    def once(gradients: Sequence[Tensor | None]) -> list[Tensor | None]:
        if all(each is None for each in gradients):  # The script's graph has led around this pass.
            return [None] * count
        _check_plain_backward(way)
        if not unused:
            raise RuntimeError(FREED_GRAPH) if may_repeat else second_backward_error(way)
        if not may_repeat:
            return unused.pop()(gradients)
        keeps_graph = is_graph_kept()
        return (unused[0] if keeps_graph else unused.pop())(gradients, keeps_graph)

    return _attached(once, makers, reach.anchor(), *trees.differentiable(arguments))


def is_attached(tensor: Tensor, arguments: Any) -> bool:
    """Return whether nothing but the machines' work lies between `arguments` and a tensor."""
    if (node := tensor.grad_fn) is None or custom_function_of(node) is not SharedBackward:
        return False
    inputs = nodes_of(trees.differentiable(arguments))
    return all(each in inputs for each, _ in node.next_functions[1:])


def plain(gradient: Tensor) -> Tensor:
    """Return the gradient of an output that this machine has computed."""
    return gradient.held_here() if isinstance(gradient, LazyTensor) else gradient


def differentiate(
    roots: Sequence[Tensor | None], gradients: Sequence[Tensor | None], keeps_graph: bool = False
) -> None:
    pairs = [(root, each) for root, each in zip(roots, gradients, strict=True) if root is not None and each is not None]
    torch.autograd.backward([root for root, _ in pairs], [plain(gradient) for _, gradient in pairs], keeps_graph)


def check_two_graphs(outputs: Sequence[Tensor], inputs: Sequence[Tensor], mesh: RankMesh, has_hooks: bool) -> None:
    """Raise CheckFailed unless `create_graph=True` keeps the result of a pass that the machines have repeated.

    A later `backward()` sends one part of each gradient through the shared pass, and the rest through the repeated one.
    PyTorch's own formulas are linear, so the parts add up. A hook or a custom function may clip them, for example.

    Args:
        outputs: Those of the repeated pass, whose graph ends at its `inputs`.
        has_hooks: Whether that pass has registered any.
    """
    nodes = walk_graph([each.grad_fn for each in outputs], ends=walk_graph([each.grad_fn for each in inputs]))
    functions = list(filter(None, map(custom_function_of, nodes)))
    names = [f"{each.__name__}.backward" for each in functions if not is_known_function(each)]
    if name := "a gradient hook" if has_hooks else min(names, default=""):
        cause = f"create_graph=True would give {name} its gradient in two parts, because the machines share its pass"
        mesh.on_wrong_step(cause, "use PyTorch's own operations there, or --workers 1")


def second_backward_error(way: str) -> ScriptError:
    what = f"{way} cannot run backward twice for one forward pass, even with retain_graph=True"
    return ScriptError(what, "add the losses and call backward() once")


def _check_plain_backward(way: str) -> None:
    if torch.is_grad_enabled() or not (is_checkpoint_valid() or reach.is_restricted()):
        what = f"{way} does not support torch.autograd.grad(), backward(inputs=...) or create_graph=True"
        raise ScriptError(what, f"call loss.backward(), or train without {way}")


def _attached(backward: Backward, makers: Sequence[Callable[[], Tensor]], *inputs: Tensor) -> Sequence[Tensor]:
    return SharedBackward.apply(backward, makers, *inputs) if makers else ()


class SharedBackward(torch.autograd.Function):
    """Returns what `makers` create. Its `backward` gets their gradients, and returns those of the `inputs`."""

    @staticmethod
    def forward(ctx: Any, backward: Backward, makers: Any, anchor: Tensor, *inputs: Tensor) -> tuple[Tensor, ...]:
        ctx.run_backward = backward
        ctx.set_materialize_grads(False)
        return tuple(make() for make in makers)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor | None) -> tuple[Tensor | None, ...]:
        return None, None, None, *ctx.run_backward(gradients)
