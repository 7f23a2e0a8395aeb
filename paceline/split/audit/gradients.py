"""Audit a way's gradients: compute a few rows of a real batch in that way and plainly, and compare the results.

The script's loss is not known yet, so both computations get the same random gradients for the call's outputs. A
backward pass that treats each row alone agrees for any of those, and two sizes expose the others. Large gradients
trigger whatever clips or normalizes them. Zeros leave only the terms that the pass adds itself, like a balancing loss.
"""

import contextlib
import functools
import gc
import logging
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import numpy as np
import torch
from msgspec import Struct
from torch import Tensor, nn

from paceline.errors import ModelError, PacelineError
from paceline.model import batch_norm, trees
from paceline.model.float32 import full_precision, has_full_precision
from paceline.model.out_of_memory import is_out_of_memory
from paceline.model.passes.trials import (
    Changes,
    auditing,
    trial_pass,
    undone,
    without_garbage_collection,
    without_zero_weights,
)
from paceline.split.audit.operators import Operators
from paceline.split.audit.sketches import Sketch, add_term, add_up, relative_distances
from paceline.split.sharing import huggingface
from paceline.split.sharing.delays import nodes_of, walk_graph
from paceline.split.sharing.shared_model import SharedModel
from paceline.split.whole.scope import using_shards
from paceline.utils.torch_private import backward_hooks, disable_current_modes, post_accumulate_grad_hooks

logger = logging.getLogger(__name__)

LARGE = 2.0**10
"""The size of the outputs' gradients, relative to those of a mean loss. It is below float16's usual loss scale."""

HALF_TOLERANCE = 3e-2
SINGLE_TOLERANCE = 2e-4
DOUBLE_TOLERANCE = 1e-9
"""By precision, the relative distance between two gradients that needs no explanation."""

NOISE_FACTOR = 4
"""A distance is a mismatch if it exceeds the tolerance by this many times what other rounding has caused."""

NOISE_QUANTILE = 0.9
"""Every gradient gets at least the noise of this quantile, because rounding may send a token to any expert."""


class Rehearsal(ABC):
    """A call on a few rows, in a way's own code and plainly. All ranks make each call, and must leave it together.

    A rank reports an error by raising it once the others no longer wait for it.

    Attributes:
        module: The module that is called.
        function: The function that calls it.
    """

    module: nn.Module
    function: Callable[[Any], Any]

    @abstractmethod
    def run_shared(self, recorder: Recorder) -> None:
        """Compute this rank's terms of the gradients as the way does."""

    @abstractmethod
    def run_plainly(self, recorder: Recorder) -> None:
        """Compute the gradients of the same rows in one piece. Some ranks may have nothing to do."""


