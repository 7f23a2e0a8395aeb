"""Subclass a transformers Trainer so that paceline exchanges its optimizer steps."""

from __future__ import annotations

import functools
import math
import numbers
from collections import deque
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, TypeVar, cast

import torch
import transformers
from torch import Tensor, nn

from paceline.errors import ScriptError
from paceline.integrations.checkpoints import RESUME_FIX, LoopCheckpoints
from paceline.integrations.huggingface import process_state
from paceline.integrations.huggingface.library_state import TrainerProgress
from paceline.integrations.lockstep import BatchInfo, Lockstep
from paceline.integrations.sharding import ShardedLoader
from paceline.train.patches import clipping
from paceline.train.resume import object_registry
from paceline.train.worker import Worker

if TYPE_CHECKING:
    from transformers import Trainer as Base
else:
    Base = object  # The mixin must come before every class of the user's hierarchy.

T = TypeVar("T")


def distributed(trainer_class: type[T], worker: Worker | None = None) -> type[T]:
    """Return a subclass of a Trainer class that trains on paceline's workers.

    Args:
        trainer_class: `transformers.Trainer` or a subclass, such as `Seq2SeqTrainer` or TRL's `SFTTrainer`.
        worker: The train function's argument. By default, `paceline.join()` is called.

    Returns:
        A class with the same arguments and methods. Its `worker` attribute is the worker.

    Raises:
        ScriptError: `trainer_class` is not a Trainer class.
        JobError: The job has a setting that needs a plain training loop.

    Example:
        `trainer = distributed(Trainer, worker)(model=model, args=args, train_dataset=data)`
    """
    if not (isinstance(trainer_class, type) and issubclass(trainer_class, transformers.Trainer)):
        fix = "pass the class, as in distributed(Trainer, worker)(model=model, args=args)"
        raise ScriptError(f"distributed() needs a Trainer class, but got {trainer_class!r}", fix)
    lockstep = Lockstep(worker)
    attributes = {"_lockstep": lockstep, "worker": lockstep.worker}
    return cast(type[T], type(trainer_class.__name__, (DistributedTrainer, trainer_class), attributes))


