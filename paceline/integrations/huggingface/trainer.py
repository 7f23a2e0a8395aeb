"""Subclass a transformers Trainer so that paceline exchanges its optimizer steps."""

from __future__ import annotations

import copy
import functools
import numbers
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from typing import Any, TypeVar, cast

import torch
import transformers
from torch import Tensor
from transformers import trainer_pt_utils

from paceline.errors import ScriptError
from paceline.federated.repetition import has_repeated
from paceline.integrations.huggingface import devices, fused_head, process_state
from paceline.integrations.huggingface.collectives import WorkerAccelerator
from paceline.integrations.huggingface.library_state import TrainerProgress
from paceline.integrations.huggingface.trainer_evaluation import ReadAheadLoader
from paceline.integrations.huggingface.trainer_losses import LossHistory, ObservedCount, weighted_smoother
from paceline.integrations.huggingface.trainer_resume import TrainerResume
from paceline.integrations.huggingface.training_mode import TrainingMode
from paceline.integrations.huggingface.trl_metrics import DeferredMetrics, has_library_loss, has_library_steps
from paceline.integrations.workers import lockstep_for
from paceline.libraries import TRANSFORMERS, TRL
from paceline.log import notice
from paceline.train.base_worker import BaseWorker
from paceline.train.lockstep import BatchInfo, EvaluationLoader, LoopCheckpoints, ShardedLoader

T = TypeVar("T")

LOGGED_AT_EACH_STEP = ("loss", "learning_rate")
SEEDS_PER_ROUND = 1000
"""Trainer adds the epoch to the seed of its sampler."""
SAME_ROWS = (
    "every round trains on the same first rows, because training ends within an epoch whose order does not change. "
    "Shuffle the data with the seed worker.seed + worker.round"
)


def distributed(trainer_class: type[T], worker: BaseWorker | None = None, *, divide_evaluation: bool = True) -> type[T]:
    """Return a subclass of a Trainer class that trains on paceline's workers.

    Args:
        trainer_class: `transformers.Trainer` or a subclass, such as `Seq2SeqTrainer` or TRL's `SFTTrainer`.
        worker: The train function's argument. By default, `paceline.join()` is called.
        divide_evaluation: Whether the workers divide the batches of an evaluation, and send each other the
            predictions. Otherwise each computes all, which is faster if predictions are large and the link is slow.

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
    TRL.check_if_imported()  # The script may have imported it after this package.
    lockstep = lockstep_for("Trainer", worker)
    attributes = {"_lockstep": lockstep, "worker": lockstep.worker, "_divide_evaluation": divide_evaluation}
    return cast(type[T], type(trainer_class.__name__, (DistributedTrainer, trainer_class), attributes))


class TrainerAccelerator(WorkerAccelerator):
    """Weights each loss. Every `training_step`, also a subclass's, calls `backward`."""

    weigh: Callable[[Tensor], float]
    gather_alone: Callable[[Any], Any] | None = None
    """Set by `DeferredMetrics`, which combines the workers' results later."""

    def gather(self, tensor: Any) -> Any:
        return super().gather(tensor) if self.gather_alone is None else self.gather_alone(tensor)

    def gather_for_metrics(self, input_data: Any, use_gather_object: bool = False) -> Any:
        if self.gather_alone is not None:
            return self.gather_alone(input_data)
        return super().gather_for_metrics(input_data, use_gather_object)

    def backward(self, loss: Tensor, **kwargs: Any) -> None:
        super().backward(loss * self.weigh(loss), **kwargs)


def _sharding(build: Callable[[Any], Any]) -> Callable[[Any], ShardedLoader]:
    """Make a `get_train_dataloader` return this worker's shard of the loader that one process would use."""

    @functools.wraps(build)
    def get_train_dataloader(trainer: Any) -> Any:
        accelerator = trainer.accelerator
        if accelerator.is_building_training_loader:  # a call through super()
            return build(trainer)
        with accelerator.building_training_loader():
            loader = build(trainer)
        loader = loader.unsharded if isinstance(loader, EvaluationLoader) else loader
        return ShardedLoader(loader, trainer._lockstep, accelerator.split_batches)

    return get_train_dataloader


