"""Clip the gradients of machines that form a run's only worker, and check the result. All must make each call.

Their links may be slow. Machines often divide only the computation, and each hold all weights and gradients. A shortcut
then saves the round trip for the norm.
"""

import math
from collections.abc import Iterable
from typing import Any

import torch
from msgspec import Struct
from torch import Tensor

from paceline.machines.model import MachinesModel
from paceline.model.gradient_norms import norms_of
from paceline.protocol.clipping import NORM_EPSILON
from paceline.protocol.findings import Finding, Precaution
from paceline.split.loop.clipping import has_doubles, norm_tensor, scale_shards
from paceline.split.loop.immediate_clipping import ImmediateClipper
from paceline.split.shards import local_gradients
from paceline.split.sharing.sum_check import sample_of
from paceline.split.split_model import combine_norms
from paceline.train.exchange.optimizer_control import clip_
from paceline.train.optim.deferred_clipping import listed
from paceline.train.patches.clipping import plain_clip_grad_norm_

FACTOR_TOLERANCE = 1e-5
"""The factor of clipping may be computed in float32, whatever the gradients' precision is."""


class _ReplicaNorm(Struct, array_like=True):
    """The last machine's norm, or None if its call leaves out a gradient. `is_double` selects the dtype of the norm."""

    value: float | None
    is_double: bool