class DistributedTrainer(Base):
    """The overrides that `distributed` adds to a Trainer class."""

    _lockstep: Lockstep
    worker: Worker

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self._window: deque[BatchInfo] = deque()
        self._window_tokens: float | None = None
        self._losses = LossHistory(self._lockstep)
        self._best_weights: list[tuple[Tensor, Tensor]] = []
        self._progress = TrainerProgress(self)
        with process_state.launcher_hidden():
            super().__init__(*args, **kwargs)
        self.callback_handler.callbacks.insert(0, LockstepCallback(self._lockstep, self._losses))

    def create_accelerator_and_postprocess(self) -> None:
        args = self.args
        _check(args)
        self._lockstep.timeout_s = args.ddp_timeout
        args.distributed_state = process_state.configure_process(self._lockstep, args.use_cpu)
        # Without DDP, TrainingArguments picks GPU 0 and asks for DataParallel over all GPUs.
        args._setup_devices, args._n_gpu = args.distributed_state.device, min(args.n_gpu, 1)
        args.accelerator_config.dispatch_batches = False  # Dispatching needs a torch.distributed process group.
        super().create_accelerator_and_postprocess()
        # Trainer offers no way to choose the Accelerator class. Every training_step, also a subclass's, calls backward.
        self.accelerator.backward = functools.partial(self._weighted_backward, self.accelerator.backward)
        self.accelerator.wait_for_everyone = functools.partial(self._lockstep.gather, "wait_for_everyone")

    # Training ---------------------------------------------------------------------------------------------------------

    def train(self, resume_from_checkpoint: Any = None, *args: Any, **kwargs: Any) -> Any:
        if resume_from_checkpoint:
            what = f"paceline cannot resume from Trainer's files: resume_from_checkpoint={resume_from_checkpoint!r}"
            raise ScriptError(what, RESUME_FIX)
        self._checkpoints = LoopCheckpoints(self._lockstep, self._progress)
        if self.args.ignore_data_skip and self._checkpoints.saved is not None:
            raise ScriptError("ignore_data_skip=True would train on some examples twice", "remove it")
        output = super().train(None, *args, **kwargs)
        return output and output._replace(training_loss=output.metrics["train_loss"])

    def get_train_dataloader(self) -> ShardedLoader:
        return ShardedLoader(super().get_train_dataloader(), self._lockstep, self.accelerator.split_batches)

    def get_total_train_batch_size(self, args: Any) -> int:
        return super().get_total_train_batch_size(args) * (1 if self.accelerator.split_batches else self.worker.world)

    def get_batch_samples(self, epoch_iterator: Iterator[Any], num_batches: int, device: Any) -> tuple[list[Any], Any]:
        batches, tokens = super().get_batch_samples(epoch_iterator, num_batches, device)
        pending = self.callback_handler.train_dataloader.pending
        self._window = deque(pending.popleft() for _ in batches)
        real = [batch for batch, info in zip(batches, self._window, strict=True) if info.examples]
        if tokens is not None and 0 < len(real) < len(batches):
            _, tokens = super().get_batch_samples(iter(real), len(real), device)
        is_token_mean = tokens is not None and self.loss_is_scaled_for_ga is not False
        self._window_tokens = float(tokens) * bool(real) if is_token_mean else None
        return batches, tokens

    def training_step(self, *args: Any, **kwargs: Any) -> Tensor:
        self._lockstep.begin_batch(self._window.popleft())
        return super().training_step(*args, **kwargs)

    def _weighted_backward(self, backward: Any, loss: Tensor, **kwargs: Any) -> None:
        factor, weight = self._lockstep.weigh(loss, self.current_gradient_accumulation_steps, self._window_tokens)
        backward(loss * factor, **kwargs)
        self._losses.add(loss.item() * factor if factor else 0.0, weight)

    def _clip_grad_norm(self, model: nn.Module) -> Tensor:
        # accelerate returns a norm of its own, which would not become the averaged gradient's after the step.
        self.accelerator.unscale_gradients()
        return clipping.clip_grad_norm_(model.parameters(), self.args.max_grad_norm)

    # Resuming ---------------------------------------------------------------------------------------------------------

    def _init_training_state(self, *args: Any, **kwargs: Any) -> tuple[int, int]:
        start = super()._init_training_state(*args, **kwargs)
        if (saved := self._checkpoints.saved) is None:
            return start
        self._progress.load_progress(saved["state"])
        return saved["state"]["epoch"], saved["drawn"]

    def _run_epoch(self, **kwargs: Any) -> None:
        self._progress.epoch = kwargs["epoch"]
        kwargs["train_dataloader"].open_pass = self._checkpoints.batches
        for each in filter(None, (self.lr_scheduler, self.accelerator.scaler)):
            object_registry.register(each)
        if self._checkpoints.saved is not None:
            kwargs["resume_from_checkpoint"] = "paceline"  # Trainer then counts from the saved batch.
        super()._run_epoch(**kwargs)

    def get_resumed_dataloader(self, dataloader: Any, num_batches: int) -> Any:
        """Return the loader unchanged, because it skips the completed batches itself."""
        return dataloader

    def _load_rng_state(self, checkpoint: Any) -> None:
        """Read no file, because the random state is part of the worker state."""

    # Evaluation, logging and checkpoints ------------------------------------------------------------------------------

    def _evaluate(self, *args: Any, **kwargs: Any) -> Any:
        if self._checkpoints.saved is not None:
            return {}  # eval_on_start was done when the run first started.
        self._lockstep.synchronize()
        return super()._evaluate(*args, **kwargs)

    def evaluation_loop(self, *args: Any, **kwargs: Any) -> Any:
        output = super().evaluation_loop(*args, **kwargs)
        if self.is_in_train:
            # Sampling and hardware can change a metric, and early stopping must decide alike on all workers.
            output.metrics.update(self._lockstep.broadcast("evaluation", _numbers(output.metrics)))
        return output

    def log(self, logs: dict[str, Any], *args: Any, **kwargs: Any) -> None:
        if "loss" in logs and self.control.should_log:
            logs["loss"] = self._losses.recent_mean()
        elif "train_loss" in logs and "train_runtime" in logs:
            logs["train_loss"] = self._losses.overall_mean()
        super().log(logs, *args, **kwargs)

    def _save_checkpoint(self, *args: Any, **kwargs: Any) -> None:
        self._lockstep.synchronize()
        before = self.state.best_model_checkpoint
        if self.args.should_save:
            super()._save_checkpoint(*args, **kwargs)
        best = self._lockstep.broadcast("checkpoint", self.state.best_model_checkpoint)
        self.state.best_model_checkpoint = best
        if best != before and self.args.load_best_model_at_end and not self.args.should_save:
            # This worker may be on a host that cannot read the checkpoint.
            tensors = self._progress.trained_tensors()
            self._best_weights = [(tensor, tensor.detach().to("cpu", copy=True)) for tensor in tensors]

    def _load_best_model(self) -> None:
        if self.args.should_save:
            super()._load_best_model()
        with torch.no_grad():
            for tensor, best in self._best_weights:
                tensor.copy_(best)
        self._best_weights = []


