"""Record a program on one of the machines that share it. Machine 0 collects and stores the records of all."""

from __future__ import annotations

import logging
import platform
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from paceline import __version__
from paceline.check.recorder import Recorder, layer_buffers, record_tensor, surround
from paceline.check.records import MachineRecord, StepRecord, TensorRecord
from paceline.errors import PacelineError
from paceline.launching.program.channel import Channel
from paceline.launching.program.check_plan import CheckPlan

if TYPE_CHECKING:
    from paceline.split.split_model import SplitModel

AUDIT_LOGGER = "paceline.split.audit.gradients"


class SharedRecorder(Recorder):
    """Most processes of a command never train, so the worker's modules are imported only in `join`."""

    may_end_early = False

    def __init__(self, channel: Channel, plan: CheckPlan) -> None:
        super().__init__(channel, plan)
        self._worker: Any = None
        self._has_own_terms = False

    def join(self) -> Any:
        from paceline.machines.clipping import MachinesClipper
        from paceline.split.loop.clipping import SplitClipper
        from paceline.split.loop.immediate_clipping import ImmediateClipper
        from paceline.split.sharing.gradient_sums import GradientSum

        self._worker = worker = self._join_run()
        logging.getLogger(AUDIT_LOGGER).setLevel(logging.DEBUG)
        surround(worker, "prepare", self._prepare)
        surround(worker, "backward", self._run_micro_batches)
        surround(GradientSum, "finish", self._add_terms)
        for clipper in (SplitClipper, ImmediateClipper, MachinesClipper):
            surround(clipper, "by_norm", self._clip)
        return self._worker

    @property
    def _split(self) -> SplitModel:
        split: SplitModel = self._worker._stepper.split  # noqa: SLF001
        return split

    # The worker's calls -----------------------------------------------------------------------------------------------

    def _prepare(self, plain: Callable[..., Any], /, *things: Any, **options: Any) -> Any:
        self._is_training = True  # The optimizers that paceline builds are of no interest.
        return plain(*things, **options)

    def _run_micro_batches(self, plain: Callable[..., Tensor], /, *args: Any, **kwargs: Any) -> Tensor:
        loss = plain(*args, **kwargs)
        self.add_loss(loss)
        return loss

    def _add_terms(self, plain: Callable[..., None], total: Any, /, *args: Any, **kwargs: Any) -> None:
        self._has_own_terms |= bool(total._terms)  # noqa: SLF001
        plain(total, *args, **kwargs)

    def _clip(self, plain: Callable[..., Tensor], /, *args: Any, **kwargs: Any) -> Tensor:
        norm = plain(*args, **kwargs)
        self._norms.append(norm.clone())
        return norm

    # Records ----------------------------------------------------------------------------------------------------------

    def _tensors(self, parameters: dict[str, Tensor]) -> list[TensorRecord]:
        return held_tensors(self._split, parameters)

    def _deliver(self, record: StepRecord) -> None:
        split = self._split
        (own,) = record.machines
        has_stage = split.pipeline is not None and bool(split.pipeline.local_blocks)
        own.has_own_work = self._has_own_terms or has_stage
        self._has_own_terms = False
        if self.step == self._plan.done_steps + 1:
            own.description = describe_machine(split.mesh.device)
        is_last = self.step >= self._plan.last_step or self._worker.stopped
        if is_last:
            self._worker._context.state.checkpointer.wait_for_write()  # noqa: SLF001
        try:
            record.machines = split.mesh.all_gather("the check's records", own, MachineRecord)
            if split.mesh.is_leader:
                record.write(self._folder)
            if is_last:
                self._await_checkpoint(self._worker)
                split.mesh.barrier("the end of the check")
            else:
                split.mesh.barrier("the check's next step")  # Storing the record is no part of a step's time.
        except PacelineError:
            if not is_last:  # Otherwise another machine has ended first.
                raise
        if is_last:
            self.end()


def held_tensors(split: SplitModel, parameters: dict[str, Tensor]) -> list[TensorRecord]:
    """Record those of these parameters that this rank of a split model holds, and their layers' buffers."""
    from paceline.split.whole.scope import using_shards

    shards = {key: shard for key, each in parameters.items() for shard in split.shards_of([each])}
    keys = {id(each): key for key, shard in shards.items() for each in (shard.parameter, shard.handle)}
    with using_shards():
        found = [record_tensor(key, s.name, s.value, s.gradient) for key, s in shards.items() if s.is_held]
        for shard in (each for each in split.buffers if each.is_held):
            for key, attribute, _ in layer_buffers(shard.module, keys):
                if attribute == shard.name.rpartition(".")[2]:
                    found.append(record_tensor(key, shard.name, shard.value, None))
    return found


def describe_machine(device: torch.device) -> str:
    """Return the versions and the device of this process, without anything that identifies its host or user."""
    from paceline.launching.project.versions import LIBRARIES

    modules = {name: sys.modules.get(name.replace("-", "_")) for name in LIBRARIES}
    versions = [f"{name} {getattr(module, '__version__', '?')}" for name, module in modules.items() if module]
    hardware = f"CPU with {torch.backends.cpu.get_cpu_capability()}, threads = {torch.get_num_threads()}"
    if device.type == "cuda":
        properties = torch.cuda.get_device_properties(device)
        toolkit = f"CUDA {torch.version.cuda}" if torch.version.cuda else f"ROCm {torch.version.hip}"
        hardware = f"{properties.name} with {properties.total_memory / 1e9:.0f} GB, {toolkit}"
    elif device.type != "cpu":
        hardware = device.type
    system = f"{platform.system()} {platform.machine()}, Python {platform.python_version()}"
    return f"{hardware}; {system}, paceline {__version__}, {', '.join(versions)}"
