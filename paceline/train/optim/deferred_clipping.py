"""Record a script's clipping calls, which take effect on the averaged gradient at the next step."""

import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.utils import clip_grad_value_, clip_grads_with_norm_, get_total_norm

from paceline.errors import ModelError
from paceline.train.optim.accumulation import Window
from paceline.train.optim.joint_clipping import ClipTarget, JointClip
from paceline.utils.log import notice

OR_AVERAGE = "or call worker.average_gradients() before clipping"
FREEZE = "freeze it with requires_grad_(False), or clip only the optimizer's parameters"


def listed(parameters: Tensor | Iterable[Tensor]) -> list[Tensor]:
    """Return one tensor or several as a list."""
    return [parameters] if isinstance(parameters, Tensor) else list(parameters)


class Clipper:
    """Clips for one worker. `windows` has one entry for each optimizer; `accumulates` says if steps span batches."""

    def __init__(self, windows: Sequence[Window], accumulates: bool) -> None:
        self._windows = windows
        self._accumulates = accumulates
        self.is_local = self.was_called = False
        self.on_deferred: Callable[[], None] = lambda: None
        self.is_immediate = False
        """Whether `.grad` already holds the gradient of the update, so that clipping need not wait for the step."""
        self._names: dict[Tensor, str] = {}
        self._joint: JointClip | None = None
        self._last_untrained: weakref.ref[Any] | None = None

    def watch(self, model: nn.Module, is_independent: bool) -> None:
        """Learn the prepared model. `is_independent` says that each worker steps on its own gradient."""
        self._names = {parameter: name for name, parameter in model.named_parameters()}
        self.is_local = is_independent and not self._accumulates

    def by_norm(self, parameters: Any, max_norm: float, norm_type: float) -> Tensor:
        """See `Worker.clip_grad_norm_`."""
        parameters = listed(parameters)
        if self.is_immediate:
            self.scale(parameters, max_norm, norm := self.measure(parameters, norm_type))
            return norm
        if norm_type != 2:
            fix = f"the average is clipped by its L2 norm: leave norm_type out, {OR_AVERAGE}"
            raise ModelError(f"norm_type = {norm_type}", fix)
        norm = self.measure(parameters)
        self._clip(parameters, parameters, max_norm, norm)
        return norm

    def by_given_norm(self, parameters: list[Tensor], max_norm: float, total_norm: Tensor) -> None:
        """Clip as `clip_grads_with_norm_` does. The step writes the norm of the average into `total_norm`.

        Raises:
            ModelError: `total_norm` is the L2 norm neither of these gradients nor of the whole model's.
        """
        joint = self._joint
        is_shared = joint and joint.is_finished and any(total_norm is norm for norm in joint.norms)
        if self.is_local or self.is_immediate or is_shared:
            self.scale(parameters, max_norm, total_norm)  # this norm is already the one that counts
            return
        if not self._with_gradient(parameters):
            return
        spans = [parameters]
        for span in ([p for window in self._windows for p in window.parameters.values()], list(self._names)):
            if self._with_gradient(spans[-1]) < self._with_gradient(span):
                spans.append(list(span))
        given = float(total_norm)
        norms = [float(self.measure(span)) for span in spans]
        norm, measured = min(zip(norms, spans, strict=True), key=lambda each: abs(each[0] - given))
        rounding = max(torch.finfo(p.dtype).eps for p in measured if self.has_gradient(p))
        if abs(norm - given) > max(1e-4, 2 * rounding) * norm:
            raise ModelError(
                f"clip_grads_with_norm_() got total_norm = {given:g}, but the gradients' L2 norm is {norms[0]:g}",
                "only that norm can be measured on the average: pass get_total_norm() of the same gradients",
            )
        self._clip(parameters, measured, max_norm, total_norm)

    def by_value(self, parameters: Any, clip_value: float) -> None:
        """See `Worker.clip_grad_value_`."""
        if self.is_immediate:
            self.clamp(listed(parameters), clip_value)
            return
        found = self._covered(listed(parameters))
        if not clip_value > 0:
            raise ModelError(f"clip_value = {clip_value}", "give a value above 0")
        for window in found:
            window.clip(value=float(clip_value))

    def apply_pending(self) -> None:
        """Carry out this step's earlier clipping calls, now that `.grad` holds the average."""
        for window in self._windows:
            if window.joint is not None:
                what = "average_gradients() follows clipping by a norm that covers more than one optimizer's parameters"
                raise ModelError(what, "call average_gradients() first")
            parameters = listed(window.parameters.values())
            norm = None
            if window.max_norm is not None:
                self.scale(parameters, window.max_norm, norm := self.measure(parameters))
            if window.max_value is not None:
                self.clamp(parameters, window.max_value)
            window.clear(None if norm is None else float(norm))

    def measure(
        self, parameters: Iterable[Tensor], norm_type: float = 2.0, must_be_finite: bool = False, foreach: Any = None
    ) -> Tensor:
        """Return the norm of this worker's own gradients."""
        return get_total_norm([p.grad for p in parameters if p.grad is not None], norm_type, must_be_finite, foreach)

    def split_parameters_of(self, gradients: Sequence[Tensor | None]) -> list[Tensor] | None:
        """Return the parameters whose gradients these are, if their norm spans several ranks."""
        return None

    def scale(self, parameters: list[Tensor], max_norm: float, norm: Tensor) -> None:
        """Clip this worker's own gradients now."""
        clip_grads_with_norm_(parameters, max_norm, norm)

    def clamp(self, parameters: list[Tensor], clip_value: float) -> None:
        """Clamp this worker's own gradients now."""
        clip_grad_value_(parameters, clip_value)

    def has_gradient(self, parameter: Tensor) -> bool:
        return parameter.grad is not None

    def _with_gradient(self, parameters: Iterable[Tensor]) -> set[int]:
        return {id(parameter) for parameter in parameters if self.has_gradient(parameter)}

    def _make_joint(self, windows: Sequence[Window], untrained: Mapping[str, Tensor]) -> JointClip:
        return JointClip(windows, untrained)

    def _clip(self, scaled: list[Tensor], measured: list[Tensor], max_norm: float, norm: Tensor) -> None:
        """Scale the gradients of `scaled` by the norm over `measured`, which the script holds in `norm`."""
        if not max_norm > 0:
            raise ModelError(f"max_norm = {max_norm}", "give a norm above 0")
        windows = self._covered(measured)
        max_norm = float(max_norm)
        untrained = self._untrained(measured, windows)
        if len(windows) == 1 and not untrained:
            windows[0].clip(norm=max_norm, measured=norm)
            return
        joint = next((w.joint for w in windows if w.joint is not None and w.gradients.check_clipped()), None)
        if joint is None or not joint.spans(windows, untrained):
            self._check_joint(windows, untrained)
            joint = self._joint = self._make_joint(windows, untrained)
        joint.norms.append(norm)
        given = set(map(id, scaled))
        targets: list[ClipTarget | str] = [*self._covered(scaled), *(n for n, p in untrained.items() if id(p) in given)]
        for target in targets:
            joint.limits[target] = min(max_norm, joint.limits.get(target, max_norm))
            if isinstance(target, Window):
                target.clip(norm=max_norm, joint=joint)

    def _untrained(self, parameters: list[Tensor], windows: Sequence[Window]) -> dict[str, Tensor]:
        """Return the parameters that have a gradient and belong to none of these optimizers, by name."""
        trained = {id(p) for window in windows for p in window.parameters.values()}
        return {
            self._names.get(parameter, f"parameters[{position}]"): parameter
            for position, parameter in enumerate(parameters)
            if id(parameter) not in trained and self.has_gradient(parameter)
        }

    def _check_joint(self, windows: Sequence[Window], untrained: Mapping[str, Tensor]) -> None:
        if len(windows) > 1 and any(window.tables for window in windows):
            what = f"clipping sparse tables and the parameters of {len(windows)} optimizers by one norm"
            raise ModelError(what, "clip those of each optimizer alone, or make them param groups of one")
        if not untrained:
            return
        name, parameter = next(iter(untrained.items()))
        what = f"the clipping norm includes {name}, which no optimizer trains"
        if self._accumulates:
            raise ModelError(f"{what} and worker.accumulate() does not average", FREEZE)
        if parameter.grad is None:  # another rank holds it
            return
        if not self.is_local and self._last_untrained is not None and self._last_untrained() is parameter.grad:
            notice(f"{what} or resets, so it may differ from one process's. Call model.zero_grad(), {FREEZE}")
        self._last_untrained = weakref.ref(parameter.grad)

    def _covered(self, parameters: list[Tensor]) -> list[Window]:
        """Return the optimizers that train these parameters. Raises ModelError if one is only partly covered."""
        self.was_called = True
        self.on_deferred()
        given = set(map(id, parameters))
        found = []
        for window in self._windows:
            ours = {id(p) for p in window.parameters.values() if p.requires_grad}
            needed = ours & self._with_gradient(window.parameters.values()) or ours
            if ours and needed <= given:
                found.append(window)
            elif ours & given or len(self._windows) == 1:
                raise ModelError(
                    f"clipping {len(ours & given)} of the {len(ours)} parameters that an optimizer trains",
                    f"give model.parameters(), because the averaged gradient is clipped as a whole, {OR_AVERAGE}",
                )
        if not found:
            raise ModelError("clipping parameters that no prepared optimizer trains", "give model.parameters()")
        return found
