"""Let all machines compute the same pass on trial, and compare its outputs and gradients.

Equal batches and weights do not make equal passes. The model's code may depend on a variable, a file or a library's
version that differs between the machines. So each computes a few rows of a real batch by itself, with the first
machine's inputs. That happens before the first update, and then at doubling intervals as far as the time allows.

The trial covers a call of the model, or a library's whole loss, but not a loss that the script computes itself.
"""

import contextlib
import gc
import logging
import math
import time
from collections.abc import Callable, Sequence
from typing import Any

import torch
from msgspec import Struct
from torch import Tensor, nn
from torch.autograd.graph import get_gradient_edge

from paceline.errors import PacelineError
from paceline.machines.divided import rows
from paceline.model import trees
from paceline.model.float32 import has_full_precision
from paceline.model.passes import kernels, micro_batches
from paceline.model.passes.micro_batches import Workload
from paceline.model.random_states import seed_python
from paceline.model.tensor_hashes import digest_of
from paceline.split.audit.gradients import Recorder, beyond_rounding, tolerance_for, without_trace
from paceline.split.audit.operators import Operators
from paceline.split.audit.sketches import Sketch, relative_distances
from paceline.split.sharing import huggingface, randomness
from paceline.split.sharing.interception import Invocation
from paceline.split.sharing.shared_model import PassCheck, SharedModel
from paceline.split.whole.scope import using_shards
from paceline.utils.torch_private import disable_current_modes

logger = logging.getLogger(__name__)

TIME_SHARE = 0.005
"""Comparisons after the first are left out while they would take more than this share of the time."""

MIN_RUN_S = 200.0
"""A younger run may already spend the share of this time."""

MIN_ROWS = 2
ROWS_SHARE = 0.25
"""A trial takes this share of a batch's rows."""


class _Outcome(Struct):
    """One machine's trial.

    Attributes:
        dropout: The probabilities with which the pass would have dropped elements.
        epsilon: That of the coarsest type in which it has computed.
    """

    outputs: dict[str, Sketch]
    gradients: dict[str, Sketch]
    dropout: list[float]
    epsilon: float