class LossHistory:
    """Collect each step's loss and weight, so that the workers need to communicate only when a loss is logged."""

    def __init__(self, lockstep: Lockstep) -> None:
        self._lockstep = lockstep
        self._current: list[tuple[float, float]] = []
        self._unlogged: list[tuple[float, float]] = []
        self._means: list[float] = []

    def add(self, loss: float, weight: float) -> None:
        """Add a micro-batch to the current step."""
        self._current.append((loss, weight))

    def end_step(self) -> None:
        """Close the current step, and record its loss for the run's live display."""
        if not self._current:
            fix = "call self.accelerator.backward(loss), which weights the batch"
            raise ScriptError("training_step() did not use the accelerator for its backward pass", fix)
        loss, weight = map(sum, zip(*self._current, strict=True))
        self._current = []
        is_valid = weight > 0 and math.isfinite(loss)
        self._unlogged.append((loss * weight, weight) if is_valid else (0.0, 0.0))
        if is_valid:
            self._lockstep.worker.log(loss=loss)

    def state_dict(self) -> dict[str, Any]:
        return {"unlogged": self._unlogged, "means": self._means}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._unlogged, self._means = state["unlogged"], state["means"]

    def recent_mean(self) -> float:
        """Return the mean loss of all workers over the steps since the last call."""
        by_worker, self._unlogged = self._lockstep.gather("logging", self._unlogged), []
        totals = torch.tensor(list(by_worker.values()), dtype=torch.float64).sum(0).tolist()
        means = [loss / weight for loss, weight in totals if weight]
        self._means += means
        return sum(means) / len(means) if means else math.nan

    def overall_mean(self) -> float:
        """Return the mean loss of all workers over all steps."""
        self.recent_mean()
        return sum(self._means) / len(self._means) if self._means else math.nan


class LockstepCallback(transformers.TrainerCallback):
    """Connect the Trainer's events to the worker. It runs before the other callbacks."""

    def __init__(self, lockstep: Lockstep, losses: LossHistory) -> None:
        self._lockstep, self._losses = lockstep, losses

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._lockstep.worker.expect_steps(state.max_steps)
        process_state.prepare_optimizers(self._lockstep, [kwargs["model"]], [kwargs["optimizer"]])

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._losses.end_step()
        control.should_training_stop |= self._lockstep.worker.stopped

    def on_epoch_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._lockstep.synchronize()
        self._lockstep.check_all_present()
        control.should_training_stop |= self._lockstep.worker.stopped

    def on_evaluate(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        if state.is_world_process_zero:
            self._lockstep.worker.log(**_numbers(kwargs["metrics"]))
        control.should_training_stop |= self._lockstep.worker.stopped

    def on_save(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        control.should_training_stop |= self._lockstep.worker.stopped


def _numbers(metrics: dict[str, Any]) -> dict[str, float]:
    return {name: float(value) for name, value in metrics.items() if isinstance(value, numbers.Real)}


def _check(args: Any) -> None:
    """Raise ScriptError for training arguments that would give the workers different models or duplicate data."""
    process_state.refuse_sharding(vars(args))
    if args.auto_find_batch_size:
        raise ScriptError("auto_find_batch_size=True would restart one worker alone", "set per_device_train_batch_size")
    if args.optim.endswith(("lomo", "layerwise")):
        what = f"optim={args.optim!r} updates weights during the backward pass, before gradients are averaged"
        raise ScriptError(what, 'choose another optimizer, such as "adamw_torch" or "adafactor"')
    if hasattr(args, "steps_per_generation"):
        what = f"{type(args).__name__} repeats batches for online generation, so the workers would get the same prompts"
        raise ScriptError(what, "use a trainer with a fixed dataset, or a plain loop with worker.prepare()")
