"""The work of `prepare` on a machine: share the model, and connect what measures and compares the machines."""

import functools
from typing import Any

from torch import Tensor

from paceline.errors import DataError
from paceline.machines.batches import MachinesBatches
from paceline.machines.choice.chooser import Chooser
from paceline.machines.choice.frozen_search import FrozenSearch
from paceline.machines.choice.repeated_work import RepeatedWork
from paceline.machines.clipping import MachinesClipper
from paceline.machines.joining.group import MachineRefused
from paceline.machines.model import MachinesModel
from paceline.machines.same_result.comparisons import SameResult
from paceline.machines.same_result.setups import can_replace_machine, compare_setups
from paceline.machines.step import MachinesStepper
from paceline.protocol import messages as m
from paceline.split.link_mesh import LinkMesh
from paceline.split.loop.in_flight_batches import SplitInFlightBatches
from paceline.split.loop.preparation import SplitPreparation
from paceline.train.data.batch_sources import BatchSource
from paceline.train.data.dispatched_source import DispatchedSource
from paceline.train.data.prepared_loader import PreparedLoader
from paceline.train.data.preview import BatchPreview
from paceline.train.device import warn_of_shared_device


class MachinesPreparation(SplitPreparation):
    """All machines prepare together."""

    _stepper: MachinesStepper
    _mesh: LinkMesh
    _immediate_clipper = MachinesClipper

    def _make_source(self) -> BatchSource:
        source = super()._make_source()
        in_flight = self._context.in_flight
        assert isinstance(in_flight, MachinesBatches)
        if self._context.job.is_pooled:
            source.draws.is_enabled = True
            source.draws.share_states = in_flight.share_random_states
        return source

    def _wrap_loader(self, source: BatchSource) -> PreparedLoader:
        wrapped = super()._wrap_loader(source)
        epochs = self._context.loader
        if self._context.job.is_pooled and isinstance(source, DispatchedSource) and epochs is not None:
            preview = BatchPreview(self._loader)
            epochs.observers.append(functools.partial(preview.on_batch, indices_after=source.indices_after))
            self._stepper.split.shared.preview = preview
        return wrapped

    def _compare_setups(self, setup: m.Setup) -> None:
        context = self._context
        if can_replace_machine(context.job):
            try:  # The checkpoint tells which of two machines has the run's data.
                self._fingerprint.load_state_dict(context.state.replay.saved_data)
            except DataError as error:
                raise MachineRefused(error.what, error.fix) from None
        compare_setups(self._mesh, context.job, setup)

    def _split_model(self, in_flight: SplitInFlightBatches) -> MachinesModel:
        job = self._context.job
        if self._mesh.size > 1 and job.on_mismatch != "ignore":
            self._stepper.same_result = SameResult(self._mesh, job, self._model, self._optimizers)
        return MachinesModel(self._model, self._optimizers, self._mesh, job)

    def _split_and_attach(self, in_flight: SplitInFlightBatches) -> None:
        super()._split_and_attach(in_flight)
        stepper = self._stepper
        model = stepper.split
        if self._mesh.device.type != "cpu":
            warn_of_shared_device(model.memory.places, self._mesh.rank)
        if stepper.same_result is not None:
            stepper.same_result.watch(model.shared, self._is_in_loop)
        if model.adaptive is not None:
            self._context.cleanup.callback(model.adaptive.frozen.close)
            while stepper.frozen_models:
                model.adaptive.frozen.add(stepper.frozen_models.pop(0))
            if self._context.job.command:
                stepper.frozen_search = FrozenSearch(model.shared, model.adaptive.frozen.add_found)
                self._context.cleanup.callback(stepper.frozen_search.close)
            if model.adaptive.chooser is not None:
                model.adaptive.is_representative = self._is_in_loop
                self._announce_choices(model.adaptive.chooser)
        self._measure_repeated_work(model)

    def _announce_choices(self, chooser: Chooser) -> None:
        context = self._context
        chooser.announcer.on_event = functools.partial(context.log.write, "arrangement", is_joined=context.job.is_open)
        if self._mesh.size == 1:
            chooser.announcer.on_only_machine()

    def _measure_repeated_work(self, model: MachinesModel) -> None:
        job = self._context.job
        has_peers = job.is_pooled and self._mesh.size > 1
        if job.command and has_peers and self._mesh.is_leader:
            on_event = functools.partial(self._context.log.write, "repeated_work")
            fits_whole = model.memory.fits_whole()
            self._stepper.repeated_work = RepeatedWork(model.shared, model.adaptive, job, fits_whole, on_event)

    def _on_unscaled(self, scaler: Any, parameters: list[Tensor], has_overflowed: bool) -> None:
        model = self._stepper.split
        if model.compression is not None:
            model.compression.follow_loss_scale(scaler.get_scale)
            if has_overflowed:
                model.compression.on_rejected(shard.parameter for shard in model.shards_of(parameters))

    def _is_in_loop(self) -> bool:
        context = self._context
        return not context.state.is_replaying and (context.loader is None or context.loader.is_iterating)
