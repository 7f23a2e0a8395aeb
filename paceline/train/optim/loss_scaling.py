"""Dynamic loss scaling for `precision="fp16"`, which keeps small gradients from rounding to zero.

A backward pass starts from the scaled loss, and each gradient is unscaled before it is added to `.grad`. Clipping,
accumulation and gradients that are sent during backward therefore never see the scale.
"""

import contextlib
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from paceline.train.optim.accumulation import Window
from paceline.train.resume import object_registry
from paceline.utils.torch_private import post_accumulate_grad_hooks, sparse_values

INITIAL_SCALE = 2.0**16
MIN_SCALE = 1.0
"""At this scale, a non-finite gradient is not caused by scaling, so the job's `on_nan` applies."""
MAX_SCALE = 2.0**32
GROWTH_INTERVAL = 2000
"""The scale doubles after this many backward passes without an overflow."""


class LossScaler:
    """One worker's loss scale. `on_any_rank` combines a flag over the ranks of a split worker."""

    def __init__(self, windows: Sequence[Window], on_any_rank: Callable[[bool], bool] = bool) -> None:
        self.scale = INITIAL_SCALE
        self._windows = windows
        self._on_any_rank = on_any_rank
        self._good_passes = 0
        self._suspects: set[Window] = set()
        """The optimizers that have not stepped since a backward pass overflowed."""
        self._sums: list[Tensor] | None = None
        """The sum of each gradient in the current backward pass, or None between passes."""
        self._hooked: set[Tensor] = set()

    def backward(
        self,
        run: Callable[[Sequence[Tensor | None]], None],
        roots: Sequence[Any],
        gradients: Sequence[Tensor | None],
        inputs: Sequence[Any] = (),
    ) -> None:
        """Make a backward pass from `roots`, by calling `run` with their scaled `gradients`.

        `inputs` are those of `backward(inputs=...)`. They may be weights of a pass that machines share, which the graph
        of the roots does not reach.
        """
        if self._sums is not None:
            # A pipeline stage or a reentrant checkpoint continues the pass. Its inputs hand on scaled gradients.
            with self._unscaling(filter(_is_trained, _leaves(roots))):
                run(gradients)
        elif object_registry.has_active_scaler():
            run(gradients)
        else:
            with self.scaled_pass([*roots, *(each for each in inputs if isinstance(each, nn.Parameter))]) as scale:
                run([_scaled(root, gradient, scale) for root, gradient in zip(roots, gradients, strict=True)])

    @contextlib.contextmanager
    def scaled_pass(self, tensors: Sequence[Any]) -> Iterator[float]:
        """Treat all backward calls in the block as one pass. The caller multiplies its losses by the given scale.

        Gradients are unscaled for parameters, and for the other leaves that `tensors` were computed from.
        """
        sums = self._sums = []
        try:
            # Nested calls find their scaler by the thread.
            with torch.autograd.set_multithreading_enabled(False), self._unscaling(_leaves(tensors)):
                yield self.scale
        finally:
            self._sums = None
        self._good_passes += 1
        if self._on_any_rank(not _are_finite(sums)):
            self._suspects = set(self._windows) if self.scale > MIN_SCALE else set()
            self.scale = max(self.scale / 2, MIN_SCALE)
            self._good_passes = 0
        elif self._good_passes >= GROWTH_INTERVAL:
            self.scale = min(self.scale * 2, MAX_SCALE)
            self._good_passes = 0

    def must_skip(self, window: Window) -> bool:
        """Return whether an optimizer's gradients have overflowed on any rank. Call it once in each step."""
        if window not in self._suspects:
            return False
        self._suspects.remove(window)
        sums = [local(p.grad).sum() for p in window.parameters.values() if p.grad is not None]
        window.tables.clear()
        return self._on_any_rank(bool(window.tables) or not _are_finite(sums))

    @contextlib.contextmanager
    def _unscaling(self, leaves: Iterable[Tensor]) -> Iterator[None]:
        added = set(leaves) - self._hooked
        self._hooked |= added
        with contextlib.ExitStack() as handles:
            handles.callback(self._hooked.difference_update, added)
            for leaf in added:
                handle = handles.enter_context(Tensor.register_hook(leaf, self._unscale))  # not on a shard too
                hooks = handle.hooks_dict_ref()
                for key in list(hooks)[:-1]:  # the script's own hooks must run later, on the true gradient
                    hooks[key] = hooks.pop(key)
            yield

    def _unscale(self, gradient: Tensor | None) -> Tensor | None:
        if gradient is None or self._sums is None:
            return None
        gradient = gradient / self.scale
        with torch.no_grad():
            values = sparse_values(gradient) if gradient.is_sparse else local(gradient)
            values.nan_to_num_(math.nan, math.nan, math.nan)  # clipping by value would hide an infinity
            self._sums.append(values.sum())
        return gradient

    def state_dict(self) -> dict[str, Any]:
        return {"scale": self.scale, "good_passes": self._good_passes}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.scale = state["scale"]
        self._good_passes = state["good_passes"]


def local(tensor: Tensor) -> Tensor:
    """Return this rank's shard of a split tensor, or a plain tensor itself."""
    return tensor.to_local() if hasattr(tensor, "to_local") else tensor


def _are_finite(sums: Sequence[Tensor]) -> bool:
    return not sums or bool(torch.stack([each.to(sums[0].device) for each in sums]).isfinite().all())


def _scaled(root: Any, gradient: Tensor | None, scale: float) -> Tensor | None:
    if gradient is not None:
        return gradient * scale
    is_loss = isinstance(root, Tensor) and root.requires_grad and root.numel() == 1 and root.is_floating_point()
    return torch.ones_like(root) * scale if is_loss else None  # PyTorch reports anything else


def _is_trained(leaf: Tensor) -> bool:
    """The rows of a sparse table are not parameters. A hook collects their gradient."""
    return isinstance(leaf, nn.Parameter) or bool(post_accumulate_grad_hooks(leaf))


def _leaves(roots: Sequence[Any]) -> Iterator[Tensor]:
    """Yield the tensors whose `.grad` a backward pass from these tensors or gradient edges fills."""
    yield from (root for root in roots if isinstance(root, Tensor) and root.is_leaf and root.requires_grad)
    pending: list[Any] = [root.grad_fn if isinstance(root, Tensor) else root.node for root in roots]
    seen = {None}
    while pending:
        if (node := pending.pop()) not in seen:
            seen.add(node)
            pending += [earlier for earlier, _ in node.next_functions]
            if type(node).__name__ == "AccumulateGrad" and node.variable.requires_grad:
                yield node.variable
