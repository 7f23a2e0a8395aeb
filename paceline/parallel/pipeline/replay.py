"""Run one stage as a pass through the model's own forward code, replaying the outputs of earlier stages."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NoReturn

import torch
from torch import Tensor

from paceline.errors import ModelError
from paceline.parallel.pipeline import huggingface, randomness, trees
from paceline.parallel.pipeline.interception import Invocation, StageFinished
from paceline.parallel.pipeline.plan import Call
from paceline.parallel.pipeline.probe import changed_path_error

CHECKPOINT_FIX = "remove the model's own checkpointing and set recompute=True"


class Replay:
    """Answers the first unit calls from `known`, computes the following ones, and leaves after `stop` calls.

    Attributes:
        outputs: The outputs of all calls so far, reduced to what the calls from `stop` on need.
    """

    def __init__(self, calls: Sequence[Call], known: Sequence[Any], stop: int | None, device: torch.device) -> None:
        self.outputs: list[Any] = []
        self._calls, self._known, self._stop = calls, known, stop
        self._device = device
        self._position = 0
        self._missing = torch.full((), torch.nan, device=device, requires_grad=True)
        self._missing.register_hook(_reject_gradient)

    def __call__(self, invocation: Invocation) -> Any:
        index = self._position
        if index == self._stop:  # The model has caught the exception.
            raise StageFinished
        if index == len(self._calls) or self._calls[index].unit is not invocation.unit:
            raise changed_path_error()
        if not torch._C._is_fwd_grad_enabled() and not torch.is_inference_mode_enabled():
            what = f"{invocation.unit.name} runs inside a reentrant checkpoint or another autograd.Function"
            raise ModelError(
                f"{what}, which a pipeline cannot divide", f"pass use_reentrant=False, or {CHECKPOINT_FIX}"
            )
        call, is_known = self._calls[index], index < len(self._known)
        with randomness.unit_stream(self._device):
            output = self._known[index] if is_known else invocation.compute()
        self._position += 1
        if self._stop is not None:
            self.outputs.append(call.prune(output, self._stop))
        if self._position == self._stop:
            raise StageFinished
        if is_known:
            output = trees.map_leaves(self._materialize, output)
        if call.is_mutated:
            output = trees.map_tensors(Tensor.clone, output)
        if is_known:
            huggingface.record_output(invocation, output)
        return output

    def check_complete(self) -> None:
        if self._position != (self._stop or len(self._calls)):
            raise changed_path_error()

    def _materialize(self, leaf: Any) -> Any:
        """Turn a placeholder into NaNs without memory, so that a use which the probe has missed is never silent."""
        return self._missing.to(leaf.dtype).expand(leaf.shape) if isinstance(leaf, trees.Placeholder) else leaf


def recompute(rank: int, device: torch.device, invocation: Invocation) -> Any:
    """Handle a unit call that the model's own activation checkpointing makes during backward."""
    if invocation.unit.rank not in (None, rank):
        what = f"an activation checkpoint around {invocation.unit.name} spans two pipeline stages"
        raise ModelError(what, CHECKPOINT_FIX)
    with randomness.unit_stream(device):
        return invocation.compute()


def _reject_gradient(gradient: Tensor) -> NoReturn:
    raise ModelError(
        "the loss depends on an activation that has stayed on another pipeline stage",
        "return it from forward() on every call, instead of collecting it through a hook or an attribute",
    )
