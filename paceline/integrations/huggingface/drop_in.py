"""The class that a program gets in place of Trainer under `paceline run`."""

import functools
import os
from typing import TYPE_CHECKING, Any

from transformers import TrainingArguments

from paceline.integrations import workers
from paceline.integrations.huggingface import distributed, plain_batch
from paceline.integrations.huggingface.drop_in_accelerator import is_for_trainer
from paceline.integrations.huggingface.trainer import DistributedTrainer
from paceline.launching.program import host_gpus
from paceline.train.lockstep import Lockstep

if TYPE_CHECKING:
    from transformers import Trainer as Base
else:
    Base = object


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
        before = is_for_trainer.set(True)
        try:
            super().create_accelerator_and_postprocess()
        finally:
            is_for_trainer.reset(before)

    def train(self, *args: Any, **kwargs: Any) -> Any:
        if self._lockstep.world > 1:
            host_gpus.warn_of_smaller_batch(
                self.args.per_device_train_batch_size, self._plain_gpus, self._lockstep.world
            )
        if self._lockstep.worker.job.is_pooled:  # Trainer has created it only on machine 0.
            os.makedirs(self.args.output_dir, exist_ok=True)
        return super().train(*args, **kwargs)


@functools.cache
def trainer_class(given: type) -> type:
    """Return the class to instantiate for a Trainer class."""
    if issubclass(given, _DropInTrainer):
        return given
    is_explicit = issubclass(given, DistributedTrainer)
    shared = given if is_explicit else distributed(given, workers.adopted_worker("Trainer"))
    return type(given.__name__, (_DropInTrainer, shared), {})
