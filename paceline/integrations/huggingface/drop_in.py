"""The classes that a program gets in place of Trainer and Accelerator under `paceline run`."""

from __future__ import annotations

import contextlib
import contextvars
import functools
import inspect
import os
from typing import TYPE_CHECKING, Any

import accelerate
from transformers import TrainingArguments

from paceline.integrations import workers
from paceline.integrations.huggingface import accelerator, plain_batch
from paceline.integrations.huggingface.collectives import WorkerAccelerator
from paceline.integrations.huggingface.trainer import DistributedTrainer, distributed
from paceline.launching.program import host_gpus
from paceline.train.lockstep import Lockstep

if TYPE_CHECKING:
    from transformers import Trainer as Base
else:
    Base = object

_is_for_trainer = contextvars.ContextVar("is_for_trainer", default=False)


class _DropInTrainer(Base):
    _lockstep: Lockstep

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        given = (*args, *kwargs.values())
        seen_gpus = max((each.n_gpu for each in given if isinstance(each, TrainingArguments)), default=0)
        is_loaded_by_name = isinstance(args[0] if args else kwargs.get("model"), str)
        super().__init__(*args, **kwargs)
        self._plain_gpus = plain_batch.count_gpus(self, seen_gpus, is_loaded_by_name)
        if self._lockstep.world == 1:
            plain_batch.multiply(self, self._lockstep, self._plain_gpus)

    def create_accelerator_and_postprocess(self) -> None:
        """Leave an Accelerator that a subclass builds plain, because `DistributedTrainer` replaces it."""
        workers.report_output(self.args.output_dir)
        before = _is_for_trainer.set(True)
        try:
            super().create_accelerator_and_postprocess()
        finally:
            _is_for_trainer.reset(before)

    def train(self, *args: Any, **kwargs: Any) -> Any:
        if self._lockstep.world > 1:
            host_gpus.warn_of_smaller_batch(
                self.args.per_device_train_batch_size, self._plain_gpus, self._lockstep.world
            )
        if self._lockstep.worker.job.is_pooled:  # Trainer has created it only on machine 0.
            os.makedirs(self.args.output_dir, exist_ok=True)
        return super().train(*args, **kwargs)


class Accelerator(accelerator.Accelerator):
    """Takes exactly the arguments of `accelerate.Accelerator`."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        names = inspect.signature(accelerate.Accelerator).parameters
        super().__init__(workers.adopted_worker("accelerate"), **dict(zip(names, args, strict=False)), **kwargs)
        workers.report_output(self.project_dir)

    def start_training(self, *args: Any, **kwargs: Any) -> None:
        super().start_training(*args, **kwargs)
        if self._lockstep.world > 1 or self.worker.job.is_pooled:
            self._create_project_folder()

    def _create_project_folder(self) -> None:
        """Create `project_dir` if the main process has it. Programs for a shared disk write there in every process."""
        folder = self.project_dir
        exists = self._lockstep.broadcast("the project's folder", bool(folder) and os.path.isdir(folder))
        if exists and folder:
            with contextlib.suppress(OSError):  # Only a program that writes there needs it, and that gets an error.
                os.makedirs(folder, exist_ok=True)


@functools.cache
def trainer_class(given: type) -> type:
    """Return the class to instantiate for a Trainer class."""
    if issubclass(given, _DropInTrainer):
        return given
    is_explicit = issubclass(given, DistributedTrainer)
    shared = given if is_explicit else distributed(given, workers.adopted_worker("Trainer"))
    return type(given.__name__, (_DropInTrainer, shared), {})


def accelerator_class(given: type) -> type:
    """Return the class to instantiate for an Accelerator class."""
    if issubclass(given, WorkerAccelerator) or _is_for_trainer.get():
        return given
    return Accelerator if given is accelerate.Accelerator else type(given.__name__, (given, Accelerator), {})
