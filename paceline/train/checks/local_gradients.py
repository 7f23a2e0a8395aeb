"""Warn when a script works on a gradient that covers only its own share of the batch.

A mask or a constant factor commutes with the average, and clipping by hand does not. Nothing tells them apart from
outside, and released scripts with the first kind are right, so by default these are warnings.
"""

from __future__ import annotations

import functools
import itertools
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor, nn

from paceline.model.replica.device_transfer import read_all
from paceline.train.optim.loss_scaling import local
from paceline.train.resume import object_registry

FIRST_STEPS, THEN_EVERY = 10, 100
"""The steps in which values are compared. All steps compare version counters, which miss writes through `.data`."""

AVERAGE_FIRST = "call worker.average_gradients() after backward()"
HARMLESS = "a mask or a constant factor gives one process's result. For a change that depends on the values"
EDITED = (
    "the script changes the gradient of {} before optimizer.step(), where it covers only this worker's batch",
    f"{HARMLESS}, such as clipping by hand, {AVERAGE_FIRST}",
)
CLIPPED = (
    "the script changes the gradient of {} after clipping, but clipping waits for the average and so acts last",
    f"{AVERAGE_FIRST}, or clip last",
)
HOOKED = (
    "a hook changes the gradient of {} during backward(), where it covers only a share of the batch",
    f"{HARMLESS}, {AVERAGE_FIRST} and change .grad there",
)
MOVED = (
    "the script changes {} between two backward passes of one step",
    "if that follows the first gradient, as in sharpness-aware or adversarial training, each worker follows its own. "
    f"For one process's result, {AVERAGE_FIRST}",
)
KEPT = (
    "optimizer.step() uses the gradient of {} again, because the script has not reset it since the last step. Each "
    "worker keeps only its own unclipped part, and a checkpoint holds none, so the result may differ from one "
    "process's",
    "call optimizer.zero_grad() before each step's first backward pass. To smooth gradients over steps, use momentum",
)

Report = Callable[[str, str], None]
"""Takes what was found and its fix. It warns or raises, as the job's `on_mismatch` says."""


class Snapshot(NamedTuple):
    """One optimizer's gradients after a backward pass. It holds no reference to them, so `zero_grad` frees them."""

    stamps: dict[str, tuple[int, int]]
    norms: dict[str, Tensor]


