"""Clip a split model's gradients by one norm over all ranks."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from paceline.errors import ModelError
from paceline.exchange.common.optimizer_control import clip_
from paceline.job import Job
from paceline.parallel.shards import ParameterShard, to_local
from paceline.parallel.split_model import SplitModel, total_norm
from paceline.parallel.whole.parameter import WholeGradient
from paceline.parallel.whole.scope import using_shards
from paceline.train.optim.accumulation import Window
from paceline.train.optim.deferred_clipping import Clipper, listed
from paceline.train.optim.joint_clipping import ClipTarget, JointClip


class SplitJointClip(JointClip):
    """Clips by the norm of this worker's gradients over several optimizers, once their accumulation is complete."""

    def __init__(self, windows: Sequence[ClipTarget], untrained: Mapping[str, Tensor], split: SplitModel) -> None:
        super().__init__(windows, untrained)
        self._split, self._untrained_names = split, set(untrained)

    def spans(self, windows: Sequence[ClipTarget], untrained: Mapping[str, Tensor]) -> bool:
        return list(windows) == list(self.windows) and untrained.keys() == self._untrained_names

    @torch.no_grad()
    def gather(
        self, first: ClipTarget, accumulated: Mapping[str, Tensor] | None, weight: float, on_bad: Callable[[str], None]
    ) -> dict[str, Tensor] | None:
        own = {name: parameter.grad for name, parameter in first.parameters.items() if parameter.grad is not None}
        gradients = own | self._others(first, weight)
        counted = [to_local(gradients[s.name]) for s in self._split.shards if s.is_primary and s.name in gradients]
        norms = self._split.mesh.all_gather("clipping", math.hypot(*(float(each.norm()) for each in counted)))
        self._own_norm = math.hypot(*norms)
        self.limits = {t: limit for t, limit in self.limits.items() if t in self.windows or t in self._untrained}
        _scale(self._split.shards_of(first.parameters.values()), self.limits[first], self._own_norm)
        return {}