class MachineComparison(PassCheck):
    """Compares each kind of training call among the machines. They make all calls of its methods together.

    Args:
        on_difference: Gets the rank that differs from rank 0, what differs, and the steps at the last agreement.

    Attributes:
        is_in_loop: Returns whether a pass that starts now is one of the training loop's.
        on_first_step: Is called before the first of those passes.
        compares_every_step: Whether the machines differ in a way that may begin to matter at any time.
        has_half_precision: Whether a compared pass has computed in 16 bits on any machine.
    """

    def __init__(self, shared: SharedModel, on_difference: Callable[[int, str, int], object]) -> None:
        self.is_in_loop: Callable[[], bool] = lambda: True
        self.on_first_step: Callable[[], object] = lambda: None
        self.compares_every_step = False
        self.has_half_precision = False
        self._shared = shared
        self._mesh = shared.mesh
        self._on_difference = on_difference
        self._agreed_at: dict[object, int] = {}
        """By caller, the number of steps at its latest comparison."""
        self._first_step: int | None = None
        self._due_step = -1
        self._next_step = 0
        self._began_s = time.monotonic()
        self._spent_s = 0.0
        self._latest_s = 0.0

    def is_due(self) -> bool:
        """Return whether this step compares its passes. Only the first call in a step may wait for the leader."""
        step = self._shared.steps()
        if self._mesh.size == 1 or not self.is_in_loop():
            return False
        if self._first_step is None:
            self._first_step = step
            self.on_first_step()
        if self.compares_every_step:
            return True
        if step >= self._next_step:
            steps_here = step - self._first_step
            self._next_step = step + steps_here + 1
            budget_s = TIME_SHARE * max(MIN_RUN_S, time.monotonic() - self._began_s)
            has_time = self._spent_s + self._latest_s <= budget_s
            if steps_here == 0 or self._mesh.broadcast(has_time, name="the time for comparing the machines"):
                self._due_step = step
        return step == self._due_step

    def before_pass(self, work: Callable[[], Workload], caller: object) -> None:
        shared = self._shared
        step = shared.steps()
        is_due = self.is_due() and self._agreed_at.get(caller) != step
        is_new = caller not in self._agreed_at and self._mesh.size > 1 and self.is_in_loop()
        if not (is_due or is_new):
            return
        module = caller if isinstance(caller, nn.Module) else shared.model
        self._mesh.barrier("comparing the machines")  # Another machine may still need this one's gradients.
        began_s = time.monotonic()
        with shared.gradients.paused(), shared.audit_budget.outside_the_step(), using_shards():
            difference = self._compare(module, work()) if self._can_compute_whole() else None
        self._latest_s = time.monotonic() - began_s
        if not is_new:
            self._spent_s += self._latest_s
        if difference is not None:
            self._on_difference(*difference, self._agreed_at.get(caller, step))
        self._agreed_at[caller] = step

    def _can_compute_whole(self) -> bool:
        """A pipeline's machines can do so only while their spare copies of the other stages' weights are current."""
        shared = self._shared
        placement = shared.placement
        if placement.sharers:
            return True
        staged = placement.parameters(replicated=False).items()
        trained = [(name, each.detach(), placement.holders(name)[0]) for name, each in staged if each.requires_grad]
        if self._agreed_at and self._shared.steps() != self._first_step and trained:
            return False  # An update has outdated them, so hashing them would be in vain.
        holders = shared.spares.compare("comparing the spare weights", trained)
        return all(len(each) == self._mesh.size for each in holders)

    def _compare(self, module: nn.Module, work: Workload) -> tuple[int, str] | None:
        """Return a rank whose pass differs from that of rank 0, and what differs."""
        batch = rows.for_trial(work.batch)
        count = micro_batches.count_rows(batch)
        share = min(count, max(MIN_ROWS, math.ceil(ROWS_SHARE * count)))
        # The model's code may need the whole batch, and a small machine may have room for only two rows.
        for length in dict.fromkeys([share, min(count, MIN_ROWS), count]):
            part = micro_batches.take_rows(batch, micro_batches.batched_leaves(batch), slice(0, length))
            trial = _Trial(self._shared, module, work.function, self._leaders_inputs(part))
            outcomes = self._gather(trial.run(rounds_otherwise=False))
            if outcomes:
                return self._judge(trial, outcomes)
        return None

    def _leaders_inputs(self, batch: Any) -> Any:
        """Unlike hardware may have rounded the inputs differently, which the pass would amplify."""
        tensors = trees.dense_tensors(batch)
        digests = self._mesh.all_gather("the inputs of the comparison", list(map(digest_of, tensors)))
        if all(each == digests[0] for each in digests) or len(set(map(len, digests))) > 1:
            return batch
        replacements = dict(zip(map(id, tensors), self._shared.channel.broadcast(tensors, 0), strict=True))
        return trees.map_tensors(lambda each: replacements.get(id(each), each), batch)

    def _gather(self, own: _Outcome | None) -> list[_Outcome]:
        """Return the outcomes of all machines, or none if the trial has failed on any."""
        outcomes = self._mesh.all_gather("the outcome of the comparison", own, _Outcome | None)
        return [] if None in outcomes else outcomes

    def _judge(self, trial: _Trial, outcomes: Sequence[_Outcome]) -> tuple[int, str] | None:
        epsilon = max(each.epsilon for each in outcomes)
        self.has_half_precision |= epsilon > torch.finfo(torch.float32).eps
        tolerance = tolerance_for(epsilon)
        first = outcomes[0]
        noise: dict[str, float] | None = None
        for rank, outcome in enumerate(outcomes):
            if outcome.dropout != first.dropout:
                return rank, f"its dropout has the rates {outcome.dropout}, not {first.dropout}"
            distances = _distances(first, outcome)
            if max(distances.values(), default=0.0) <= tolerance:
                continue
            # A deep network or a router can amplify rounding, so measure that on each machine before raising an alarm.
            noise = self._measure_noise(trial, outcomes) if noise is None else noise
            if noise and (name := beyond_rounding(distances, noise, tolerance)):
                return rank, f"{name} differs"
        return None

    def _measure_noise(self, trial: _Trial, outcomes: Sequence[_Outcome]) -> dict[str, float]:
        """Return how far other rounding moves each tensor, on the machine where it does so most."""
        noise: dict[str, float] = {}
        for outcome, rounded in zip(outcomes, self._gather(trial.run(rounds_otherwise=True)), strict=False):
            for name, distance in _distances(outcome, rounded).items():
                noise[name] = max(distance, noise.get(name, 0.0))
        return noise


def _distances(one: _Outcome, other: _Outcome) -> dict[str, float]:
    """Outputs and gradients are compared apart, because each tensor's scale depends on those beside it."""
    gradients = relative_distances(one.gradients, other.gradients)
    named = {f"the gradient of {name}": distance for name, distance in gradients.items()}
    return relative_distances(one.outputs, other.outputs) | named


