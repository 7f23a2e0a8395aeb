"""Serve a script that calls `torch.autograd.grad`, which no shared pass allows, or runs a pipeline's backward twice.

A first step that every machine computes whole only has to `watch` for it. If it comes after the machines have shared a
pass, each of them computes that pass again, and differentiates its own copy.
"""

import contextlib
import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from paceline.errors import ModelError, ScriptError
from paceline.machines.choice.ways import DIVIDED_ROWS, STAGES, WHOLE_PASSES
from paceline.machines.divided.divided_batch import Draws
from paceline.model import trees
from paceline.model.passes.micro_batches import versions_of
from paceline.model.random_states import python_random_states
from paceline.split.sharing import randomness, script_graph
from paceline.split.sharing.delays import count_hooks
from paceline.split.sharing.lazy_tensor import UnknownShape, detached, with_values
from paceline.split.sharing.shared_model import Call, SharedModel
from paceline.split.whole import reach
from paceline.split.whole.scope import using_shards
from paceline.utils.torch_private import (
    DisableTorchFunctionSubclass,
    current_graph_task_id,
    is_checkpoint_valid,
    is_graph_kept,
)

DIFFERENTIATES = "the script calls torch.autograd.grad(), or backward() with inputs or create_graph"
REPEATS_BACKWARD = "the script runs backward twice for one forward pass"

RULED_OUT = {DIFFERENTIATES: (WHOLE_PASSES, DIVIDED_ROWS, STAGES), REPEATS_BACKWARD: (STAGES,)}
"""Passes in turn serve `torch.autograd.grad`, but gain nothing."""

Gradients = Sequence[Tensor | None]


def watch(output: Any, on_seen: Callable[[str], object]) -> Any:
    """Report one of the two reasons if the script differentiates this output in such a way. Return the output."""
    tasks = set[int]()

    def on_gradient(_: Tensor) -> None:
        tasks.add(current_graph_task_id())
        if not _is_plain_backward():
            on_seen(DIFFERENTIATES)
        elif len(tasks) > 1:
            on_seen(REPEATS_BACKWARD)

    for tensor in trees.differentiable(output):
        if tensor.grad_fn is not None:
            tensor.register_hook(on_gradient)
    return output


class Recomputations:
    """All ranks use it together.

    Args:
        hold_everything: Gets one of the two reasons, and brings all weights to every machine. It returns whether
            they have room for that.

    Attributes:
        terms: During `grad`, what the recomputed passes have added to each parameter's gradient.
    """

    def __init__(self, shared: SharedModel, hold_everything: Callable[[str], bool]) -> None:
        self.shared = shared
        self.hold_everything = hold_everything
        self.terms: dict[Tensor, Tensor | None] = {}

    def before(self, call: Call, may_repeat: bool, draws: Draws | None) -> Callable[[Any], Any]:
        """Note the state before a shared pass. Return the function that prepares its output for the script.

        Args:
            may_repeat: Whether the way can run several backward passes by itself.
            draws: Repeats the pass's random numbers.
        """
        return _SharedPass(self, call, may_repeat, draws).attach

    def grad(self, outputs: Any, inputs: Sequence[Tensor], **options: Any) -> Gradients:
        """Carry out `torch.autograd.grad` with `allow_unused`, for inputs that include the model's parameters."""
        self.terms = dict.fromkeys(each for each in inputs if isinstance(each, nn.Parameter))
        terms = self.terms
        # Autograd visits every shared pass, because its graph does not show which of them have used these weights.
        watched = [self.shared.model] if self.shared.open_passes else []
        try:
            with reach.checking_writes(watched, "torch.autograd.grad()", self.shared.mesh):
                found = self.shared.collector.grad(outputs, inputs, **options)
        finally:
            self.terms = {}
        with torch.set_grad_enabled(options["create_graph"]):
            return [reach.add_terms(own, terms.get(each)) for each, own in zip(inputs, found, strict=True)]


