"""The `Worker` that the script gets on each machine."""

import contextlib
from collections.abc import Sequence
from typing import Any

import torch
from torch import nn

from paceline.machines.batches import MachinesBatches
from paceline.machines.library_loop import MachinesLoop, OneProcessLoop
from paceline.machines.preparation import MachinesPreparation
from paceline.machines.step import MachinesStepper
from paceline.model.file_backed import file_backed_beyond
from paceline.model.free_memory import free_bytes
from paceline.split.link_mesh import LinkMesh
from paceline.split.loop.worker import SplitWorker
from paceline.split.split_model import equalize_frozen
from paceline.train.library_loop import LibraryLoop
from paceline.train.preparation import Preparation
from paceline.train.worker import Joined


class MachinesWorker(SplitWorker):
    """One machine of a worker. It takes the arguments of `SplitWorker`."""

    _stepper_class = MachinesStepper
    _batches_class = MachinesBatches
    _preparation_class = MachinesPreparation
    _stepper: MachinesStepper
    _mesh: LinkMesh

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        # Until `prepare`, a model that would fill half of this machine's memory is built in files.
        self._building = self._context.cleanup.enter_context(contextlib.ExitStack())
        granted = self._mesh.memory_bytes if self.device.type == "cpu" else None
        self._building.enter_context(file_backed_beyond((granted or free_bytes(torch.device("cpu"))) / 2))

    def library_loop(self) -> LibraryLoop:
        if self.job.backend.acts_as_one_process:
            return OneProcessLoop(self._context, self._stepper, self._mesh)
        return MachinesLoop(self._context, self._stepper, self.data_rank, self.data_world)

    def _preparation(self, things: Sequence[Any], shard: bool, per_rank: bool) -> Preparation:
        self._building.close()
        return super()._preparation(things, shard, per_rank)

    def _share_frozen(self, model: nn.Module) -> None:
        if self._context.model is None:
            self._stepper.frozen_models.append(model)
        elif self._stepper.split.adaptive is not None:
            self._stepper.split.adaptive.frozen.add(model)
        equalize_frozen(model, self._mesh)


class JoinedMachinesWorker(Joined, MachinesWorker):
    """One machine of a worker that `paceline.join()` returns."""
