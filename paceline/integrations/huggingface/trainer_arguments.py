"""Check a script's `TrainingArguments`, and adapt them to a paceline worker.

The script builds its arguments as for one process. `trainer.py` passes them to `configure_arguments` before Trainer's
constructor runs, and again when Trainer creates its accelerator, so a second call must change nothing.
"""

from typing import Any

from paceline.errors import ScriptError
from paceline.integrations.huggingface import process_state
from paceline.train.lockstep import Lockstep
from paceline.utils.log import notice


def configure_arguments(args: Any, lockstep: Lockstep) -> None:
    """Give `args` this worker's rank and device, and turn off what paceline does in Trainer's place.

    Raises:
        ScriptError: An argument would give the workers different models, or duplicate data.
    """
    _refuse_unsupported(args)
    lockstep.timeout_s = args.ddp_timeout
    args.distributed_state = process_state.configure_process(lockstep, args.use_cpu)
    # Without DDP, TrainingArguments picks GPU 0 and asks for DataParallel over all GPUs.
    args._setup_devices = args.distributed_state.device
    args._n_gpu = min(args.n_gpu, 1)
    args.accelerator_config.dispatch_batches = False  # Every worker reads its own batches.
    args.average_tokens_across_devices = False  # The weight of each worker's gradient does that.
    if hasattr(args, "steps_per_generation"):
        _count_all_generations(args, lockstep.world)


def _refuse_unsupported(args: Any) -> None:
    process_state.refuse_sharding(vars(args))
    if args.auto_find_batch_size:
        raise ScriptError("auto_find_batch_size=True would restart one worker alone", "set per_device_train_batch_size")
    if args.optim.endswith(("lomo", "layerwise")):
        what = f"optim={args.optim!r} updates weights during the backward pass, before gradients are averaged"
        raise ScriptError(what, 'choose another optimizer, such as "adamw_torch" or "adafactor"')


def _count_all_generations(args: Any, world: int) -> None:
    """Give TRL's online trainers a generation batch for all workers. Their arguments were built for one process."""
    size = args.per_device_train_batch_size * world * args.steps_per_generation
    # By default, TRL generates once for each step. A script that has kept that default needs no notice.
    is_default = args.steps_per_generation == args.gradient_accumulation_steps
    if args.generation_batch_size != size and not is_default:
        notice(f"generation_batch_size is {size}, which is {args.steps_per_generation} batches of each worker")
    args.generation_batch_size = size