class _SharedPass:
    """Lets a backward pass through to the machines if they can make it, and otherwise recomputes the call."""

    def __init__(self, owner: Recomputations, call: Call, may_repeat: bool, draws: Draws | None) -> None:
        shared = owner.shared
        device = owner.shared.mesh.device
        self._owner = owner
        self._shared = shared
        self._call: Call | None = call
        self._snapshot = shared.snapshots.current(call.module)
        self._versions = versions_of(call.arguments)
        self._stage_attributes = shared.moves.attributes
        self._autocast = torch.get_autocast_dtype(device.type), torch.is_autocast_enabled(device.type)
        self._step = shared.steps()
        self._inputs = len(trees.differentiable(call.arguments))
        self._positions: list[int] = []
        """Those of the differentiable tensors among the output's."""
        self._has_run = False
        self._may_repeat = may_repeat
        self._draws = draws

    def attach(self, output: Any) -> Any:
        """An output that code on every machine has derived from the shared part stays as it is, with that graph."""
        assert self._call is not None
        tensors = trees.tensors(output)
        own = {i: each for i, each in enumerate(tensors) if not isinstance(each, UnknownShape) and each.requires_grad}
        if not own or not all(script_graph.is_attached(each, self._call.arguments) for each in own.values()):
            return output
        self._positions = list(own)
        makers = [functools.partial(detached, each) for each in own.values()]
        attached = _Switch.apply(
            self._backward, makers, None, *own.values(), *trees.differentiable(self._call.arguments)
        )
        by_id = dict(zip(map(id, own.values()), attached, strict=True))
        return trees.map_tensors(lambda each: by_id.get(id(each), each), output)

    def _backward(self, gradients: Gradients) -> Gradients:
        call = self._call
        is_plain = _is_plain_backward()
        passed_on = [*gradients, *[None] * self._inputs]
        if not is_graph_kept() and is_plain:
            self._call = None
        if is_plain and (self._may_repeat or not self._has_run):
            self._has_run = True
            self._draws = self._draws if self._call else None  # They hold the inputs.
            return passed_on
        given = {index: each for index, each in zip(self._positions, gradients, strict=True) if each is not None}
        reason = REPEATS_BACKWARD if is_plain else DIFFERENTIATES
        accumulates_graphs = torch.is_grad_enabled() and is_checkpoint_valid()
        if call is None or not given or accumulates_graphs or not self._owner.hold_everything(reason):
            return passed_on  # The way raises its own error.
        return [*[None] * len(gradients), *self._differentiate(call, given, reason)]

    def _differentiate(self, call: Call, given: dict[int, Tensor], reason: str) -> Gradients:
        """Return the gradients of the call's inputs."""
        creates_graph = torch.is_grad_enabled()
        terms = self._owner.terms
        gradients = list(map(with_values, given.values()))
        with torch.enable_grad():
            gates = trees.map_tensors(Tensor.clone, call.arguments if creates_graph else trees.detach(call.arguments))
            arguments = trees.map_tensors(Tensor.clone, gates)
            inputs = trees.differentiable(arguments)
            earlier_hooks = count_hooks()
            outputs = self._recompute(call, trees.map_tensors(Tensor.clone, arguments), reason)
        roots = [outputs[index] for index in given]
        if creates_graph:
            script_graph.check_two_graphs(roots, inputs, self._shared.mesh, has_hooks=count_hooks() != earlier_hooks)
        with using_shards(), self._shared.interceptor.computing(), DisableTorchFunctionSubclass():
            if reason == REPEATS_BACKWARD:
                for each in inputs:
                    each.retain_grad()
                torch.autograd.backward(roots, gradients)
                return [each.grad for each in inputs]
            # The script's own backward pass continues from the inputs, so this one must end there.
            hooks = [
                each.grad_fn.register_prehook(lambda _: (None,)) for each in trees.differentiable(gates) if each.grad_fn
            ]
            wanted = [*inputs, *terms]
            found = (
                torch.autograd.grad(roots, wanted, gradients, True, creates_graph, allow_unused=True) if wanted else ()
            )
            for hook in hooks:
                hook.remove()
            for parameter, term in zip(list(terms), found[len(inputs) :], strict=True):
                terms[parameter] = reach.add_terms(terms[parameter], term)
        return found[: len(inputs)]

    def _recompute(self, call: Call, arguments: Any, reason: str) -> list[Tensor]:
        shared = self._shared
        device = self._shared.mesh.device
        if versions_of(call.arguments) != self._versions:
            raise _error(reason, "its input has been overwritten")
        if shared.steps() != self._step:
            raise _error(reason, "the optimizer has stepped since")
        shared.gradients.drain()
        with (
            using_shards(),
            shared.interceptor.computing(),
            randomness.preserved(device),
            torch.autocast(device.type, *self._autocast),
        ):
            try:
                draws = self._draws(self._snapshot.replayed) if self._draws else contextlib.nullcontext()
                with self._in_earlier_state(), draws:
                    before = _random_states(device, self._draws is None)
                    tensors = trees.tensors(call.function(arguments))
                    is_repeated = _random_states(device, self._draws is None) == before
            except ModelError as error:
                raise _error(reason, error.what) from None
        if not is_repeated:
            raise _error(reason, "it draws random numbers, as dropout does")
        return tensors

    @contextlib.contextmanager
    def _in_earlier_state(self) -> Iterator[None]:
        """Each stage of a pipeline knows only the attributes that its own modules had before the pass."""
        with self._snapshot.replayed(undoes_changes=self._stage_attributes is not None):
            if self._stage_attributes is not None:
                self._stage_attributes.spread()
            yield


class _Switch(script_graph.SharedBackward):
    """Decides in its backward pass whether the shared pass or the call's inputs get a gradient.

    It is a class of its own, so that `is_attached` does not take it for a shared pass.
    """


def _is_plain_backward() -> bool:
    return not torch.is_grad_enabled() and bool(is_checkpoint_valid())


def _random_states(device: torch.device, of_torch: bool) -> object:
    return of_torch and randomness.fingerprint(device), python_random_states()


def _error(reason: str, obstacle: str) -> ScriptError:
    what = f"{reason}, so every machine must repeat a pass that they have shared, but {obstacle}"
    return ScriptError(what, "do so in the first step too, where the machines notice it in time, or use --workers 1")
