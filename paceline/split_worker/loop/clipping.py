"""Clip a split model's gradients by one norm over all ranks."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import compress
from typing import Any

import torch
from msgspec import Struct
from torch import Tensor, nn

from paceline.errors import ModelError
from paceline.exchange.common.optimizer_control import clip_
from paceline.job import Job
from paceline.model.gradient_norms import norms_of
from paceline.parallel.link_mesh import LinkMesh
from paceline.parallel.shards import ParameterShard, local_gradients, to_local
from paceline.parallel.split_model import SplitModel, total_norm
from paceline.parallel.whole.parameter import WholeGradient
from paceline.parallel.whole.scope import using_shards
from paceline.train.optim.accumulation import Window
from paceline.train.optim.deferred_clipping import Clipper, listed
from paceline.train.optim.joint_clipping import ClipTarget, JointClip


class ClipReport(Struct, array_like=True):
    """One rank's part of a clipping call. `is_listed` and `has_gradient` have a byte for each shard of the model."""

    is_listed: bytes
    has_gradient: bytes
    norms: list[float]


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
        with self._split.mesh.sharing_exceptions("clipping"):
            return super().by_norm(self._parameters(parameters), max_norm, norm_type)

    def by_value(self, parameters: Any, clip_value: float) -> None:
        with self._split.mesh.sharing_exceptions("clipping"):
            super().by_value(self._parameters(parameters), clip_value)

    def by_given_norm(self, parameters: list[Tensor], max_norm: float, total_norm: Tensor) -> None:
        with self._split.mesh.sharing_exceptions("clipping"):
            super().by_given_norm(self._parameters(parameters), max_norm, self._common(total_norm))

    def measure(
        self, parameters: Iterable[Tensor], norm_type: float = 2.0, must_be_finite: bool = False, foreach: Any = None
    ) -> Tensor:
        _, norm = self._shards_and_norm(parameters, norm_type)
        if must_be_finite and not norm.isfinite():
            raise RuntimeError(f"the gradient norm is {float(norm)}, and error_if_nonfinite is set")
        return norm.to(self._split.mesh.device)

    def split_parameters_of(self, gradients: Sequence[Tensor | None]) -> list[Tensor] | None:
        current = [each for each in gradients if isinstance(each, WholeGradient) and each.binding.gradient is each]
        shards = {each.binding.shard for each in current}
        return [shard.parameter for shard in shards] if 0 < len(shards) == len(gradients) else None

    def scale(self, parameters: list[Tensor], max_norm: float, norm: Tensor) -> None:
        _scale(self._shards(parameters), max_norm, norm)

    def clamp(self, parameters: list[Tensor], clip_value: float) -> None:
        clip_(local_gradients(self._shards(parameters)).values(), max_value=clip_value)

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

    def _listed_shards(self, parameters: Any) -> list[ParameterShard]:
        """Return the shards that this rank has listed. Raises ModelError for other tensors that have a gradient."""
        given = listed(parameters)
        known = self._split.shards_of(given)
        if len(known) < len(given) and any(not self._split.shards_of([p]) and p.grad is not None for p in given):
            what = "clipping a split model together with parameters that prepare() was not given"
            raise ModelError(what, "pass their module to prepare() too, or clip them in a separate call")
        return known

    def _pool(self, parameters: Any, norm_type: float | None) -> tuple[list[ParameterShard], float | None]:
        """Return the shards that any rank has listed. A filter such as `p.grad is not None` differs between stages.

        With a `norm_type`, the same message carries their norm, unless a rank has left out a gradient that it holds.
        """
        self._split.finish_gradients()
        shards = self._split.shards
        chosen = set(self._listed_shards(parameters))
        gradients = local_gradients(shards)
        own = ClipReport(
            is_listed=bytes([shard in chosen for shard in shards]),
            has_gradient=bytes([shard in gradients for shard in shards]),
            norms=[] if norm_type is None else self._split.local_norms([s for s in shards if s in chosen], norm_type),
        )
        reports: list[ClipReport] = self._split.mesh.all_gather("clipping", own, ClipReport)
        self._with_gradients = {id(s.parameter) for each in reports for s in compress(shards, each.has_gradient)}
        chosen = {shard for each in reports for shard in compress(shards, each.is_listed)}
        is_complete = all(
            chosen.intersection(compress(shards, each.has_gradient)).issubset(compress(shards, each.is_listed))
            for each in reports
        )
        norm = None
        if is_complete and norm_type is not None:
            norm = total_norm([each.norms for each in reports], norm_type)
        return [shard for shard in shards if shard in chosen], norm

    def _shards_and_norm(self, parameters: Any, norm_type: float) -> tuple[list[ParameterShard], Tensor]:
        """Return the shards that any rank has listed, and their norm on the CPU."""
        shards, norm = self._pool(parameters, float(norm_type))
        if norm is None:
            norm = self._split.gradient_norm(shards, float(norm_type))
        return shards, _norm_tensor(norm, _has_doubles(shards))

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
        parameters = listed(parameters)
        norm = self._clip_replicas(parameters, float(max_norm), float(norm_type))
        if norm is None:
            shards, norm = self._shards_and_norm(parameters, norm_type)
            _scale(shards, max_norm, norm)
        return norm.to(self._split.mesh.device)

    def measure(
        self, parameters: Iterable[Tensor], norm_type: float = 2.0, must_be_finite: bool = False, foreach: Any = None
    ) -> Tensor:
        parameters = listed(parameters)
        norm = None if must_be_finite else self._clip_replicas(parameters, None, float(norm_type))
        if norm is None:
            return super().measure(parameters, norm_type, must_be_finite)
        return norm.to(self._split.mesh.device)

    def _clip_replicas(self, parameters: list[Tensor], max_norm: float | None, norm_type: float) -> Tensor | None:
        """Clip without a round trip, if every machine holds all weights and the call covers all gradients.

        Devices may round a norm differently, so all machines use that of the last one. Because it waits for nobody,
        its report of the step follows at once. The leader must wait for that report anyway.

        Returns:
            The norm on the CPU, or None on all machines if they have done nothing.
        """
        split = self._split
        mesh = split.mesh
        if not isinstance(mesh, LinkMesh):
            return None
        split.finish_gradients()
        if {len(shard.holders) for shard in split.shards} != {mesh.size}:
            return None
        chosen = set(self._listed_shards(parameters))
        by_shard = local_gradients(split.shards)
        gradients = list(by_shard.values())
        own_norm = total_norm([norms_of(gradients, norm_type)], norm_type) if chosen.issuperset(by_shard) else None
        number, is_double = mesh.broadcast([own_norm, _has_doubles(chosen)], mesh.size - 1, name="clipping")
        if number is None:
            return None
        norm = _norm_tensor(number, is_double)
        clip_(gradients, norm, max_norm, if_nan=math.nan)

        # Each machine's own norm proves its gradients finite, and a factor between 0 and 1 leaves them so.
        is_finite = own_norm is not None and norm_type > 0 and math.isfinite(own_norm + float(norm))
        if is_finite and (max_norm is None or max_norm >= 0):
            split.finite_gradients.remember(gradients)
        return norm

    def by_value(self, parameters: Any, clip_value: float) -> None:
        self.clamp(parameters, clip_value)

    def by_given_norm(self, parameters: list[Tensor], max_norm: float, total_norm: Tensor) -> None:
        self.scale(parameters, max_norm, self._common(total_norm))


def _scale(shards: Iterable[ParameterShard], max_norm: float, norm: Tensor | float) -> None:
    # PyTorch also spreads a NaN to all gradients.
    clip_(local_gradients(shards).values(), norm, float(max_norm), if_nan=math.nan)


def _has_doubles(shards: Iterable[ParameterShard]) -> bool:
    return bool({shard.dtype for shard in shards} & {torch.float64, torch.complex128})


def _norm_tensor(norm: float, is_double: bool) -> Tensor:
    """The norm stays on the CPU, so that computing the clipping factor does not wait for the device."""
    return torch.tensor(norm, dtype=torch.float64 if is_double else torch.float32, device="cpu")
