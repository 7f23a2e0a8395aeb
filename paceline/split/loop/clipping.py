"""Clip the gradients of a split model, whose parameters are spread over several ranks, by one norm over all of them.

PyTorch's `clip_grad_norm_` would see only this rank's gradients. `train/patches/clipping.py` therefore redirects it and
its relatives to a *clipper*, which `preparation.py` creates. The script makes these calls on all ranks, between
`backward()` and `optimizer.step()`. A *shard* (`ParameterShard`) stands for one parameter. Every rank has the same list
of shards, and holds all, some or none of the elements of each. A *worker* is one model replica with all of its ranks.

With several workers, the limit must apply to their average gradient, which exists only in `optimizer.step()`.
`SplitClipper` therefore measures the norm, and usually only records the limit for that step. If there is no average to
wait for, as after `worker.average_gradients()`, it changes `.grad` at once. Its base class `Clipper` makes that choice,
and calls `scale` or `clamp` in the second case. In a run of one worker, `SplitClipper` serves only
`worker.clip_grad_norm_` and `worker.clip_grad_value_`, and PyTorch's functions use `immediate_clipping.py`.
"""

import functools
import math
from collections.abc import Iterable, Mapping, Sequence
from itertools import compress
from typing import Any, NamedTuple

import torch
from msgspec import Struct
from torch import Tensor, nn

from paceline.errors import ModelError
from paceline.job import Job
from paceline.split.shards import ParameterShard, local_gradients, to_local
from paceline.split.split_model import SplitModel, combine_norms
from paceline.split.whole.parameter import WholeGradient
from paceline.split.whole.scope import using_shards
from paceline.train.exchange.optimizer_control import clip_
from paceline.train.optim.accumulation import Window
from paceline.train.optim.deferred_clipping import Clipper, listed
from paceline.train.optim.joint_clipping import JointClip, SplitJointClip


class ClipReport(Struct, array_like=True):
    """What one rank tells the others about a clipping call.

    Attributes:
        is_listed: For each shard of the model, a byte that says whether this rank's script has passed it to the call.
        has_gradient: For each shard, a byte that says whether this rank holds a gradient of it.
        norms: The norms of the listed gradients that this rank counts. If several hold the same, only one counts it.
    """

    is_listed: bytes
    has_gradient: bytes
    norms: list[float]


class _Selection(NamedTuple):
    """The shards that any rank has passed to a clipping call, and their norm if the ranks' reports suffice for it."""

    shards: list[ParameterShard]
    norm: float | None


