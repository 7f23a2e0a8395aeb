"""Share an evaluation by whole batches: each machine computes some, and all get every result."""

from collections.abc import Callable, Sequence
from typing import Any

import torch

from paceline.errors import ModelError
from paceline.machines.turns.rotation import Rotation, size_of
from paceline.model import trees
from paceline.model.passes.trials import read_clock
from paceline.model.random_states import python_random_states
from paceline.protocol.findings import Precaution
from paceline.split.sharing import huggingface, outputs, randomness
from paceline.split.sharing.deliveries import EAGER_BYTES
from paceline.split.sharing.own_inputs import NOT_SHARED
from paceline.split.sharing.shared_model import SharedModel
from paceline.split.whole.scope import using_shards
from paceline.utils.log import notice

BATCHES_PER_MACHINE = 4
"""The machines read so many batches for each of them, and meet once when those are done."""

MAX_BYTES_PER_S = 5e6
"""Larger results for each second of computing, such as a language model's logits, may be faster to compute again."""

LATE_EFFECTS = "an evaluation has changed the model or drawn random numbers, although its first batch did not"


class EvaluationInTurns:
    """One pass over an evaluation's loader. Its methods are collective.

    Every machine computes the first batch. The later ones are shared if that one has had no side effects, and if its
    result is small.

    Attributes:
        group_size: The number of batches to give to the next call of `compute`. It is 0 if they are not shared.
    """

    def __init__(self, shared: SharedModel, shares: Sequence[float]) -> None:
        self.group_size = 0
        self._shared = shared
        self._rotation = Rotation(shares)

    def compute_first(self, function: Callable[[], Any]) -> Any:
        """Return the result of the first batch, and decide whether to share the others."""
        mesh = self._shared.mesh
        before = self._read_state()
        began_s = read_clock(mesh.device)
        with mesh.sharing_exceptions("an evaluation"):
            result = function()
        limit_bytes = max(EAGER_BYTES, MAX_BYTES_PER_S * (read_clock(mesh.device) - began_s))
        is_sendable = outputs.can_send(result) and not huggingface.find_caches(result)
        is_small = is_sendable and sum(each.nbytes for each in trees.tensors(result)) <= limit_bytes
        may_share = is_small and Precaution.NO_SHORTCUTS not in mesh.circumstances.precautions
        if all(mesh.all_gather("sharing an evaluation", may_share and self._read_state() == before)):
            self.group_size = BATCHES_PER_MACHINE * mesh.size
        return result

    def compute(
        self, function: Callable[[Any], Any], batches: Sequence[Any], skip: Callable[[Any], object] = lambda _: None
    ) -> list[Any]:
        """Return `function` of each batch. For those of other machines, this one calls `skip` instead.

        If a batch raises an exception, all machines raise it, so that a script which catches it stays in step.
        """
        shared = self._shared
        shared.mesh.check_in(f"{len(batches)} batches of an evaluation")
        if not shared.own_inputs.are_same(batches):
            notice(NOT_SHARED)
            return [function(batch) for batch in batches]
        self._rotation.plan([size_of(batch) for batch in batches])
        before = self._read_state()
        own = {}
        errors: dict[int, Exception] = {}
        for index, batch in enumerate(batches):
            if self._rotation.take(1) != shared.mesh.rank:
                skip(batch)
            elif not errors:
                try:
                    own[index] = self._compute_here(function, batch)
                except Exception as error:
                    errors[index] = error

        report = own, {index: repr(error) for index, error in errors.items()}, self._read_state() != before
        results = {}
        failures = {}
        has_effects = False
        for their_results, their_failures, their_effects in shared.deliveries.channel.all_gather(report):
            results.update(their_results)
            failures.update(their_failures)
            has_effects |= their_effects
        if has_effects:
            shared.mesh.on_wrong_step(LATE_EFFECTS, "do that in every batch or in none", Precaution.NO_SHORTCUTS)
        if failures:
            first = min(failures)
            if first in errors:
                raise errors[first]
            self._compute_here(function, batches[first])  # An exception cannot be sent, but it usually recurs.
            what = f"a batch of an evaluation has raised {failures[first]} on another machine, but not on this one"
            raise ModelError(what, "correct that, or use smaller batches if that machine lacks the memory")
        return [results[index] for index in range(len(batches))]

    def _compute_here(self, function: Callable[[Any], Any], batch: Any) -> Any:
        with using_shards(), self._shared.interceptor.computing():
            return function(batch)

    @using_shards()
    @torch.inference_mode(False)  # Training goes on to use the snapshot.
    @torch.no_grad()
    def _read_state(self) -> object:
        shared = self._shared
        shared.gradients.drain()
        snapshot = shared.snapshots.current(shared.model)
        # A hook that the snapshot cannot follow may keep anything, so the state then never counts as unchanged.
        unknown = object() if snapshot.effects()[0] else None
        return (
            snapshot,
            unknown,
            snapshot.weight_stamps(),
            randomness.fingerprint(shared.mesh.device),
            python_random_states(),
        )
