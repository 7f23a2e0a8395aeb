"""An `accelerate.Accelerator` whose optimizer steps are exchanged by paceline."""

import contextlib
import dataclasses
import functools
import json
import math
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import accelerate
import torch
from torch import Tensor

from paceline.errors import DataError, ScriptError
from paceline.integrations.huggingface import main_process, process_state, saved_folders
from paceline.integrations.huggingface.accelerator_loaders import (
    PreparedEvaluationLoader,
    SkippingLoader,
    TrainingLoader,
)
from paceline.integrations.huggingface.collectives import WorkerAccelerator
from paceline.integrations.huggingface.muted_trackers import muted
from paceline.integrations.workers import lockstep_for
from paceline.train.base_worker import BaseWorker
from paceline.train.lockstep import (
    TIMEOUT_S,
    EvaluationLoader,
    LoopCheckpoints,
    ScheduleLengthCheck,
    numbers_in,
    register_missed_schedulers,
)
from paceline.utils.log import notice

LOADER_FILE = "loader.paceline"
"""The file in the folder of `save_state` that holds the training loader's position and seed."""

PER_WORKER = ", or run with --scheduler-steps per_worker, which advances it as under DDP"
MULTIPLIED = (
    "the script has multiplied by num_processes, and the scheduler's length {verb} a multiple of the result, so it "
    "advances by {steps} in each step. To decide yourself, do not prepare it"
)