class MachinesClipper(ImmediateClipper):
    """Changes `.grad` in the clipping call itself, and records the limit so that the step can compare it."""

    _split: MachinesModel

    def by_norm(self, parameters: Any, max_norm: float, norm_type: float) -> Tensor:
        """Serve `clip_grad_norm_`."""
        parameters = listed(parameters)  # An iterator could not be read twice.
        self._record_limit(max_norm)
        split = self._split
        if split.mesh.size == 1 and Precaution.ALONE in split.mesh.circumstances.precautions:
            # This class may be what has failed a check, and one machine has no need of it.
            split.finish_gradients()
            return plain_clip_grad_norm_([each.parameter for each in split.shards_of(parameters)], max_norm, norm_type)
        sampled = self._gradient_to_check(parameters)
        before = None if sampled is None else sample_of(sampled).clone()
        norm = self._try_shortcut(parameters, max_norm=float(max_norm), norm_type=float(norm_type))
        if norm is None:  # The ranks must gather their norms.
            shards, norm = self._shards_and_norm(parameters, norm_type)
            scale_shards(shards, max_norm, norm)
        if sampled is not None and before is not None:
            self._check_scaling(before, sample_of(sampled), float(max_norm), float(norm))
        return norm.to(self._split.mesh.device)

    def by_value(self, parameters: Any, clip_value: float) -> None:
        self._record_limit(clip_value)
        super().by_value(parameters, clip_value)

    def by_given_norm(self, parameters: list[Tensor], max_norm: float, total_norm: Tensor) -> None:
        self._record_limit(max_norm)
        super().by_given_norm(parameters, max_norm, total_norm)

    def _gradient_to_check(self, parameters: list[Tensor]) -> Tensor | None:
        """Return the last parameter's finished gradient, if this is one of several machines and holds it."""
        split = self._split
        if split.mesh.size == 1:
            return None
        split.finish_gradients()
        gradients = local_gradients(split.shards_of(parameters[-1:])).values()
        return next((each for each in gradients if each.is_floating_point() and not each.is_sparse), None)

    def _check_scaling(self, before: Tensor, after: Tensor, max_norm: float, norm: float) -> None:
        """Raise CheckFailed unless clipping has scaled these elements as PyTorch would.

        All machines clip alike, so no comparison between them would show a fault.
        """
        if not 0 <= max_norm < norm < math.inf:
            return
        precision = torch.finfo(before.dtype)
        tolerance = max(4 * precision.eps, FACTOR_TOLERANCE)
        factor = max_norm / (norm + NORM_EPSILON)
        for old, new in zip(*torch.stack([before, after]).tolist(), strict=True):
            if abs(new - factor * old) > tolerance * abs(factor * old) + precision.tiny * (1 + abs(old)):
                cause = "clipping has not scaled the gradients by its norm"
                self._split.mesh.on_finding(Finding(cause, "train with --workers 1", last_right_step=0))

    def _record_limit(self, limit: float) -> None:
        """Each machine clips by its own script's limit, so the step compares those."""
        self._split.shared.loss_record.add([float(limit)])

    def measure(
        self, parameters: Iterable[Tensor], norm_type: float = 2.0, must_be_finite: bool = False, foreach: Any = None
    ) -> Tensor:
        """Return the norm of these parameters' gradients over all ranks. It is the same number on each."""
        parameters = listed(parameters)
        if not must_be_finite:
            norm = self._try_shortcut(parameters, max_norm=None, norm_type=float(norm_type))
            if norm is not None:
                return norm.to(self._split.mesh.device)
        return super().measure(parameters, norm_type, must_be_finite)

    def _try_shortcut(self, parameters: list[Tensor], max_norm: float | None, norm_type: float) -> Tensor | None:
        """Clip without a round trip, if every machine holds all weights and the call covers all gradients.

        Each machine could then measure the norm alone. But devices may round it differently, and the replicas would
        drift apart, so the last machine broadcasts its norm. It waits for nobody, and the others wait only for this
        message. They would soon wait for that machine anyway, as `optimizer.step()` needs a message from each one.

        Args:
            max_norm: The limit, or None to measure only.

        Returns:
            The norm on the CPU. If this shortcut does not apply, all machines return None and have clipped nothing.
        """
        split = self._split
        mesh = split.mesh
        split.finish_gradients()
        holder_counts = {len(shard.holders) for shard in split.shards}
        is_replicated = holder_counts == {mesh.size}
        if not is_replicated:
            return None

        listed_here = set(self._listed_shards(parameters))  # Those that the script has passed on this machine.
        by_shard = local_gradients(split.shards)
        gradients = list(by_shard.values())
        covers_all_gradients = listed_here.issuperset(by_shard)
        is_late = split.late.lateness is not None
        own_norm = split.late.known_norm(gradients) if is_late and covers_all_gradients and norm_type == 2 else None
        if own_norm is not None:
            mesh.check_in("clipping by the norm of the sum")
            shared = _ReplicaNorm(value=own_norm, is_double=has_doubles(listed_here))
        else:
            if covers_all_gradients:
                own_norm = combine_norms([norms_of(gradients, norm_type)], norm_type)
            # A call covers what any machine has passed. If the last one has passed all, no other list matters.
            shared = self._agree_on(_ReplicaNorm(value=own_norm, is_double=has_doubles(listed_here)))
        if shared.value is None:
            return None
        norm = norm_tensor(shared.value, shared.is_double)
        clip_(gradients, norm, max_norm, if_nan=math.nan)  # As in PyTorch, a NaN norm makes all gradients NaN.

        # The step checks that the gradients are finite, and need not read them again if that is known. This machine's
        # own norm proves that they were finite, and a factor between 0 and 1 has left them so.
        are_norms_finite = own_norm is not None and math.isfinite(own_norm + float(norm))
        were_finite = are_norms_finite and norm_type > 0  # Other norms can be finite although an element is not.
        has_safe_factor = max_norm is None or max_norm >= 0
        if were_finite and has_safe_factor:
            split.finite_gradients.remember(gradients)
        return norm

    def _agree_on(self, own: _ReplicaNorm) -> _ReplicaNorm:
        """Return the norm for all machines. Under a late sum, each has its own gradient, and all their norms count."""
        mesh = self._split.mesh
        late = self._split.late
        if late.lateness is None:
            last: _ReplicaNorm = mesh.broadcast(own, source=mesh.size - 1, name="clipping", kind=_ReplicaNorm)
            return last
        by_rank: list[_ReplicaNorm] = mesh.all_gather("clipping", own, _ReplicaNorm)
        norms = [each.value for each in by_rank if each.value is not None]
        return _ReplicaNorm(late.mean_norm(norms) if len(norms) == mesh.size else None, by_rank[-1].is_double)