class SplitClipper(Clipper):
    """Records limits for the averaged gradient, like its base class, but measures and scales across the ranks.

    All ranks must make each call, because it is a collective. The parameters that a rank passes are *listed* there, and
    those that any rank has listed are *selected*. The two differ if the script filters by what a rank holds, as with
    `p.grad is not None`: one pipeline stage may list only a, and the other only b. Both then select a and b.

    Args:
        windows: For each optimizer, the gradients accumulated for its next step, and the limits recorded for it.
        job: The run's settings.
        split: The model.
    """

    def __init__(self, windows: Sequence[Window], job: Job, split: SplitModel) -> None:
        super().__init__(windows, accumulates=job.accumulate > 1)
        self._split = split
        self._is_averaged = job.max_workers > 1 and not job.uses_local_steps
        """Whether a step uses the average gradient of several workers."""
        self._ids_with_gradient: set[int] = set()
        """The ids of the parameters that had a gradient on any rank at the latest `_select`."""

    @using_shards()
    def watch(self, model: nn.Module, is_independent: bool) -> None:
        """Learn the parameters' names, and whether each worker steps on its own gradient (`is_independent`).

        The model usually lists stand-ins that act as whole tensors. `using_shards` makes it list the real parameters.
        """
        super().watch(model, is_independent)

    # The script's calls -----------------------------------------------------------------------------------------------

    def by_norm(self, parameters: Any, max_norm: float, norm_type: float) -> Tensor:
        """Serve `clip_grad_norm_`. A script may go on after an exception here only if all ranks have raised one."""
        with self._split.mesh.sharing_exceptions("clipping"):
            return super().by_norm(self._selected_parameters(parameters), max_norm, norm_type)

    def by_value(self, parameters: Any, clip_value: float) -> None:
        """Serve `clip_grad_value_`."""
        with self._split.mesh.sharing_exceptions("clipping"):
            super().by_value(self._selected_parameters(parameters), clip_value)

    def by_given_norm(self, parameters: list[Tensor], max_norm: float, total_norm: Tensor) -> None:
        """Serve `clip_grads_with_norm_`."""
        with self._split.mesh.sharing_exceptions("clipping"):
            super().by_given_norm(self._selected_parameters(parameters), max_norm, self._agree_on_norm(total_norm))

    def measure(
        self, parameters: Iterable[Tensor], norm_type: float = 2.0, must_be_finite: bool = False, foreach: Any = None
    ) -> Tensor:
        """Return the norm of these parameters' gradients over all ranks. It is the same number on each."""
        _, norm = self._shards_and_norm(parameters, norm_type)
        if must_be_finite and not norm.isfinite():
            raise RuntimeError(f"the gradient norm is {float(norm)}, and error_if_nonfinite is set")
        return norm.to(self._split.mesh.device)

    def split_parameters_of(self, gradients: Sequence[Tensor | None]) -> list[Tensor] | None:
        """Find the parameters behind the arguments of `get_total_norm`, so that `measure` can serve that call.

        Returns:
            None unless every tensor is the current `.grad` of a different parameter of a split model.
        """
        # The script sees a split `.grad` as a `WholeGradient`, whose `binding` knows the shard and its latest gradient.
        current = [each for each in gradients if isinstance(each, WholeGradient) and each.binding.gradient is each]
        shards = {each.binding.shard for each in current}
        if not shards or len(shards) != len(gradients):
            return None
        return [shard.parameter for shard in shards]

    # The operations that the base class uses --------------------------------------------------------------------------

    def scale(self, parameters: list[Tensor], max_norm: float, norm: Tensor) -> None:
        """Clip this rank's gradients by the `norm` over all ranks, when there is no average to wait for."""
        scale_shards(self._select(parameters).shards, max_norm, norm)

    def clamp(self, parameters: list[Tensor], clip_value: float) -> None:
        """Clamp this rank's gradients, when there is no average to wait for."""
        gradients = local_gradients(self._select(parameters).shards)
        clip_(gradients.values(), max_value=clip_value)

    def has_gradient(self, parameter: Tensor) -> bool:
        """Return whether any rank holds a gradient of it, so that the base class decides alike on all ranks."""
        return id(parameter) in self._ids_with_gradient

    def _make_joint(self, windows: Sequence[Window], untrained: Mapping[str, Tensor]) -> JointClip:
        """Return the record of a call whose norm spans several optimizers, or parameters that no optimizer trains."""
        # The limit must apply to the norm of the workers' average, but `_l2_norm` can measure only this worker's.
        if self._is_averaged:
            span = f"{next(iter(untrained))}, which no optimizer trains" if untrained else f"{len(windows)} optimizers"
            raise ModelError(
                f"several split workers cannot clip by a norm that includes {span}",
                "clip the parameters of each optimizer in a call of its own",
            )
        # The base class raises ModelError instead of recording a limit on any norm but L2.
        measure = functools.partial(_l2_norm, self._split)
        scale = functools.partial(_scale_parameters, self._split)
        return SplitJointClip(windows, untrained, measure, scale)

    # Agreeing with the other ranks ------------------------------------------------------------------------------------

    def _select(self, parameters: Any, norm_type: float | None = None) -> _Selection:
        """Find the shards that any rank has listed. This is a collective.

        With a `norm_type`, the same message carries the norms, which usually saves a second collective.
        """
        self._split.finish_gradients()  # This completes any sums between the ranks. It may be called many times.
        shards = self._split.shards
        listed_here = set(self._listed_shards(parameters))
        gradients = local_gradients(shards)
        norms: list[float] = []
        if norm_type is not None:
            norms = self._split.local_norms([shard for shard in shards if shard in listed_here], norm_type)
        own = ClipReport(
            is_listed=bytes([shard in listed_here for shard in shards]),
            has_gradient=bytes([shard in gradients for shard in shards]),
            norms=norms,
        )
        reports: list[ClipReport] = self._split.mesh.all_gather("clipping", own, ClipReport)

        self._ids_with_gradient = {
            id(shard.parameter) for report in reports for shard in self._flagged(report.has_gradient)
        }
        selected = {shard for report in reports for shard in self._flagged(report.is_listed)}
        norm = None
        if norm_type is not None and all(self._has_all_norms(report, selected) for report in reports):
            norm = combine_norms([report.norms for report in reports], norm_type)
        return _Selection(shards=[shard for shard in shards if shard in selected], norm=norm)

    def _has_all_norms(self, report: ClipReport, selected: set[ParameterShard]) -> bool:
        """Return whether a rank has itself listed, and so measured, every selected gradient that it holds."""
        held = selected.intersection(self._flagged(report.has_gradient))
        return held.issubset(self._flagged(report.is_listed))

    def _flagged(self, flags: bytes) -> Iterable[ParameterShard]:
        """Return the shards whose byte is set. Of the shards a, b and c, the bytes 1, 0, 1 give a and c."""
        return compress(self._split.shards, flags)

    def _selected_parameters(self, parameters: Any) -> list[Tensor]:
        return [shard.parameter for shard in self._select(parameters).shards]

    def _listed_shards(self, parameters: Any) -> list[ParameterShard]:
        """Return the shards that this rank has listed. Raises ModelError for other tensors that have a gradient."""
        given = listed(parameters)  # The script may pass one tensor, or an iterator.
        known = self._split.shards_of(given)
        if len(known) < len(given):
            unknown = [parameter for parameter in given if not self._split.shards_of([parameter])]
            if any(parameter.grad is not None for parameter in unknown):
                what = "clipping a split model together with parameters that prepare() was not given"
                raise ModelError(what, "pass their module to prepare() too, or clip them in a separate call")
        return known

    def _shards_and_norm(self, parameters: Any, norm_type: float) -> tuple[list[ParameterShard], Tensor]:
        """Return the shards that any rank has listed, and their norm on the CPU."""
        shards, norm = self._select(parameters, float(norm_type))
        if norm is None:  # Some rank holds a gradient that only other ranks have listed.
            norm = self._split.gradient_norm(shards, float(norm_type))
        return shards, norm_tensor(norm, has_doubles(shards))

    def _agree_on_norm(self, norm: Tensor) -> Tensor:
        """Return rank 0's value of a norm that the script has measured itself, so that all ranks scale alike.

        Raises:
            ModelError: The ranks' values differ by more than rounding.
        """
        mesh = self._split.mesh
        norms = mesh.all_gather("clip_grads_with_norm_()", float(norm))
        # Ranks on several hosts may have unlike devices, which round differently.
        rounding = max(1e-3, 2 * torch.finfo(norm.dtype).eps) if mesh.spans_hosts else 1e-6
        are_all_nan = all(map(math.isnan, norms))
        are_close = all(math.isclose(each, norms[0], rel_tol=rounding) for each in norms)
        if not (are_all_nan or are_close):
            raise ModelError(
                f"clip_grads_with_norm_() got another total_norm on each rank: {', '.join(f'{n:g}' for n in norms)}",
                "call clip_grad_norm_(), which measures the whole model; with max_norm=math.inf it only measures",
            )
        return norm if float(norm) == norms[0] else torch.full_like(norm, norms[0])


