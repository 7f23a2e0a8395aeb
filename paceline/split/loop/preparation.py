"""The work of `prepare` on a split worker: split the model, and shard the loader among the fsdp ranks."""

import contextlib
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
from msgspec.structs import replace
from torch import Tensor, nn
from torch.optim import Optimizer

from paceline.errors import DataError
from paceline.model.passes.forward_wrapper import remove_wrappers
from paceline.model.tensor_bytes import remove_gradient_hooks
from paceline.protocol import messages as m
from paceline.split.exchange.worker import SplitExchange
from paceline.split.loop.agreement import compare_setups
from paceline.split.loop.clipping import SplitClipper
from paceline.split.loop.immediate_clipping import ImmediateClipper
from paceline.split.loop.in_flight_batches import PooledTracker, SplitInFlightBatches
from paceline.split.loop.step import SplitStepper
from paceline.split.mesh import OVERFLOW_CHECK, RankMesh
from paceline.split.split_model import SplitModel
from paceline.train.context import WorkerContext
from paceline.train.data.batch_sources import BatchSource, FsdpSlice
from paceline.train.data.loader_state import END
from paceline.train.device import describe_devices
from paceline.train.optim.accumulation import Window
from paceline.train.optim.loss_scaling import LossScaler
from paceline.train.optim.sparse_gradients import SparseGradients
from paceline.train.optim.wrappers import PreparedOptimizer
from paceline.train.patches import backward_passes, clipping, forward_hooks, loss_scaling
from paceline.train.preparation import Preparation
from paceline.utils.log import notice

UNPATCHED = (
    "patch_torch = false, so PyTorch's clipping functions see only one worker's gradients: "
    "call worker.clip_grad_norm_()"
)