class _Trial:
    """A call on this machine alone, which leaves no trace. In a pipeline, it has no backward pass."""

    def __init__(self, shared: SharedModel, module: nn.Module, function: Callable[[Any], Any], batch: Any) -> None:
        self._shared = shared
        self._module = module
        self._function = function
        self._batch = batch
        self._holds_model = bool(shared.placement.sharers)

    def run(self, rounds_otherwise: bool) -> _Outcome | None:
        """Return the outcome, or None if the call fails. If the real pass fails too, the script gets that error."""
        shared = self._shared
        device = shared.mesh.device
        operators = _CommonDraws(shared.has_room, rounds_otherwise, device)
        cleanup = contextlib.ExitStack()
        recorder = Recorder(1.0, cleanup)
        try:
            with without_trace(self._module, self._function, device, fills_zeros=self._holds_model), cleanup:
                seed_python(0)
                recorder.watch(dict(shared.model.named_parameters()))
                with operators, shared.interceptor.routed_to(self._compute_unit):
                    outputs = self._compute(recorder)
        except Exception as error:
            if isinstance(error, PacelineError) and shared.mesh.failure() is not None:
                raise
            logger.debug("a pass that compares the machines has failed", exc_info=True)
        else:
            epsilon = operators.epsilon if has_full_precision(device) else torch.finfo(torch.float16).eps
            return _Outcome(outputs, recorder.sketches, sorted(operators.dropout), epsilon)
        gc.collect()  # The error's traceback forms a cycle with the activations, and the real pass needs their memory.
        return None

    def _compute_unit(self, invocation: Invocation) -> Any:
        if self._holds_model:
            return invocation.compute()
        with self._shared.placement.borrowed(invocation.unit, self._shared.mesh.device):
            return invocation.compute()

    def _compute(self, recorder: Recorder) -> dict[str, Sketch]:
        """Give the recorder the gradients, and return the sketches of the outputs."""
        device = self._shared.mesh.device
        batch = trees.map_tensors(Tensor.clone, self._batch)  # The call may change its inputs in place.
        with torch.set_grad_enabled(self._holds_model):
            output = huggingface.without_caches(self._function(batch))
        floats = [each for each in trees.dense_tensors(output) if each.is_floating_point()]
        # An output without a graph, such as an accuracy, does not train, and rounding may change it by a whole step.
        compared = trees.differentiable(floats) if self._holds_model else floats
        with torch.autocast(device.type, enabled=False):
            with disable_current_modes():
                outputs = {f"output {index}": Sketch.of(each) for index, each in enumerate(compared)}
            if self._holds_model and compared:
                recorder.shield(compared, [get_gradient_edge(each) for each in trees.differentiable(batch)])
                torch.autograd.backward(compared, [recorder.output_gradient(*each) for each in enumerate(compared)])
        return outputs


class _CommonDraws(Operators):
    """Makes a pass the same on any devices. Dropout keeps each element as it is, and other draws get fixed seeds.

    Attributes:
        dropout: The rates that the pass has asked for.
    """

    def __init__(self, has_room: Callable[[], bool], rounds_otherwise: bool, device: torch.device) -> None:
        super().__init__(has_room, rounds_otherwise)
        self.dropout: set[float] = set()
        self._device = device
        self._draws = 0

    def call(self, func: Any, args: Sequence[Any], kwargs: dict[str, Any], scalar: float = 0.0) -> tuple[Any, bool]:
        name = kernels.operator_name(func)
        is_seeded = torch.Tag.nondeterministic_seeded in func.tags
        if not (is_seeded or "attention" in name or name == "native_dropout_backward"):
            return func(*args, **kwargs), False
        given = kernels.named_arguments(func, args, kwargs)
        if name == "native_dropout_backward":
            return func(**given | {"scale": 1.0}), False
        # A CPU's dropout multiplies by a mask of ones and zeros, and divides by the share of ones.
        if name == "bernoulli" and isinstance(kept := given.get("p", 0.5), float) and "p" in given:
            self._note_dropout(1 - kept)
            return func(*args, **kwargs).fill_(kept), True
        rate_name = "p" if name == "native_dropout" else next((x for x in ("dropout_p", "dropout") if x in given), "")
        if rate_name or "attention" in name:  # A fused kernel draws its own mask.
            self._note_dropout(given.get(rate_name, 0.0))
            return super().call(func, args, kwargs)
        # The kinds of dropout above advance the generators of unlike devices differently.
        self._draws += 1
        randomness.seed_torch(self._draws, self._device)
        return func(*args, **kwargs), True

    def _note_dropout(self, rate: float) -> None:
        if rate:
            self.dropout.add(round(rate, 6))
