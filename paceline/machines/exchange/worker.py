"""The `Exchange` that every machine calls: that of a split worker, with what only machines can do."""

import contextlib
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Any

from torch import Tensor

from paceline.client.connection import Client
from paceline.job import Job
from paceline.machines.exchange.solo_state import SoloState
from paceline.machines.exchange.stage_files import StageFiles
from paceline.machines.exchange.step_reports import ReportingExchange
from paceline.machines.model import MachinesModel
from paceline.protocol import messages as m
from paceline.split.exchange.commands import Commands
from paceline.split.exchange.worker import Inspection, SplitExchange
from paceline.split.split_model import SplitModel
from paceline.store.events.time_breakdown import Meter
from paceline.sums.late_sum import keeps_weights
from paceline.train.exchange.interfaces import Contribution, Exchange, StepResult


class MachinesExchange(SplitExchange):
    """Saves a round trip in each step, saves checkpoints in stage files, and lets one machine read optimizer state.

    Attributes:
        inspections: Every machine's result of `inspect`, if the caller has shared them for the next `contribute`.
        on_state_access: Is called before the script can change an optimizer's state outside a step.
    """

    _model: MachinesModel
    _solo_state: SoloState

    def __init__(self, job: Job, client: Client, meter: Meter, commands: Commands) -> None:
        super().__init__(job, client, meter, commands)
        self.inspections: Sequence[Inspection] = ()
        self.on_state_access: Callable[[], None] = lambda: None
        self._own_state: dict[str, Any] = {}
        """The components of the worker state that every machine saves for itself."""

    def attach(self, split: SplitModel) -> None:
        assert isinstance(split, MachinesModel)
        self._model = split
        super().attach(split)
        self._solo_state = SoloState(self._shards, split.mesh)
        split.takeover.on_done = self._on_takeover
        split.memory.state_bytes = self._shards.state_bytes
        coupling = next((each.coupling for each in self._shards.custom.values() if each.coupling), None)
        if coupling and split.adaptive is not None:
            split.adaptive.profiles.pipeline_drawback = coupling
        if split.compression is not None and self._job.sum_codec != "none":
            self._own_state = {"gradient sum": split.compression}

    def _exchange_of_shards(self, job: Job, split: SplitModel) -> Exchange:
        if job.is_pooled:
            return ReportingExchange(job, self._client, self._meter, self._whole, self._commands)
        return super()._exchange_of_shards(job, split)

    def _on_takeover(self) -> None:
        self._commands.is_abandoned = False  # No rank is left that could be out of step.
        self._whole.follow_machines(is_renumbered=True)

    # Steps ------------------------------------------------------------------------------------------------------------

    def inspect(self, optimizer_index: int) -> Inspection:
        """Do this machine's check of the next step early, so that the result can travel with another message."""
        self._whole.refresh_locally()
        return self._inspect(optimizer_index)

    def contribute(self, contribution: Contribution) -> StepResult:
        self._solo_state.close()
        found = self.inspections
        self.inspections = ()
        return self._apply(contribution, found) if found else super().contribute(contribution)

    def _can_follow_leader(self, optimizer_index: int) -> bool:
        """Machines act as the first one's process, so its settings count, as when a schedule follows the clock."""
        return optimizer_index not in self._shards.custom

    def keeps_weights(self) -> bool:
        """Return whether an optimizer has its own copy of the weights. All machines call this."""
        shards = self._shards
        found = any(keeps_weights(each, shards.state(at).values()) for at, each in enumerate(shards.parameters))
        return any(self._model.mesh.all_gather("the optimizers' copies of the weights", found))

    # State ------------------------------------------------------------------------------------------------------------

    def optimizer_state(self, optimizer_index: int) -> defaultdict[Tensor, Any]:
        self.on_state_access()
        return super().optimizer_state(optimizer_index)

    def switching_mode(self, optimizer_index: int, call: str) -> contextlib.AbstractContextManager[object]:
        self.on_state_access()
        return super().switching_mode(optimizer_index, call)

    def _show_state(self, optimizer_index: int) -> None:
        self._model.takeover.check_has_stages("the optimizer's state")
        if self._model.mesh.meetings.is_solo:
            self._solo_state.open(optimizer_index)
        else:
            self._solo_state.close()
            super()._show_state(optimizer_index)

    def _close_solo_state(self) -> None:
        self._solo_state.close()

    @property
    def is_state_open(self) -> bool:
        """Whether the script has the optimizer's state, and may have made edits that the next step takes over."""
        is_custom_open = any(each.is_open for each in self._shards.custom.values())
        return bool(self._view.open_optimizers) or self._solo_state.is_open or is_custom_open

    # Checkpoints ------------------------------------------------------------------------------------------------------

    def save_stages(self, number: int) -> m.CheckpointSaved | None:
        if not self._job.backend.saves_stages:
            return None
        return self._lead("checkpoint", lambda: self._inner.save_stages(number), m.CheckpointSaved | None)

    @property
    def stage_files(self) -> StageFiles | None:
        """The checkpoints of the model, if the machines step it themselves and save it in stages."""
        return self._inner.files if isinstance(self._inner, ReportingExchange) else None

    def stateful(self) -> dict[str, Any]:
        return super().stateful() | self._own_state
