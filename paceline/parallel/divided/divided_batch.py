"""Handle the script's calls while every machine holds the whole model, and computes some rows of each batch."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Hashable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor

from paceline.errors import ModelError
from paceline.parallel.divided import passes
from paceline.parallel.divided.cost import DivisionCost
from paceline.parallel.divided.division import Division, find_division
from paceline.parallel.divided.path_guard import PathGuard
from paceline.parallel.sharing import micro_batches, randomness
from paceline.parallel.sharing.deliveries import NOTICE_BYTES
from paceline.parallel.sharing.micro_batches import Workload
from paceline.parallel.sharing.shared_model import Call, Scale, SharedModel, WayRunner


class DividedBatch(WayRunner):
    """A call that cannot be divided is computed whole on every machine. Its methods may raise `PathChanged`.

    Args:
        seed: The job's seed.
        is_required: Whether a training pass that cannot be divided is an error, because the job has asked for this way.

    Attributes:
        shares: The proportions of the machines' rows. Without any, every machine computes all.
        micro_batches: The parts of each machine's rows under `worker.backward`.
    """

    def __init__(self, shared: SharedModel, seed: int, is_required: bool) -> None:
        self.shares: Sequence[float] = ()
        self.micro_batches = 1
        self._shared, self._mesh, self._seed, self._is_required = shared, shared.mesh, seed, is_required
        self._divisions: dict[Hashable, tuple[Division, PathGuard] | None] = {}
        """By kind of call. None computes it whole on every machine."""
        self._failures: dict[Hashable, ModelError] = {}
        self._drawn: set[str] = set()
        """The random tensors that the model has built in a pass which every machine has computed whole."""
        self._evaluation: tuple[Hashable, float] | None = None
        """The kind of the latest call if it was divided without gradients, and the bytes fetched before it."""

    def check(self, work: Workload, caller: object) -> None:
        if self._has_enough_rows(work) and (kind := self._shared.kind(work, caller)) not in self._divisions:
            self._divisions[kind] = None
            self.find_division(work, caller)

    def find_division(self, work: Workload, caller: object) -> DivisionCost:
        """Return the same cost on all ranks. Raises ModelError unless this kind of call can be divided."""
        self._divisions[self._shared.kind(work, caller)] = self._try_division(work, caller)
        return DivisionCost()

    def forward(self, call: Call) -> Any:
        shared, work = self._shared, call.work
        if call.is_recomputation or call.fills_cache or (found := self._divide(work, call.module)) is None:
            return shared.whole(call)
        summed = functools.partial(self._plain_backward, work)
        with shared.gradients.timed(call.is_training), shared.interceptor.computing():
            output = passes.run_forward(shared.model, work, *found, shared.deliveries, call.arguments, summed)
        if call.is_training:
            shared.open_passes.add(work)
        else:
            self._evaluation = shared.kind(work, call.module), shared.deliveries.fetched_bytes
        return output

    def run_loss(self, work: Workload, caller: object, scale: Scale) -> Tensor:
        shared, count = self._shared, self.micro_batches
        if (found := self._divide(work, caller)) is None:
            return shared.whole_backward(work, scale)
        summed = functools.partial(self._backward_pass, sends_early=count == 1)
        with shared.gradients.timed(), shared.interceptor.computing():
            return passes.run_loss(shared.model, work, *found, shared.deliveries.channel, count, summed, scale)

    @contextlib.contextmanager
    def _plain_backward(self, work: Workload, inputs: list[Tensor]) -> Iterator[None]:
        self._mesh.check_in("a backward pass")
        with self._shared.interceptor.computing(), self._backward_pass(inputs, sends_early=True):
            yield
        self._shared.open_passes.discard(work)

    @contextlib.contextmanager
    def _backward_pass(self, inputs: list[Tensor], sends_early: bool) -> Iterator[None]:
        gradients = self._shared.gradients
        with (
            gradients.backward_pass(inputs, sends_early=sends_early) as has_further_passes,
            gradients.computing(is_last=sends_early and not has_further_passes),
        ):
            yield

    def _has_enough_rows(self, work: Workload) -> bool:
        return micro_batches.count_rows(work.batch) >= max(2, self._mesh.size)

    def _try_division(self, work: Workload, caller: object, parts: Sequence[slice] = ()) -> tuple[Division, PathGuard]:
        """Raises ModelError, also for a kind of call whose division has failed before."""
        shared = self._shared
        if (kind := shared.kind(work, caller)) in self._failures:
            raise self._failures[kind]

        def verify(work: Workload) -> bool:
            try:  # Small parts expose a selection among examples, and the real ones a path that depends on the data.
                found = self._try_division(work, caller)
                found = self._try_division(work, caller, work.parts) if len(work.parts) > 1 else found
            except ModelError as error:
                self._failures[kind] = error
                del self._divisions[kind]
                return False
            is_same = (found[0].batched, found[0].rules) == (division.batched, division.rules)
            if not (holds := is_same and self._drawn.issuperset(found[0].drawn)):
                self._divisions[kind] = found
            division.is_random |= found[0].is_random
            return holds

        with shared.gradients.paused(), shared.interceptor.computing():
            division = find_division(shared.model, work, self._mesh, parts)
        return division, PathGuard(verify)

    def _divide(self, work: Workload, caller: object) -> tuple[Division, PathGuard] | None:
        """Set the workload's parts and seed, and return its division. Return None to compute it whole."""
        shared, mesh, rows = self._shared, self._mesh, micro_batches.count_rows(work.batch)
        evaluation, self._evaluation = self._evaluation, None
        if evaluation is not None and shared.deliveries.fetched_bytes - evaluation[1] > NOTICE_BYTES:
            self._divisions[evaluation[0]] = None  # The script reads its large outputs, so compute them everywhere.
        is_accumulated = work.is_loss and self.micro_batches > 1
        if not (self.shares or is_accumulated) or not self._has_enough_rows(work):
            return None
        mesh.check_in(f"a pass over {rows} rows")
        if (kind := shared.kind(work, caller)) not in self._divisions:
            try:
                self._divisions[kind] = self._try_division(work, caller)
            except ModelError:
                if torch.is_grad_enabled() and self._is_required:
                    raise
                self._divisions[kind] = None
        found = self._divisions[kind]
        if found is None or not set(micro_batches.batched_leaves(work.batch)).issuperset(found[0].batched):
            return None
        if not self._drawn.issuperset(found[0].drawn):
            self._drawn.update(found[0].drawn)
            return None
        work.parts = passes.divide_rows(rows, self.shares or [1])
        shared.micro_batches_run += mesh.size
        work.seed = randomness.draw_seed() if found[0].is_random else self._seed + shared.micro_batches_run
        return found