class Recorder:
    """Takes the gradients of one pass as they arise, and keeps only their sketches.

    Attributes:
        scale: The size of the gradients that the rehearsal must give the call's outputs.
    """

    def __init__(self, scale: float, cleanup: contextlib.ExitStack) -> None:
        self.scale = scale
        self.sketches: dict[str, Sketch] = {}
        self._cleanup = cleanup
        self._leaves: set[Tensor] = set()

    def watch(self, leaves: Mapping[str, Tensor]) -> None:
        """Record the gradients of these leaves."""
        for name, leaf in leaves.items():
            if leaf.requires_grad and leaf not in self._leaves:
                self._divert(leaf, name)

    def watch_inputs(self, batch: Any) -> None:
        """Record the gradients of a batch that has just been detached."""
        self.watch({f"input {index}": each for index, each in enumerate(trees.differentiable(batch))})

    def shield(self, roots: Iterable[Tensor], inputs: Iterable[Any]) -> None:
        """Keep the gradients from any other leaves between `roots` and the nodes `inputs`, such as another model's."""
        for node in walk_graph(nodes_of(roots), ends=inputs):
            if (leaf := getattr(node, "variable", None)) is not None and leaf not in self._leaves:
                self._divert(leaf, None)

    def output_gradient(self, index: int, like: Tensor) -> Tensor:
        """Return the gradient of an output: the same on all ranks, and `scale` times as large as that of a mean.

        It is an outer product of random vectors, because drawing as many numbers as a language model's logits is slow.
        """
        generator = np.random.default_rng(index)
        vectors = math.prod(like.shape[:-1]) or 1
        size = self.scale / vectors / math.sqrt(math.prod(like.shape[-1:]) or 1)
        gradient = torch.full((), size, dtype=like.dtype, device=like.device)
        for length in like.shape:
            factors = torch.from_numpy(generator.standard_normal(length))
            gradient = gradient[..., None] * factors.to(like.dtype).to(like.device)
        return gradient

    def _divert(self, leaf: Tensor, name: str | None) -> None:
        """Set the leaf's gradient and hooks aside until the pass ends."""
        self._leaves.add(leaf)
        self._cleanup.callback(setattr, leaf, "grad", leaf.grad)
        leaf.grad = None
        for table in filter(None, (backward_hooks(leaf), post_accumulate_grad_hooks(leaf))):
            self._cleanup.callback(table.update, dict(table))
            table.clear()
        take = functools.partial(self._take, name)
        self._cleanup.callback(leaf.register_post_accumulate_grad_hook(take).remove)
        self._cleanup.callback(take, leaf)  # A fused kernel may have written `.grad` itself.

    def _take(self, name: str | None, leaf: Tensor) -> None:
        if name is not None and leaf.grad is not None:
            with disable_current_modes(), torch.autocast(leaf.device.type, enabled=False):
                add_term(self.sketches, name, Sketch.of(leaf.grad))
        leaf.grad = None


class _Outcome(Struct):
    """One pass on one rank, or on all ranks together.

    Attributes:
        epsilon: That of the coarsest type in which it has computed.
        error: Why it has not ended, if it has not.
        buffers: Those that it has updated.
    """

    sketches: dict[str, Sketch]
    epsilon: float
    error: str = ""
    buffers: list[str] = []


class Mismatch(Exception):
    """All ranks raise it if a pass shows by itself that the way cannot keep the result."""


class Unauditable(ModelError):
    """All ranks raise it if an audit's passes cannot run. A way that needs the audit must then end."""


class _Failed(Exception):
    """All ranks raise it when a pass has failed on one."""


def find_mismatch(rehearsal: Rehearsal, shared: SharedModel) -> str:
    """Return which gradient differs from the plain computation, or nothing. All ranks call this, and agree.

    Raises:
        Unauditable: The passes cannot run.
    """
    shared.mesh.barrier("an audit")  # Another machine may still need this one's gradients.
    try:
        with shared.gradients.paused(), using_shards():
            return _compare(rehearsal, shared, LARGE) or _compare(rehearsal, shared, 0.0)
    except Mismatch as mismatch:
        return str(mismatch)
    except _Failed as failure:
        reason = "is too large to audit" if is_out_of_memory(failure) else f"cannot be audited ({failure})"
    gc.collect()  # The error's traceback forms a cycle with the activations, and the real pass needs their memory.
    raise Unauditable(f"{type(rehearsal.module).__name__} {reason}")


def _compare(rehearsal: Rehearsal, shared: SharedModel, scale: float) -> str:
    found = _run(rehearsal, rehearsal.run_shared, shared, scale)
    if not scale and not any(each.size for each in found.sketches.values()):
        return ""  # The usual case: the pass adds no term of its own.
    expected = _run(rehearsal, rehearsal.run_plainly, shared, scale)
    tolerance = tolerance_for(max(found.epsilon, expected.epsilon))
    distances = relative_distances(expected.sketches, found.sketches)
    if max(distances.values(), default=0.0) <= tolerance:
        return ""

    # A deep network, a router or a sum that cancels can amplify rounding, so measure that before raising an alarm.
    rounded = _run(rehearsal, rehearsal.run_plainly, shared, scale, rounds_otherwise=True)
    name = beyond_rounding(distances, relative_distances(expected.sketches, rounded.sketches), tolerance)
    if not name:
        return ""
    cause = "" if scale else ", because the backward pass adds a term of its own"
    return f"the gradient of {name} differs from that of the whole batch{cause}"