class LocalGradientCheck:
    """Follows backward passes and steps. `parameters` has those of each optimizer, and `step` counts the steps."""

    def __init__(self, step: Callable[[], int], report: Report) -> None:
        self.is_active = self._has_passed = self._is_clipped = False
        self._warned: set[tuple[str, str]] = set()
        self._step, self._report = step, report
        self._parameters: Sequence[Mapping[str, nn.Parameter]] = ()
        self._snapshots: dict[int, Snapshot] = {}
        self._weight_norms: dict[str, Tensor] = {}

    def watch(self, parameters: Sequence[Mapping[str, nn.Parameter]]) -> None:
        self._parameters, self.is_active = parameters, True
        self.forget()

    def forget(self) -> None:
        """Disregard the gradients so far, because paceline has changed them."""
        self._has_passed = False

    def forget_weights(self) -> None:
        """Disregard the weights of the last backward pass, because an update has changed them."""
        self._weight_norms = {}

    @property
    def _compares_values(self) -> bool:
        return _is_checked(self._step())

    def after_backward(self) -> None:
        self._has_passed, self._is_clipped = True, False
        self.record_gradients()
        if self._compares_values:
            before = self._weight_norms
            self._weight_norms = _norms({name: p for each in self._parameters for name, p in each.items()})
            if name := _first_changed(before, self._weight_norms):
                self._warn(MOVED, name)

    def before_step(self, optimizer_index: int, optimizer: object) -> None:
        self.forget_weights()
        is_scaled = hasattr(optimizer, "found_inf")
        if self.is_active and self._has_passed and (name := self.edited_gradient(optimizer_index, is_scaled)):
            self._warn(CLIPPED if self._is_clipped else EDITED, name)

    def on_clip(self) -> None:
        """Record a clipping call that takes effect in the step."""
        if self.is_active and self._has_passed and not self._is_clipped:
            for index in range(len(self._parameters)):
                if name := self.edited_gradient(index, self._compares_values and object_registry.has_active_scaler()):
                    self._warn(EDITED, name)
            self.record_gradients()
            self._is_clipped = True

    def record_gradients(self) -> None:
        self._snapshots = {index: self._snapshot(index) for index in range(len(self._parameters))}

    def edited_gradient(self, optimizer_index: int, is_scaled: bool) -> str | None:
        """Name a gradient that has changed since `record_gradients`. A GradScaler raises no version counter."""
        if (before := self._snapshots.pop(optimizer_index, None)) is None:
            return None
        now = self._snapshot(optimizer_index)
        changed = (name for name, stamp in now.stamps.items() if before.stamps.get(name, stamp) != stamp)
        dropped = (name for name in before.stamps if self._is_clipped and name not in now.stamps)
        return next(itertools.chain(changed, dropped), None) or (
            None if is_scaled else _first_changed(before.norms, now.norms)
        )

    def _snapshot(self, index: int) -> Snapshot:
        gradients = _gradients(self._parameters[index])
        stamps = {name: (id(each), each._version) for name, each in gradients.items()}
        return Snapshot(stamps, _norms(gradients) if self._compares_values else {})

    def _warn(self, text: tuple[str, str], name: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            self._report(text[0].format(name), text[1])


class KeptGradientCheck:
    """Warns once if a backward pass adds to a gradient that a step has used, and the next step uses the sum.

    A pass that reaches another optimizer's old gradients, as in a GAN, causes no warning if they are reset afterwards.
    """

    def __init__(self, report: Report) -> None:
        self.is_active = False
        self._report = report
        self._steps = Counter[int]()
        self._stepped: dict[int, Mapping[str, nn.Parameter]] = {}
        """The parameters of the optimizers whose gradients may not have been reset since their step."""
        self._norms: dict[int, dict[str, Tensor]] = {}
        """The norms of those gradients before the current backward pass."""
        self._added_to: dict[int, str] = {}

    def before_backward(self) -> None:
        self._norms = {index: self._nonzero_norms(index) for index in self._stepped}
        for index in [index for index, norms in self._norms.items() if not norms]:
            self.on_reset(index)

    def after_backward(self) -> None:
        for index, before in self._norms.items():
            if name := _first_changed(before, self._nonzero_norms(index)):
                self._added_to[index] = name
        self._norms = {}

    def on_reset(self, optimizer_index: int) -> None:
        for found in (self._stepped, self._norms, self._added_to):
            found.pop(optimizer_index, None)

    def on_step(self, optimizer_index: int, parameters: Mapping[str, nn.Parameter]) -> None:
        name = self._added_to.get(optimizer_index)
        self.on_reset(optimizer_index)
        if self.is_active and name is not None:
            self.is_active = False
            self._report(KEPT[0].format(name), KEPT[1])
        if self.is_active and _is_checked(self._steps[optimizer_index]):
            self._stepped[optimizer_index] = parameters
        self._steps[optimizer_index] += 1

    def _nonzero_norms(self, index: int) -> dict[str, Tensor]:
        norms = _norms(_gradients(self._stepped[index]))
        return {name: norm for name, norm in zip(norms, read_all(list(norms.values())), strict=True) if norm > 0}


def _is_checked(step: int) -> bool:
    return step < FIRST_STEPS or step % THEN_EVERY == 0


def _gradients(parameters: Mapping[str, nn.Parameter]) -> dict[str, Tensor]:
    return {name: grad for name, p in parameters.items() if (grad := p.grad) is not None}


@torch.no_grad()
def _norms(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    return {name: torch.linalg.vector_norm(local(each)) for name, each in tensors.items() if not each.is_sparse}


def _first_changed(before: Mapping[str, Tensor], now: Mapping[str, Tensor]) -> str | None:
    changes = {name: (new > before[name]) | (new < before[name]) for name, new in now.items() if name in before}
    return next(itertools.compress(changes, read_all(list(changes.values()))), None)


class _WatchedHook(functools.partial[Tensor | None]):
    """A script's hook, which warns if it returns another gradient."""


def watch_hooks(model: nn.Module, report: Report) -> None:
    """Observe the hooks that the script has registered on parameters. Those that only read cause no warning."""
    warned: list[str] = []

    def run(hook: Callable[[Tensor], Tensor | None], name: str, gradient: Tensor) -> Tensor | None:
        if (result := hook(gradient)) is not None and result is not gradient and not warned:
            warned.append(name)
            report(HOOKED[0].format(name), HOOKED[1])
        return result

    for name, parameter in model.named_parameters():
        hooks = parameter._backward_hooks or {}
        for key, hook in hooks.items():
            if not (isinstance(hook, _WatchedHook) or str(getattr(hook, "__module__", "")).startswith("paceline.")):
                hooks[key] = _WatchedHook(run, hook, name)