def _l2_norm(split: SplitModel, gradients: Mapping[str, Tensor]) -> float:
    """Return the norm of the gradients that all ranks pass, by parameter name. This is a collective."""
    # Elements that several ranks hold count only on the first of those, their primary.
    counted = [shard for shard in split.shards if shard.is_primary and shard.name in gradients]
    rank_norm = math.hypot(*(float(to_local(gradients[shard.name]).norm()) for shard in counted))
    return math.hypot(*split.mesh.all_gather("clipping", rank_norm))


def _scale_parameters(split: SplitModel, parameters: Iterable[Tensor], max_norm: float, norm: float) -> None:
    scale_shards(split.shards_of(parameters), max_norm, norm)


def scale_shards(shards: Iterable[ParameterShard], max_norm: float, norm: Tensor | float) -> None:
    """Clip this rank's gradients of these shards. As in PyTorch, a norm that is NaN spreads to all of them."""
    clip_(local_gradients(shards).values(), norm, float(max_norm), if_nan=math.nan)


def has_doubles(shards: Iterable[ParameterShard]) -> bool:
    """Return whether any of these parameters has double precision, which their norm then has too."""
    return bool({shard.dtype for shard in shards} & {torch.float64, torch.complex128})


def norm_tensor(norm: float, is_double: bool) -> Tensor:
    """Return the norm as a tensor on the CPU, so that computing the clipping factor does not wait for the device."""
    return torch.tensor(norm, dtype=torch.float64 if is_double else torch.float32, device="cpu")