def beyond_rounding(distances: Mapping[str, float], noise: Mapping[str, float], tolerance: float) -> str:
    """Name the tensor whose distance most exceeds what rounding explains, if any does.

    Args:
        noise: The distances between two passes that differ only in their rounding.
    """
    usual = sorted(noise.values())[int(NOISE_QUANTILE * (len(noise) - 1))] if noise else 0.0
    limits = {name: tolerance + NOISE_FACTOR * max(usual, noise.get(name, 0.0)) for name in distances}
    name = max(distances, key=lambda each: distances[each] / limits[each])
    logger.debug("an audit found %s off by %.2g, and rounding explains %.2g", name, distances[name], limits[name])
    return name if distances[name] > limits[name] else ""


def tolerance_for(epsilon: float) -> float:
    """Return the distance that needs no explanation in a pass whose coarsest type has this `epsilon`."""
    if epsilon > torch.finfo(torch.float32).eps:
        return HALF_TOLERANCE
    return SINGLE_TOLERANCE if epsilon > torch.finfo(torch.float64).eps else DOUBLE_TOLERANCE


def _run(
    rehearsal: Rehearsal,
    compute: Callable[[Recorder], None],
    shared: SharedModel,
    scale: float,
    rounds_otherwise: bool = False,
) -> _Outcome:
    """Run one pass, and return the sum of all ranks' gradients. Raises `_Failed` on all ranks, or on none."""
    mesh = shared.mesh
    operators = Operators(shared.has_room, rounds_otherwise)
    cleanup = contextlib.ExitStack()
    recorder = Recorder(scale, cleanup)
    error = ""
    written = []
    try:
        with without_trace(rehearsal.module, rehearsal.function, mesh.device) as changes, cleanup:
            recorder.watch(dict(shared.model.named_parameters()))
            with operators, shared.interceptor.computing():
                compute(recorder)
        written = _without_batch_norm(changes.buffers, rehearsal.module)
    except Mismatch:
        raise
    except Exception as raised:
        if isinstance(raised, PacelineError) and not isinstance(raised, ModelError):
            raise  # The run itself has failed, as when a machine is lost.
        logger.debug("a pass of an audit failed", exc_info=True)
        text = raised.what if isinstance(raised, ModelError) else f"{type(raised).__name__}: {raised}"
        error = text.partition("\n")[0]
    epsilon = operators.epsilon if has_full_precision(mesh.device) else torch.finfo(torch.float16).eps
    by_rank = mesh.all_gather("an audit's gradients", _Outcome(recorder.sketches, epsilon, error, written), _Outcome)
    if errors := [each.error for each in by_rank if each.error]:
        raise _Failed(errors[0])
    if buffers := [name for each in by_rank for name in each.buffers]:
        raise Mismatch(f"a pass updates the buffer {buffers[0]}, which needs the whole batch")
    return _Outcome(add_up(each.sketches for each in by_rank), max(each.epsilon for each in by_rank))


@contextlib.contextmanager
def without_trace(
    module: nn.Module, function: Callable[[Any], Any], device: torch.device, fills_zeros: bool = True
) -> Iterator[Changes]:
    """Surround a trial pass with gradients, in which `function` calls `module`. See `without_zero_weights`."""
    with (
        without_garbage_collection(),
        without_zero_weights(module) if fills_zeros else contextlib.nullcontext(),
        undone(module, function),
        huggingface.restoring_collected(module),
        trial_pass(module, device) as changes,
        full_precision(device),
        auditing(),
    ):
        yield changes


def _without_batch_norm(buffers: list[str], module: nn.Module) -> list[str]:
    """A divided batch keeps the running statistics right by itself."""
    layers = set(batch_norm.training_layers(module)) if buffers else set()
    return [name for name in buffers if module.get_submodule(name.rpartition(".")[0]) not in layers]