class SplitPreparation(Preparation):
    """All ranks prepare together. With `per_rank`, each fsdp rank's loader has its own data."""

    _stepper: SplitStepper
    _immediate_clipper = ImmediateClipper

    def __init__(
        self,
        context: WorkerContext,
        stepper: SplitStepper,
        objects: Sequence[Any],
        shard: bool,
        per_rank: bool,
        mesh: RankMesh,
    ) -> None:
        mesh.barrier("worker.prepare()")
        self._mesh = mesh
        self._per_rank = per_rank and mesh.parallel.fsdp > 1
        if not self._per_rank:
            self._slice = FsdpSlice(mesh.index("fsdp"), mesh.parallel.fsdp)
        super().__init__(context, stepper, objects, shard)
        self._is_split = context.model is not None
        if self._is_split:
            stepper.split.check_same_model(self._model)
        if self._per_rank:
            self._data_owner += f", fsdp rank {mesh.index('fsdp')} of {mesh.parallel.fsdp}"

    def _make_source(self) -> BatchSource:
        source = super()._make_source()
        return PerRankSource(source.loader, self._mesh) if self._per_rank else source

    def _describe_devices(self) -> m.Devices | None:
        own = describe_devices([self._mesh.device])
        return own and replace(own, visible=own.used)  # The host's other devices are those of the other ranks.

    def _shares_data(self) -> bool:
        return not self._per_rank

    def _describe_setup(self) -> None:
        super()._describe_setup()
        context = self._context
        if context.client.setup is None:
            return
        data = self._fingerprint.sample if self._shares_data() else None
        self._compare_setups(replace(context.client.setup, data=data))

    def _compare_setups(self, setup: m.Setup) -> None:
        compare_setups(self._mesh, self._context.job, setup)

    def _set_up_model(self) -> None:
        """In a later training phase, the model is split already."""
        if not self._is_split:
            super()._set_up_model()
            return
        assert isinstance(self._context.exchange, SplitExchange)
        self._stepper.split.replace_optimizers(self._optimizers)
        self._context.exchange.attach(self._stepper.split)

    def _transform_model(self) -> None:
        in_flight = self._context.in_flight
        assert isinstance(in_flight, SplitInFlightBatches)
        self._split_and_attach(in_flight)
        self._patch_script(in_flight)

    def _split_and_attach(self, in_flight: SplitInFlightBatches) -> None:
        """Split the model, and hand it to the stepper and the exchange."""
        stepper = self._stepper
        exchange = self._context.exchange
        cleanup = self._context.cleanup
        assert isinstance(exchange, SplitExchange)
        remove_wrappers(self._model)
        stepper.statistics.watch(self._model)
        split = stepper.split = self._split_model(in_flight)
        cleanup.callback(remove_gradient_hooks, [shard.parameter for shard in split.shards])
        split.averaging_buffers = stepper.checks.buffers.averaging
        exchange.attach(split)
        if split.shared is not None:
            split.shared.steps = lambda: stepper.count
            cleanup.enter_context(backward_passes.surrounding(split.shared.script_backward))

    def _patch_script(self, in_flight: SplitInFlightBatches) -> None:
        """Make the script's clipping, model calls and loss scaling act on all ranks."""
        stepper = self._stepper
        split = stepper.split
        job = self._context.job
        cleanup = self._context.cleanup
        stepper.clipper = SplitClipper(stepper.windows, job, split)
        stock = stepper.clipper if job.max_workers > 1 else self._immediate_clipper((), job, split)
        cleanup.enter_context(clipping.watching(list(self._model.parameters()), stock))
        calls = in_flight.model_calls
        cleanup.enter_context(calls.drawing_alike())
        # A compiled model would compile these hooks too, which is slow, and fails on their hashing.
        before = torch.compiler.disable(calls.before)
        after = torch.compiler.disable(calls.after)
        cleanup.enter_context(forward_hooks.surround(self._models, before, after))
        if not job.patch_torch and job.max_workers > 1:
            notice(UNPATCHED)
        if stepper.scaler is not None:
            stepper.scaler = LossScaler(stepper.windows, self._on_any_rank)
        parameters: list[Tensor] = [shard.handle for shard in split.shards]
        gradients = loss_scaling.SplitGradients(split.finish_gradients, self._on_any_rank, self._on_unscaled)
        cleanup.enter_context(loss_scaling.deciding_together(parameters, gradients))

    def _split_model(self, in_flight: SplitInFlightBatches) -> SplitModel:
        return SplitModel(self._model, self._optimizers, self._mesh, self._context.job, in_flight.rank_weight.use)

    def _on_unscaled(self, scaler: Any, parameters: list[Tensor], has_overflowed: bool) -> None:
        """Is called when the script's GradScaler has unscaled the gradients of these parameters."""

    def _on_any_rank(self, has_overflowed: bool) -> bool:
        return any(self._mesh.all_gather(OVERFLOW_CHECK, has_overflowed))

    def _wrap_optimizer(self, optimizer: Optimizer) -> PreparedOptimizer:
        prepared = super()._wrap_optimizer(optimizer)
        if not self._context.job.patch_torch:
            prepared.register_step_pre_hook(loss_scaling.reject_grad_scaler)
        return prepared

    def _make_window(self, parameters: Mapping[str, nn.Parameter], tables: SparseGradients) -> Window:
        shards = self._stepper.split.shards_of(parameters.values())
        return Window({shard.name: shard.parameter for shard in shards}, tables, PooledTracker)


class PerRankSource(BatchSource):
    """The batches of fsdp ranks that each have their own data.

    It runs until the longest rank's loader ends. The other ranks repeat their last batch as a filler.
    """

    def __init__(self, loader: Any, mesh: RankMesh) -> None:
        super().__init__(loader)
        self._mesh = mesh
        self._fillers: deque[bool] = deque()
        length = None
        with contextlib.suppress(TypeError):  # no len()
            length = len(loader)
        self._lengths = mesh.all_gather("worker.prepare(per_rank=True)", length)

    def __len__(self) -> int:
        return int(max(self._lengths))  # raises TypeError, as it must, if a loader has no length

    def draw(self, epoch: int) -> Iterator[Any]:
        self._fillers.clear()
        return self._filled(super().draw(epoch))

    def _filled(self, batches: Iterator[Any]) -> Iterator[Any]:
        last = END
        while True:
            batch = next(batches, END)
            if all(self._mesh.all_gather("loading a batch", batch is END)):
                return
            if (last := last if batch is END else batch) is END:
                raise DataError(f"the loader of rank {self._mesh.rank} is empty", "give every fsdp rank some data")
            self._fillers.append(batch is END)
            yield last

    def resume(self, epoch: int, read: int, position: Any) -> Iterator[Any]:
        batches = super().resume(epoch, read, position)
        self._fillers.clear()
        return batches

    def pop_grant(self) -> tuple[int | None, int | None]:
        return None, 0 if self._fillers.popleft() else None