class Accelerator(WorkerAccelerator):
    """A replacement for `accelerate.Accelerator` that trains on paceline's workers.

    The first prepared loader is the training loader, and is split among the workers. The others are for evaluation.

    Args:
        worker: The train function's argument. By default, `paceline.join()` is called.
        epochs: The number of epochs, from which `every="auto"` computes the length of the run.
        timeout_s: How long to wait for the other workers at a barrier.
        split_batches: Treat the training loader's batch size as the global one. It overrides `dataloader_config`.
        divide_evaluation: Whether the workers divide the batches of an evaluation, or each compute all. By default,
            they divide those of a loop that gathers the results of its first batch.
        **kwargs: The arguments of `accelerate.Accelerator`.

    Raises:
        JobError: The job has a setting that needs a plain training loop.
        ScriptError: DeepSpeed, FSDP or another kind of model sharding is configured.
    """

    _gathers_fillers = True
    flag_tensor: Tensor | None
    dataloader_config: accelerate.DataLoaderConfiguration

    def __init__(
        self,
        worker: BaseWorker | None = None,
        *,
        epochs: float = 0,
        timeout_s: float = TIMEOUT_S,
        split_batches: bool | None = None,
        divide_evaluation: bool | None = None,
        **kwargs: Any,
    ) -> None:
        process_state.refuse_sharding(kwargs)
        lockstep = lockstep_for("accelerate", worker)
        lockstep.timeout_s = timeout_s
        self._checkpoints = LoopCheckpoints(lockstep, saved_folders.AcceleratorProgress(self))
        self._epochs = epochs
        self._training_loader: TrainingLoader | None = None
        self._schedule_checks: list[ScheduleLengthCheck] = []
        self._watched_optimizers: list[torch.optim.Optimizer] = []
        self._batches_in_step = 0
        self._has_run_backward = False
        config = kwargs.get("dataloader_config") or accelerate.DataLoaderConfiguration()
        if split_batches is not None:  # accelerate accepts this keyword, but ignores it.
            config = dataclasses.replace(config, split_batches=split_batches)
        kwargs["dataloader_config"] = dataclasses.replace(config)
        process_state.configure_process(lockstep, kwargs.get("cpu", False))
        super().__init__(lockstep, divide_evaluation, **kwargs)

    def prepare(self, *args: Any, **kwargs: Any) -> Any:
        """Prepare as accelerate does. Training starts together once an optimizer and its model are prepared."""
        prepared = super().prepare(*args, **kwargs)
        self._lockstep.keep(self.scaler, *(wrapper.scheduler for wrapper in self._schedulers))
        wrappers = [wrapper for wrapper in self._optimizers if not self._lockstep.steps_with(wrapper.optimizer)]
        trained = {p for wrapper in wrappers for group in wrapper.param_groups for p in group["params"]}
        if models := [model for model in self._models if not trained.isdisjoint(model.parameters())]:
            self._watched_optimizers = [wrapper.optimizer for wrapper in wrappers]
            register_missed_schedulers(self._watched_optimizers)
            self._watch_schedulers()
            self.start_training(models, wrappers)
            saved_folders.share_names(self._lockstep, self.project_dir)
            wrappers[0].optimizer.register_step_pre_hook(self._before_step)
            self._expect_passes()
        return prepared

    def _expect_passes(self) -> None:
        """Without accelerate's accumulation, the script may still have its own."""
        if self.gradient_accumulation_steps > 1:
            self._lockstep.loop.expect_passes(self.gradient_accumulation_steps)

    def _watch_schedulers(self) -> None:
        """Check the schedulers that exist once both the optimizers and the training loader are prepared."""
        is_scaled = any(not each.split_batches for each in self._schedulers)
        if (loader := self._training_loader) is not None and self._checkpoints.saved is None and not is_scaled:
            with contextlib.suppress(TypeError):  # The loader has no length.
                batches = len(loader.unsharded), len(loader)
                self._schedule_checks = [
                    ScheduleLengthCheck(optimizer, *batches, PER_WORKER if self._schedulers else "")
                    for optimizer in self._watched_optimizers
                ]

    def prepare_scheduler(self, scheduler: Any) -> Any:
        """Let a scheduler advance once in each step, unless its length is scaled by `num_processes`, as for DDP."""
        prepared = super().prepare_scheduler(scheduler)
        products = getattr(self.num_processes, "products", ())
        if self.worker.job.scheduler_steps == "per_worker":
            return prepared
        lengths = [number for number in numbers_in(vars(prepared.scheduler)) if number > 1]
        is_scaled = any(length % product == 0 for length in lengths for product in products)
        prepared.split_batches = not is_scaled
        if products and prepared.step_with_optimizer:
            notice(
                MULTIPLIED.format(verb="is" if is_scaled else "is not", steps=self.num_processes if is_scaled else 1)
            )
        return prepared

    def prepare_data_loader(self, data_loader: Any, *args: Any, **kwargs: Any) -> Any:
        """Divide a loader. It keeps its own position, because that of torchdata's loader would describe one shard."""
        config = self.dataloader_config
        self.dataloader_config = dataclasses.replace(config, use_stateful_dataloader=False, dispatch_batches=False)
        try:
            return super().prepare_data_loader(data_loader, *args, **kwargs)
        finally:
            self.dataloader_config = config

    def _divided(self, loader: Any) -> Any:
        for_evaluation = PreparedEvaluationLoader(loader, self._lockstep, self._divide_evaluation)
        if self._training_loader is not None:
            return for_evaluation
        self._training_loader = sharded = TrainingLoader(loader, self._lockstep, self.split_batches, self._checkpoints)
        sharded.for_evaluation = for_evaluation
        sharded.on_replayed_epoch = self._mute_trackers
        self._watch_schedulers()
        if self._epochs:
            with contextlib.suppress(TypeError):  # The loader has no length.
                self.worker.expect_steps(math.ceil(self._epochs * self._steps_in(sharded)))
        return sharded

    def _steps_in(self, loader: Any) -> int:
        return math.ceil(len(loader) / self.gradient_accumulation_steps)

    def backward(self, loss: Tensor, **kwargs: Any) -> None:
        """Weight the loss by its tokens or examples, and run the backward pass."""
        if not self._lockstep.is_prepared:
            raise ScriptError("backward() was called before prepare()", "pass the model and optimizer to prepare()")
        if self._training_loader is not None:
            self._batches_in_step += bool(self._training_loader.pending)
            self._training_loader.begin_backward()
        self._has_run_backward = True
        accumulation = self.gradient_accumulation_steps
        self._expect_passes()
        factor, _ = self._lockstep.weigh(loss, accumulation if accumulation > 1 else None)
        super().backward(loss * factor, **kwargs)
        if self._training_loader is not None:
            self._training_loader.expect_forward()
        if factor and self.sync_gradients:
            self.worker.log(loss=loss.detach().mean())

    def _before_step(self, _: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Check the step now, or after its closure, which runs the backward pass."""
        if (closure := args[1] if args[1:] else kwargs.get("closure")) is None:
            return self._check_step()

        def checked() -> Any:
            loss = closure()
            self._check_step()
            return loss

        return args[:1], kwargs | {"closure": checked}

    def _check_step(self) -> None:
        if not self._has_run_backward:
            fix = "replace loss.backward() by accelerator.backward(loss), which weights the batch"
            raise ScriptError("optimizer.step() was called without accelerator.backward()", fix)
        if self._training_loader is not None and self._training_loader.pending:
            raise DataError(
                "A training batch was drawn, but had no backward pass before optimizer.step()",
                "call accelerator.backward() once for each batch; to skip a batch, call worker.weight(0) before that",
            )
        for check in self._schedule_checks:
            check.on_step(self._batches_in_step)
        self._batches_in_step = 0

    def end_training(self) -> None:
        """Finish the trackers. From now on, another machine's failure does not fail the run."""
        self._lockstep.end_training()
        super().end_training()

    def main_process_first(self) -> contextlib.AbstractContextManager[None]:
        """Run the block on worker 0 before the others."""
        return self._ordered(self.is_main_process)

    def local_main_process_first(self) -> contextlib.AbstractContextManager[None]:
        """Run the block on the first worker of each host before the others."""
        return self._ordered(self.is_local_main_process)

    @contextlib.contextmanager
    def _ordered(self, is_first: bool) -> Iterator[None]:
        if not is_first:
            self._lockstep.gather("main_process_first")
        yield
        if is_first:
            self._lockstep.gather("main_process_first")

    def check_trigger(self) -> bool:
        """Return whether any worker has called `set_trigger`."""
        is_set = self.flag_tensor is not None and bool(self.flag_tensor)
        self.flag_tensor = None
        return any(self._lockstep.gather("check_trigger", any(self._lockstep.loop.from_all_ranks(is_set))).values())

    def skip_first_batches(self, dataloader: Any, num_batches: int = 0) -> Any:
        """Return a loader that leaves out so many of each worker's batches."""
        if isinstance(dataloader, TrainingLoader):
            return SkippingLoader(dataloader, num_batches)
        if isinstance(dataloader, EvaluationLoader):
            return self._divided(super().skip_first_batches(dataloader.unsharded, num_batches * self._lockstep.world))
        return super().skip_first_batches(dataloader, num_batches)

    # Files ------------------------------------------------------------------------------------------------------------

    def _as_writer(self) -> contextlib.AbstractContextManager[None]:
        """Keep the further ranks of a split worker from writing, although the script sees them as one process."""
        return process_state.as_one_process(False if self.worker.process_rank else None)

    def init_trackers(self, *args: Any, **kwargs: Any) -> None:
        """Start the trackers in one process. The others get stand-ins, because they may pass the same guards."""
        if self.worker.process_rank:
            self.trackers += [main_process.SilentTracker(each) for each in self.log_with]
        else:
            super().init_trackers(*args, **kwargs)

    def _mute_trackers(self) -> None:
        self._checkpoints.until_restored.enter_context(muted(self.trackers))

    @property
    def _is_replaying(self) -> bool:
        """Whether the model has a checkpoint's weights, while the script has yet to reach that checkpoint's batch."""
        return self._checkpoints.saved is not None and self._lockstep.is_prepared

    def log(self, *args: Any, **kwargs: Any) -> None:
        """Log to the trackers, unless a resumed script repeats code from before its checkpoint."""
        if not self._is_replaying:
            super().log(*args, **kwargs)

    def save(self, *args: Any, **kwargs: Any) -> None:
        """Save an object from one process."""
        with self._as_writer():
            super().save(*args, **kwargs)

    def register_for_checkpointing(self, *objects: Any) -> None:
        """Also save the objects in paceline's checkpoints."""
        first = len(self._custom_objects)
        super().register_for_checkpointing(*objects)
        for index, each in enumerate(objects, first):
            self._checkpoints.keep(f"accelerate {index}", each)

    def save_state(self, *args: Any, **kwargs: Any) -> Any:
        """Save as accelerate does, and also the training loader's position."""
        if self._is_replaying and self.project_configuration.automatic_checkpoint_naming:
            # The first run has written this folder, and accelerate would raise if it still exists.
            self.project_configuration.iteration += 1
            return Path(self.project_dir, "checkpoints", f"checkpoint_{self.save_iteration - 1}")
        save = functools.partial(self._save_state, *args, **kwargs)
        return self._lockstep.loop.maybe_solo("save_state()", save, can_repeat=False)

    def _save_state(self, *args: Any, **kwargs: Any) -> Any:
        self._lockstep.synchronize()
        with self._as_writer() if self.worker.process_rank else contextlib.nullcontext():
            folder = super().save_state(*args, **kwargs)
        if self._lockstep.is_writer and (loader := self._training_loader) is not None:
            Path(folder, LOADER_FILE).write_text(json.dumps(loader.state_dict()))
        return folder

    def load_state(self, input_dir: str | None = None, *args: Any, **kwargs: Any) -> None:
        """Load what `save_state` wrote. Workers that cannot read worker 0's folder get a copy of it."""
        self._lockstep.loop.check_can_resume("load_state()")
        if input_dir is None and self.project_configuration.automatic_checkpoint_naming:
            found = Path(self.project_dir, "checkpoints").glob("checkpoint_*")
            newest = max(found, key=lambda folder: int(folder.name.rpartition("_")[2]), default="")
            input_dir = self._lockstep.broadcast("the last checkpoint", str(newest)) or None
        if input_dir is None:
            super().load_state(None, *args, **kwargs)  # It reports the missing folder.
            return
        with self._lockstep.writers_copy(Path(input_dir).expanduser()) as folder:
            super().load_state(str(folder), *args, **kwargs)
            if (loader := self._training_loader) is not None and (folder / LOADER_FILE).exists():
                saved = json.loads((folder / LOADER_FILE).read_text())
                if self.use_stateful_dataloader:
                    loader.load_state_dict(saved)
                elif loader.epoch < 0:
                    loader.load_state_dict(saved | {"batches": 0})
