"""Warn when a script works on a gradient that covers only its own share of the batch.

A mask or a constant factor commutes with the average, and clipping by hand does not. Only the factor can be recognized
from outside, and released scripts with a mask are right, so by default these are warnings.
"""

import functools
import itertools
import math
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor, nn

from paceline.model.replica.device_transfer import read_all
from paceline.train.optim.loss_scaling import local
from paceline.train.resume import object_registry
from paceline.utils.torch_private import backward_hooks, get_version

FIRST_STEPS = 10
THEN_EVERY = 100
"""The steps in which values are compared. All steps compare version counters, which miss writes through `.data`."""

SAMPLED_ELEMENTS = 256

AVERAGE_FIRST = "call worker.average_gradients() after backward()"
HARMLESS = "unless the change is linear, as a mask is"
EDITED = (
    "the script changes the gradient of {} before optimizer.step(), where it covers only this worker's batch",
    f"{HARMLESS}, {AVERAGE_FIRST}",
)
CLIPPED = (
    "the script changes the gradient of {} after clipping, but clipping waits for the average and so acts last",
    f"{AVERAGE_FIRST}, or clip last",
)
HOOKED = (
    "a hook changes the gradient of {} during backward(), where it covers only a share of the batch",
    f"{HARMLESS}, edit .grad after worker.average_gradients()",
)
MOVED = (
    "the script changes {} between two backward passes of one step, so each worker may follow its own gradient",
    AVERAGE_FIRST,
)
KEPT = (
    "optimizer.step() uses the gradient of {} again, because the script has not reset it since the last step. No "
    "other worker or checkpoint has it",
    "call optimizer.zero_grad() in every step",
)

Report = Callable[[str, str], None]
"""Takes what was found and its fix. It warns or raises, as the job's `on_mismatch` says."""


class Snapshot(NamedTuple):
    """One optimizer's gradients after a backward pass. It holds no reference to them, so `zero_grad` frees them."""

    stamps: dict[str, tuple[int, int]]
    norms: dict[str, Tensor]
    samples: dict[str, Tensor]


class ConstantFactors:
    """Recognizes gradients that the script multiplies by the same number in every step, as in `p.grad /= 2`."""

    def __init__(self) -> None:
        self._factors: dict[str, float] = {}
        self._unedited: set[str] = set()
        self._through_data: set[str] = set()
        """The gradients whose factor raises no version counter, so that only measured steps show it."""
        self.unconfirmed: set[str] = set()
        """The gradients whose factor was seen only once."""

    @property
    def needs_values(self) -> bool:
        """Whether the next step must be measured too. A factor of 1 may be a limit that is not reached yet."""
        return bool(self.unconfirmed) or 1.0 in self._factors.values()

    def first_other(self, before: Snapshot, now: Snapshot, edited: Collection[str], may_begin: bool) -> str | None:
        """Name a gradient that was `edited` in another way, or that has lost its factor."""
        for name in now.stamps:
            if name not in before.norms or name not in now.norms:  # Its values were not read in this step.
                if (name in edited) != (name in self._factors and name not in self._through_data):
                    return name
            elif name in edited or name in self._factors:
                if not self._is_constant(name, before, now, may_begin):
                    return name
            else:
                self._unedited.add(name)
        return None

    def _is_constant(self, name: str, before: Snapshot, now: Snapshot, may_begin: bool) -> bool:
        old, new = (torch.cat([each.norms[name][None], each.samples[name]]) for each in (before, now))
        if old.is_complex() or old.shape != new.shape:
            return False
        tolerance = max(1e-5, 4 * torch.finfo(old.dtype).eps)
        old = old.cpu().double()
        new = new.cpu().double()
        if not (old[0].isfinite() and (old[0] or new[0])):
            return True
        factor = float(new[0] / old[0])
        if name in self._factors:
            self.unconfirmed.discard(name)
        elif may_begin and factor and name not in self._unedited:  # A script that skips spikes may zero them all.
            self._factors[name] = factor
            self.unconfirmed.add(name)
            if before.stamps[name] == now.stamps[name]:
                self._through_data.add(name)
        is_same = math.isclose(factor, self._factors.get(name, math.nan), rel_tol=tolerance)
        return is_same and bool((new - factor * old)[1:].norm() <= tolerance * new[1:].norm())


class LocalGradientCheck:
    """Follows backward passes and steps. `parameters` has those of each optimizer, and `step` counts the steps."""

    def __init__(self, step: Callable[[], int], report: Report) -> None:
        self.is_active = self._has_passed = self._is_clipped = False
        self._warned: set[tuple[str, str]] = set()
        self._step = step
        self._report = report
        self._parameters: Sequence[Mapping[str, nn.Parameter]] = ()
        self._snapshots: dict[int, Snapshot] = {}
        self._weight_norms: dict[str, Tensor] = {}
        self._factors = ConstantFactors()

    def watch(self, parameters: Sequence[Mapping[str, nn.Parameter]]) -> None:
        self._parameters = parameters
        self.is_active = True
        self._factors = ConstantFactors()
        self.forget()

    def forget(self) -> None:
        """Disregard the gradients so far, because paceline has changed them."""
        self._has_passed = False

    def forget_weights(self) -> None:
        """Disregard the weights of the last backward pass, because an update has changed them."""
        self._weight_norms = {}

    @property
    def _compares_values(self) -> bool:
        return _is_checked(self._step()) or self._factors.needs_values

    def after_backward(self) -> None:
        self._has_passed = True
        self._is_clipped = False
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
        edited = [name for name, stamp in now.stamps.items() if before.stamps.get(name, stamp) != stamp]
        edited += [name for name in before.stamps if self._is_clipped and name not in now.stamps]
        edited += [] if is_scaled else _changed(before.norms, now.norms)
        if is_scaled or self._is_clipped or EDITED in self._warned:
            return next(iter(edited), None)
        return self._factors.first_other(before, now, set(edited), may_begin=self._step() < FIRST_STEPS)

    def on_finish(self) -> None:
        """Warn about a factor that no second step has confirmed."""
        if self.is_active and self._factors.unconfirmed:
            self._warn(EDITED, min(self._factors.unconfirmed))

    def _snapshot(self, index: int) -> Snapshot:
        gradients = _gradients(self._parameters[index])
        stamps = {name: (id(each), get_version(each)) for name, each in gradients.items()}
        norms = _norms(gradients) if self._compares_values else {}
        return Snapshot(stamps, norms, {name: _sample(gradients[name]) for name in norms})

    def _warn(self, text: tuple[str, str], name: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            self._factors = ConstantFactors() if text is EDITED else self._factors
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


def _sample(gradient: Tensor) -> Tensor:
    flat = local(gradient).detach().reshape(-1)
    return flat[:: len(flat) // SAMPLED_ELEMENTS + 1].clone()


def _first_changed(before: Mapping[str, Tensor], now: Mapping[str, Tensor]) -> str | None:
    return next(iter(_changed(before, now)), None)


def _changed(before: Mapping[str, Tensor], now: Mapping[str, Tensor]) -> list[str]:
    changes = {name: (new > before[name]) | (new < before[name]) for name, new in now.items() if name in before}
    return list(itertools.compress(changes, read_all(list(changes.values()))))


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
        hooks = backward_hooks(parameter) or {}
        for key, hook in hooks.items():
            if not (isinstance(hook, _WatchedHook) or str(getattr(hook, "__module__", "")).startswith("paceline.")):
                hooks[key] = _WatchedHook(run, hook, name)
