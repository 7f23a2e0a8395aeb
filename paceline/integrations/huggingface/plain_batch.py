"""Give a Trainer the batch of its plain command, which takes `per_device_train_batch_size` rows for each of its GPUs.

Under `paceline run`, a copy of the program sees only one GPU, and paceline shares the batch in place of DataParallel.
"""

import logging
from typing import Any

from transformers import TrainingArguments

from paceline.integrations import guards, pretrained
from paceline.integrations.huggingface.devices import TRL_LOADER
from paceline.launching.program import host_gpus
from paceline.train.lockstep import Lockstep

logger = logging.getLogger(__name__)

GPU_COUNT = "_plain_gpu_count"
"""The attribute of `TrainingArguments` by which its batch sizes are multiplied."""


def count_gpus(trainer: Any, seen: int, is_loaded_by_name: bool) -> int:
    """Return the number of GPUs over which a plain Trainer would divide each batch on this host.

    Args:
        trainer: The trainer, after its constructor.
        seen: The `n_gpu` of its arguments before paceline has changed them.
        is_loaded_by_name: Whether the script has given the model's name, and the trainer has loaded it.
    """
    is_spread = trainer.is_model_parallel or pretrained.would_fill_all_gpus(trainer.model)
    if is_spread or _avoids_data_parallel(type(trainer), is_loaded_by_name):
        return 1
    args = trainer.args
    would_use_all = args.device.type == host_gpus.DEVICE_TYPE and isinstance(args.n_gpu, host_gpus.DefaultCount)
    hidden = host_gpus.plain_count() if would_use_all else 1
    return max(seen, hidden, 1)


def _avoids_data_parallel(trainer_class: type, is_loaded_by_name: bool) -> bool:
    """TRL spreads a model that it loads over all GPUs. Recent versions also refuse an `n_gpu` above 1."""
    constructors = (each.__init__ for each in trainer_class.__mro__ if each.__module__.startswith("trl."))  # type: ignore[misc]
    names = {name for each in constructors for name in each.__code__.co_names}
    return "n_gpu" in names or (is_loaded_by_name and TRL_LOADER in names)


def multiply(trainer: Any, lockstep: Lockstep, own_count: int) -> None:
    """Give the trainer the batches of as many GPUs as the first machine has counted. All machines call this."""
    args = trainer.args
    count = lockstep.broadcast("the plain command's GPUs", own_count)
    saved_batch = lockstep.saved_global_batch
    if count == 1 and not hasattr(args, GPU_COUNT):
        return
    if saved_batch == args.per_device_train_batch_size:  # The resumed run has trained with the batch of one GPU.
        count = 1
    _multiply_batch_sizes(lockstep)
    setattr(args, GPU_COUNT, count)
    trainer._train_batch_size = args.train_batch_size
    if count > 1 and lockstep.is_writer:
        logger.info("a batch has %d rows, as it has without paceline on %d GPUs", args.train_batch_size, count)


def _multiply_batch_sizes(lockstep: Lockstep) -> None:
    """Subclasses and samplers read these properties. A larger `n_gpu` would also turn on DataParallel."""
    for name in ("train_batch_size", "eval_batch_size"):
        plain = vars(TrainingArguments)[name]
        if not isinstance(plain, _Multiplied):
            guards.replace(TrainingArguments, name, _Multiplied(plain), lockstep.loop.cleanup)


class _Multiplied:
    """A property of `TrainingArguments`, times its `GPU_COUNT`."""

    def __init__(self, plain: property) -> None:
        self._plain = plain

    def __get__(self, args: Any, owner: type | None = None) -> Any:
        if args is None:
            return self
        return self._plain.__get__(args, owner) * getattr(args, GPU_COUNT, 1)