class DistributedTrainer(TrainerResume):
    """The overrides that `distributed` adds to a Trainer class."""

    worker: BaseWorker
    _divide_evaluation: bool
    _skips_epoch = False
    """Whether the worker had stopped when the epoch began. Trainer would notice that only after a step."""

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        cls.get_train_dataloader = _sharding(cls.get_train_dataloader)

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self._window: deque[BatchInfo] = deque()
        self._window_tokens: float | None = None
        self._is_level = False
        self._window_scale = 1.0
        self._ops_per_element: int | None = None
        self._mode: TrainingMode | None = None
        self._read_ahead: ReadAheadLoader | None = None
        self._losses = LossHistory(self._lockstep)
        self._progress = TrainerProgress(self)
        for each in (*args, *kwargs.values()):
            if isinstance(each, transformers.TrainingArguments):
                self._configure(each)  # TRL uses the arguments before it calls Trainer's constructor.
        with process_state.launcher_hidden(), devices.loading_on_one_device(type(self), self.worker):
            super().__init__(*args, **kwargs)
        self.callback_handler.callbacks.insert(0, LockstepCallback(self))
        self.label_smoother: Any = weighted_smoother(self.label_smoother, self._lockstep)
        self._deferred = DeferredMetrics(self, self._lockstep)
        self._has_library_loss = self.worker.job.backend.acts_as_one_process and has_library_loss(self)
        if self.worker.job.parallel.pipeline > 1 and not self._lockstep.is_prepared:
            fused_head.call_head(self.model)
        if getattr(self.args, "sync_ref_model", False) and any(self.worker.job.saves):
            self.worker.keep("the reference model", self.ref_model)

    def _configure(self, args: Any) -> None:
        _check(args)
        lockstep = self._lockstep
        lockstep.timeout_s = args.ddp_timeout
        args.distributed_state = process_state.configure_process(lockstep, args.use_cpu)
        # Without DDP, TrainingArguments picks GPU 0 and asks for DataParallel over all GPUs.
        args._setup_devices = args.distributed_state.device
        args._n_gpu = min(args.n_gpu, 1)
        args.accelerator_config.dispatch_batches = False  # Every worker reads its own batches.
        args.average_tokens_across_devices = False  # The weight of each worker's gradient does that.
        if hasattr(args, "steps_per_generation"):
            _count_all_generations(args, lockstep.world)

    def create_accelerator_and_postprocess(self) -> None:
        self._configure(self.args)
        # Trainer offers no way to choose the Accelerator class.
        build = functools.partial(TrainerAccelerator, self._lockstep, self._divide_evaluation)
        with process_state.as_one_process(), process_state.replaced(transformers.trainer, "Accelerator", build):
            super().create_accelerator_and_postprocess()
            if not isinstance(self.accelerator, TrainerAccelerator):
                notice(
                    f"{type(self).__name__} creates its own Accelerator; paceline uses one from the training arguments"
                )
                transformers.Trainer.create_accelerator_and_postprocess(self)
        self.accelerator.weigh = self._weigh
        if self._lockstep.loop.round:
            seed = self.args.seed if self.args.data_seed is None else self.args.data_seed
            self.accelerator.dataloader_config.data_seed = seed + self._seed_offset

    @property
    def _seed_offset(self) -> int:
        """Keeps a federation's client from reading the same rows first in every round."""
        return max(self._lockstep.loop.round - 1, 0) * SEEDS_PER_ROUND

    def _get_train_sampler(self, *args: Any, **kwargs: Any) -> Any:
        sampler = super()._get_train_sampler(*args, **kwargs)
        rebalancing: Any = getattr(trainer_pt_utils, "BatchRebalanceSampler", ())
        if isinstance(sampler, rebalancing):  # It ignores data_seed.
            sampler.seed += self._seed_offset
        return sampler

    # Training ---------------------------------------------------------------------------------------------------------

    def train(self, resume_from_checkpoint: Any = None, *args: Any, **kwargs: Any) -> Any:
        self._ops_per_element = None
        self._checkpoints = LoopCheckpoints(self._lockstep, self._progress)
        self._losses.load_state_dict({"unlogged": [], "means": []})  # Forget those of an earlier call.
        if self._checkpoints.saved is not None:
            resume_from_checkpoint = None  # The run's own checkpoint was saved after that one was loaded.
            if self.args.ignore_data_skip:
                raise ScriptError("ignore_data_skip=True would train on some examples twice", "remove it")
        with self._readable(resume_from_checkpoint) as checkpoint:
            output = super().train(checkpoint, *args, **kwargs)
        return output and output._replace(training_loss=output.metrics["train_loss"])

    def get_total_train_batch_size(self, args: Any) -> int:
        size: int = super().get_total_train_batch_size(args)
        return size // self._lockstep.world if self.accelerator.split_batches else size

    def get_batch_samples(self, epoch_iterator: Iterator[Any], num_batches: int, device: Any) -> tuple[list[Any], Any]:
        if self._skips_epoch:
            return [], None
        batches, tokens = super().get_batch_samples(epoch_iterator, num_batches, device)
        if not batches:  # Trainer keeps asking after a stream has ended.
            self._lockstep.end_batch()
            return batches, tokens
        pending = self.callback_handler.train_dataloader.pending
        self._window = deque(pending.popleft() for _ in batches)
        real = [batch for batch, info in zip(batches, self._window, strict=True) if info.examples]
        if tokens is not None and 0 < len(real) < len(batches):
            _, tokens = super().get_batch_samples(iter(real), len(real), device)
        is_token_mean = tokens is not None and getattr(self, "loss_is_scaled_for_ga", None) is not False
        self._window_tokens = float(tokens) * bool(real) if is_token_mean else None
        self._level_window(is_short=len(batches) < num_batches)
        inherited = super().compute_loss.__func__
        is_overridden = type(self).compute_loss is not DistributedTrainer.compute_loss
        is_custom = self.compute_loss_func or is_overridden or inherited is not transformers.Trainer.compute_loss
        is_observed = is_custom and self._lockstep.world > 1 and isinstance(tokens, Tensor)
        ObservedCount.was_used = not is_observed
        self._lockstep.loop.expect_passes(len(batches), batches)
        self.next_batch()
        return batches, tokens.as_subclass(ObservedCount) if is_observed else tokens

    def _level_window(self, is_short: bool) -> None:
        """Give the workers equal weights in a step that may have two windows, and scale their losses instead.

        Older versions of Transformers add the gradient of a stream's short last window to the next epoch's first step.
        """
        lockstep = self._lockstep
        is_carried = (is_short and TRANSFORMERS.release < (5, 27)) or self._losses.is_in_step
        self._is_level = is_carried and lockstep.world > 1 and not self.worker.steps_locally
        self._window_scale = 1.0
        if self._is_level and self._window_tokens is not None:
            counts = lockstep.gather("the tokens of a step", self._window_tokens).values()
            if mean := sum(counts) / len(counts):
                self._window_scale = self._window_tokens / mean
                self._window_tokens = mean

    def next_batch(self) -> None:
        """Name the micro-batch that `training_step` gets next."""
        if self._window:
            self._lockstep.begin_batch(self._window.popleft())
        else:
            self._lockstep.end_batch()

    def training_step(self, model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        """Run Trainer's own step. Machines that take turns do so only for their own batches."""
        turn = self._take_pass(model, inputs)
        with self._deferred.of_batch("train", inputs, self._lockstep.batch.examples):
            if turn is None:
                loss = super().training_step(model, inputs, *args, **kwargs)
            elif turn.is_mine:
                self._mode = self._mode or TrainingMode(model)
                with turn.computing(spared_s=self._mode.call_s), self._mode.sparing_next_call():
                    loss = super().training_step(model, inputs, *args, **kwargs)
                turn.finish(loss)
            else:
                loss = self._skip_batch()
                self._losses.replace_last(turn.finish())
        # Trainer would wait for the value, to add it to a total that `log` replaces.
        is_unused = getattr(loss, "is_pending", False) and type(self).training_step is DistributedTrainer.training_step
        return torch.zeros_like(loss) if is_unused else loss

    @property
    def _may_skip_batches(self) -> bool:
        return self._has_library_loss and has_library_steps(self)

    def _take_pass(self, model: Any, inputs: Any) -> Any:
        """See `LibraryLoop.take_pass`."""
        # An optimizer with modes changes the weights in this step, on every machine.
        if not self._may_skip_batches or _has_modes(self.optimizer):
            return None
        # The machines look for changes of the model, and the mode that an evaluation has left is none.
        if not model.training:
            model.train()
        turn = self._lockstep.loop.take_pass(inputs)
        if turn is None:
            self._mode = None
        return turn

    def _skip_batch(self) -> Tensor:
        """Count a batch that another machine computes, and return a loss of 0."""
        loss = torch.zeros((), device=self.args.device)
        self._weigh(loss)
        if self.accelerator.scaler is not None:  # It starts with its first loss.
            self.accelerator.scaler.scale(loss)
        return loss

    def compute_loss(self, model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        """Let one of a worker's machines compute the loss alone, if none of the script's code takes part."""
        inherited = super().compute_loss
        if args or kwargs.get("return_outputs") or not (self._has_library_loss and torch.is_grad_enabled()):
            return inherited(model, inputs, *args, **kwargs)
        # TRL adds keys to the inputs.
        return self._lockstep.loop.compute_loss(lambda batch: inherited(model, copy.copy(batch), **kwargs), inputs)

    def floating_point_ops(self, inputs: Any) -> Any:
        """Leave out a filler, which repeats another worker's batch."""
        if not self._lockstep.batch.examples:
            return 0
        inherited = super().floating_point_ops
        name = getattr(self.model, "main_input_name", "input_ids")
        main = inputs.get(name) if isinstance(inputs, Mapping) else None
        is_trainers = getattr(inherited, "__func__", None) is transformers.Trainer.floating_point_ops
        if not (
            is_trainers and self.worker.job.backend.acts_as_one_process and isinstance(main, Tensor) and main.numel()
        ):
            return inherited(inputs)
        # Trainer counts the model's parameters in each call, and every machine would do that for all passes.
        if self._ops_per_element is None:
            self._ops_per_element = inherited(inputs) // main.numel()
        return self._ops_per_element * main.numel()

    def _weigh(self, loss: Tensor) -> float:
        tokens = self._window_tokens if ObservedCount.was_used else None
        accumulation = max(self.current_gradient_accumulation_steps, 2 if self._is_level else 1)
        factor, weight = self._lockstep.weigh(loss, accumulation, tokens, self._window_scale)
        self._losses.add(loss.detach() * factor if factor else 0.0, weight)
        return factor

    # Evaluation and logging -------------------------------------------------------------------------------------------

    def _maybe_log_save_evaluate(self, *args: Any, **kwargs: Any) -> None:
        if not self._skips_epoch:
            super()._maybe_log_save_evaluate(*args, **kwargs)

    def _evaluate(self, *args: Any, **kwargs: Any) -> Any:
        if self._checkpoints.saved is not None:
            return {}  # eval_on_start was done when the run first started.
        if getattr(self.worker, "checking", False):
            return {}  # A federation's dry run takes one step's batches.
        self._lockstep.synchronize()
        return super()._evaluate(*args, **kwargs)

    def evaluation_loop(self, dataloader: Any, *args: Any, **kwargs: Any) -> Any:
        evaluate = functools.partial(self._run_evaluation_loop, dataloader, *args, **kwargs)
        return self._lockstep.loop.maybe_solo("an evaluation", evaluate)

    def _run_evaluation_loop(self, dataloader: Any, *args: Any, **kwargs: Any) -> Any:
        if not isinstance(dataloader, EvaluationLoader):  # A subclass has built it without the accelerator.
            dataloader = EvaluationLoader(dataloader, self._lockstep, divides=False)
        dataloader.is_division_optional = True
        self._deferred.flush("train")  # An evaluation logs the number of trained tokens too.
        # A subclass's own loop may change a batch between reading and predicting it.
        is_trainers = super().evaluation_loop.__func__ is transformers.Trainer.evaluation_loop
        may_share = is_trainers and self._may_skip_batches and self._divide_evaluation
        if may_share and (turns := self._lockstep.loop.share_evaluation()) is not None:
            dataloader = self._read_ahead = ReadAheadLoader(dataloader, self._lockstep, turns, self._deferred)
        try:
            output = super().evaluation_loop(dataloader, *args, **kwargs)
        finally:
            self._read_ahead = None
        self._deferred.flush("eval")
        self._lockstep.has_read_in_full = False
        if self.is_in_train:
            # Sampling and hardware can change a metric, and early stopping must decide alike on all workers.
            output.metrics.update(self._lockstep.broadcast("evaluation", _numbers(output.metrics)))
        return output

    def prediction_step(self, model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        if self._read_ahead is not None:
            inherited = super().prediction_step
            return self._read_ahead.predict(lambda batch: inherited(model, batch, *args, **kwargs), inputs)
        if (batch := self._lockstep.evaluated) is None or batch.is_shared:
            return super().prediction_step(model, inputs, *args, **kwargs)
        with self._deferred.of_batch("eval", inputs, examples=int(not batch.is_filler)):
            return super().prediction_step(model, inputs, *args, **kwargs)

    def log(self, logs: dict[str, Any], *args: Any, **kwargs: Any) -> None:
        if "loss" in logs and self.control.should_log:
            logs["loss"] = self._losses.recent_mean()
            self._deferred.flush("train")
        elif "train_loss" in logs and "train_runtime" in logs:
            logs["train_loss"] = self._losses.overall_mean()
            self._deferred.flush("train")
        super().log(logs, *args, **kwargs)


class LockstepCallback(transformers.TrainerCallback):
    """Connect the Trainer's events to the worker. It runs before the other callbacks."""

    def __init__(self, trainer: DistributedTrainer) -> None:
        self._trainer = trainer
        self._lockstep = trainer._lockstep
        self._losses = trainer._losses

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._trainer.resume_state()
        self._lockstep.worker.expect_steps(state.max_steps)
        self._trainer.accelerator.start_training([self._trainer.model], [self._trainer.optimizer])

    def on_epoch_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._trainer._skips_epoch = self._lockstep.worker.stopped
        if self._trainer._skips_epoch:
            control.should_training_stop = True
        else:
            self._trainer.position_loader(kwargs["train_dataloader"])

    def on_step_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._lockstep.loop.begin_step(state.global_step + 1, state.max_steps)

    def on_substep_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._trainer.next_batch()

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._losses.end_step()
        self._lockstep.end_batch()
        control.should_training_stop |= self._lockstep.worker.stopped

    def on_epoch_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        if not self._trainer._skips_epoch:
            self._lockstep.end_epoch()
        control.should_training_stop |= self._lockstep.worker.stopped

    def on_train_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._lockstep.end_training()
        worker = self._lockstep.worker
        round = self._lockstep.loop.round
        loader = kwargs["train_dataloader"]
        if not (round and state.global_step and loader.digest) or loader.epoch:
            return
        is_stream = loader.sizes[0] is None  # local_steps starts further on in each round, except in a stream.
        is_cut_short = is_stream or (state.epoch < 1 and not worker.stopped)
        if is_cut_short and has_repeated("rows", worker.rank, loader.digest, round):
            notice(SAME_ROWS)

    def on_log(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        logs = {str(name): value for name, value in kwargs["logs"].items() if name not in LOGGED_AT_EACH_STEP}
        if state.is_world_process_zero and (values := _numbers(logs)):
            self._lockstep.worker.log(**values)

    def on_evaluate(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        control.should_training_stop |= self._lockstep.worker.stopped

    def on_save(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        control.should_training_stop |= self._lockstep.worker.stopped


def _has_modes(wrapper: Any) -> bool:
    """Return whether accelerate's optimizer would pass `train()` on, as it does to a schedule-free one."""
    inner = getattr(wrapper, "optimizer", wrapper)
    return hasattr(inner, "train") or hasattr(getattr(inner, "optimizer", None), "train")


def _numbers(metrics: dict[str, Any]) -> dict[str, float]:
    real = {name: value for name, value in metrics.items() if isinstance(value, numbers.Real)}
    return {name: int(value) if isinstance(value, numbers.Integral) else float(value) for name, value in real.items()}


def _check(args: Any) -> None:
    """Raise ScriptError for training arguments that would give the workers different models or duplicate data."""
    process_state.refuse_sharding(vars(args))
    if args.auto_find_batch_size:
        raise ScriptError("auto_find_batch_size=True would restart one worker alone", "set per_device_train_batch_size")
    if args.optim.endswith(("lomo", "layerwise")):
        what = f"optim={args.optim!r} updates weights during the backward pass, before gradients are averaged"
        raise ScriptError(what, 'choose another optimizer, such as "adamw_torch" or "adafactor"')


def _count_all_generations(args: Any, world: int) -> None:
    """Give TRL's online trainers a generation batch for all workers. Their arguments were built for one process."""
    size = args.per_device_train_batch_size * world * args.steps_per_generation
    if args.generation_batch_size != size and args.steps_per_generation != args.gradient_accumulation_steps:
        notice(f"generation_batch_size is {size}, which is {args.steps_per_generation} batches of each worker")
    args.generation_batch_size = size