class SplitClipper(Clipper):
    """Records limits for the averaged gradient, like its base class. Each call is a collective of all ranks."""

    def __init__(self, windows: Sequence[Window], job: Job, split: SplitModel) -> None:
        super().__init__(windows, job.accumulate > 1)
        self._split = split
        self._is_averaged = job.max_workers > 1 and not job.uses_local_steps
        self._with_gradients: set[int] = set()

    @using_shards()
    def watch(self, model: nn.Module, is_independent: bool) -> None:
        super().watch(model, is_independent)

    def by_norm(self, parameters: Any, max_norm: float, norm_type: float) -> Tensor:
        return super().by_norm(self._parameters(parameters), max_norm, norm_type)

    def by_value(self, parameters: Any, clip_value: float) -> None:
        super().by_value(self._parameters(parameters), clip_value)

    def by_given_norm(self, parameters: list[Tensor], max_norm: float, total_norm: Tensor) -> None:
        super().by_given_norm(self._parameters(parameters), max_norm, self._common(total_norm))

    def measure(
        self, parameters: Iterable[Tensor], norm_type: float = 2.0, must_be_finite: bool = False, foreach: Any = None
    ) -> Tensor:
        _, norm = self._shards_and_norm(parameters, norm_type)
        if must_be_finite and not norm.isfinite():
            raise RuntimeError(f"the gradient norm is {float(norm)}, and error_if_nonfinite is set")
        return norm

    def split_parameters_of(self, gradients: Sequence[Tensor | None]) -> list[Tensor] | None:
        current = [each for each in gradients if isinstance(each, WholeGradient) and each.binding.gradient is each]
        shards = {each.binding.shard for each in current}
        return [shard.parameter for shard in shards] if 0 < len(shards) == len(gradients) else None

    def scale(self, parameters: list[Tensor], max_norm: float, norm: Tensor) -> None:
        _scale(self._shards(parameters), max_norm, norm)

    def clamp(self, parameters: list[Tensor], clip_value: float) -> None:
        clip_(_gradients(self._shards(parameters)), max_value=clip_value)

    def has_gradient(self, parameter: Tensor) -> bool:
        return id(parameter) in self._with_gradients

    def _make_joint(self, windows: Sequence[Window], untrained: Mapping[str, Tensor]) -> JointClip:
        if self._is_averaged:
            span = f"{next(iter(untrained))}, which no optimizer trains" if untrained else f"{len(windows)} optimizers"
            raise ModelError(
                f"several split workers cannot clip by a norm that includes {span}",
                "clip the parameters of each optimizer in a call of its own",
            )
        return SplitJointClip(windows, untrained, self._split)

    def _parameters(self, parameters: Any) -> list[Tensor]:
        return [shard.parameter for shard in self._shards(parameters)]

    def _shards(self, parameters: Any) -> list[ParameterShard]:
        return self._pool(parameters, None)[0]

    def _pool(self, parameters: Any, norm_type: float | None) -> tuple[list[ParameterShard], float | None]:
        """Return the shards that any rank has listed. A filter such as `p.grad is not None` differs between stages.

        With a `norm_type`, the same message carries their norm, unless a rank has left out a gradient that it holds.
        """
        self._split.finish_gradients()
        shards, given = self._split.shards, listed(parameters)
        known = self._split.shards_of(given)
        if len(known) < len(given) and any(not self._split.shards_of([p]) and p.grad is not None for p in given):
            what = "clipping a split model together with parameters that prepare() was not given"
            raise ModelError(what, "pass their module to prepare() too, or clip them in a separate call")
        chosen = set(known)
        own = [bytes(shard in chosen for shard in shards), bytes(shard.has_gradient for shard in shards)]
        norms = [] if norm_type is None else self._split.local_norms((s for s in shards if s in chosen), norm_type)
        ranks = self._split.mesh.all_gather("clipping", [*own, norms])
        self._with_gradients = {id(s.parameter) for i, s in enumerate(shards) if any(has[i] for _, has, _ in ranks)}
        indices = [index for index in range(len(shards)) if any(is_listed[index] for is_listed, _, _ in ranks)]
        is_complete = all(is_listed[index] or not has[index] for is_listed, has, _ in ranks for index in indices)
        norm = total_norm([each for _, _, each in ranks], norm_type) if is_complete and norm_type is not None else None
        return [shards[index] for index in indices], norm

    def _shards_and_norm(self, parameters: Any, norm_type: float) -> tuple[list[ParameterShard], Tensor]:
        shards, norm = self._pool(parameters, float(norm_type))
        norm = self._split.gradient_norm(shards, float(norm_type)) if norm is None else norm
        is_double = any(shard.dtype in (torch.float64, torch.complex128) for shard in shards)
        dtype = torch.float64 if is_double else torch.float32
        return shards, torch.tensor(norm, dtype=dtype, device=self._split.mesh.device)

    def _common(self, norm: Tensor) -> Tensor:
        """Return a norm that the script has measured. Raises ModelError if the ranks differ beyond rounding."""
        norms = self._split.mesh.all_gather("clip_grads_with_norm_()", float(norm))
        rounding = max(1e-3, 2 * torch.finfo(norm.dtype).eps) if self._split.mesh.spans_hosts else 1e-6
        if not (all(map(math.isnan, norms)) or all(math.isclose(each, norms[0], rel_tol=rounding) for each in norms)):
            raise ModelError(
                f"clip_grads_with_norm_() got another total_norm on each rank: {', '.join(f'{n:g}' for n in norms)}",
                "call clip_grad_norm_(), which measures the whole model; with max_norm=math.inf it only measures",
            )
        return norm if float(norm) == norms[0] else torch.full_like(norm, norms[0])


class ImmediateClipper(SplitClipper):
    """Serves PyTorch's functions in a run of one worker, which has no average to wait for."""

    def by_norm(self, parameters: Any, max_norm: float, norm_type: float) -> Tensor:
        shards, norm = self._shards_and_norm(parameters, norm_type)
        _scale(shards, max_norm, norm)
        return norm

    def by_value(self, parameters: Any, clip_value: float) -> None:
        self.clamp(parameters, clip_value)

    def by_given_norm(self, parameters: list[Tensor], max_norm: float, total_norm: Tensor) -> None:
        self.scale(parameters, max_norm, self._common(total_norm))


def _scale(shards: Iterable[ParameterShard], max_norm: float, norm: Tensor | float) -> None:
    clip_(_gradients(shards), norm, float(max_norm), if_nan=math.nan)  # PyTorch also spreads a NaN to all gradients.


def _gradients(shards: Iterable[ParameterShard]) -> Iterator[Tensor]:
    return (gradient for shard in shards if (gradient := shard.gradient) is not None)
