"""An `accelerate.Accelerator` whose optimizer steps are exchanged by paceline."""

from __future__ import annotations

import contextlib
import dataclasses
import math
from collections.abc import Iterator
from typing import Any

import accelerate
import torch
from torch import Tensor

from paceline.errors import DataError, ScriptError, Stopped
from paceline.integrations.checkpoints import RESUME_FIX, LoopCheckpoints
from paceline.integrations.huggingface import process_state
from paceline.integrations.huggingface.library_state import AcceleratorProgress
from paceline.integrations.lockstep import TIMEOUT_S, BatchInfo, Lockstep
from paceline.integrations.sharding import ShardedLoader
from paceline.log import notice
from paceline.train.checks.schedule_length import ScheduleLengthCheck
from paceline.train.patches import clipping
from paceline.train.resume import object_registry
from paceline.train.resume.script_loops import RetryDetector
from paceline.train.resume.variable_capture import register_missed_schedulers
from paceline.train.worker import Worker

CACHED = (
    "training continues after the prepared loader ended, as with itertools.cycle(), so a short last batch "
    "may count too much. Iterate over the loader again instead"
)


class Accelerator(accelerate.Accelerator):
    """A replacement for `accelerate.Accelerator` that trains on paceline's workers.

    The first prepared loader is the training loader, and is split among the workers. Every worker reads the other
    loaders in full, so `num_processes` is 1 and `gather_for_metrics` returns its argument.

    Args:
        worker: The train function's argument. By default, `paceline.join()` is called.
        epochs: The number of epochs, from which `every="auto"` computes the length of the run.
        timeout_s: How long to wait for the other workers at a barrier.
        split_batches: Treat the training loader's batch size as the global one. It overrides `dataloader_config`.
        **kwargs: The arguments of `accelerate.Accelerator`.

    Raises:
        JobError: The job has a setting that needs a plain training loop.
        ScriptError: DeepSpeed, FSDP or another kind of model sharding is configured.
    """

    def __init__(
        self,
        worker: Worker | None = None,
        *,
        epochs: float = 0,
        timeout_s: float = TIMEOUT_S,
        split_batches: bool | None = None,
        **kwargs: Any,
    ) -> None:
        process_state.refuse_sharding(kwargs)
        self._lockstep = Lockstep(worker, timeout_s)
        self.worker = self._lockstep.worker
        self._checkpoints = LoopCheckpoints(self._lockstep, AcceleratorProgress(self))
        self._epochs = epochs
        self._training_loader: TrainingLoader | None = None
        self._schedule_checks: list[ScheduleLengthCheck] = []
        self._watched_optimizers: list[torch.optim.Optimizer] = []
        self._batches_in_step = 0
        self._has_run_backward = False
        if split_batches is not None:  # accelerate accepts this keyword, but ignores it.
            config = kwargs.get("dataloader_config") or accelerate.DataLoaderConfiguration()
            kwargs["dataloader_config"] = dataclasses.replace(config, split_batches=split_batches)
        with process_state.launcher_hidden():
            process_state.configure_process(self._lockstep, kwargs.get("cpu", False))
            super().__init__(**kwargs)
        self.dataloader_config.dispatch_batches = False  # Dispatching needs a torch.distributed process group.

    def prepare(self, *args: Any, **kwargs: Any) -> Any:
        """Prepare as accelerate does. Training starts together once an optimizer and its model are prepared."""
        prepared = super().prepare(*args, **kwargs)
        for each in filter(None, (self.scaler, *(wrapper.scheduler for wrapper in self._schedulers))):
            object_registry.register(each)
        wrappers = [wrapper for wrapper in self._optimizers if not getattr(wrapper.optimizer, "is_prepared", False)]
        trained = {p for wrapper in wrappers for group in wrapper.param_groups for p in group["params"]}
        if models := [model for model in self._models if not trained.isdisjoint(model.parameters())]:
            self._watched_optimizers = [wrapper.optimizer for wrapper in wrappers]
            register_missed_schedulers(self._watched_optimizers)
            self._watch_schedulers()
            process_state.prepare_optimizers(self._lockstep, models, wrappers)
            wrappers[0].optimizer.register_step_pre_hook(self._check_step)
        return prepared

    def _watch_schedulers(self) -> None:
        """Check the schedulers that exist once both the optimizers and the training loader are prepared."""
        if (loader := self._training_loader) is not None and self._checkpoints.saved is None:
            with contextlib.suppress(TypeError):  # The loader has no length.
                batches = len(loader.unsharded), len(loader)
                self._schedule_checks = [
                    ScheduleLengthCheck(optimizer, *batches) for optimizer in self._watched_optimizers
                ]

    def prepare_data_loader(self, data_loader: Any, *args: Any, **kwargs: Any) -> Any:
        """Split the first loader among the workers, and leave later ones whole."""
        loader = super().prepare_data_loader(data_loader, *args, **kwargs)
        if self._training_loader is not None:
            return EvaluationLoader(loader, self._lockstep)
        self._training_loader = sharded = TrainingLoader(loader, self._lockstep, self.split_batches, self._checkpoints)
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
        factor, _ = self._lockstep.weigh(loss, accumulation if accumulation > 1 else None)
        super().backward(loss * factor, **kwargs)
        if factor and self.sync_gradients:
            self.worker.log(loss=loss.detach().mean())

    def _check_step(self, *_: Any) -> None:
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

    def clip_grad_norm_(self, parameters: Any, max_norm: float, norm_type: float = 2) -> Tensor:
        """Clip the averaged gradient. After the step, the returned tensor holds that gradient's norm."""
        self.unscale_gradients()
        return clipping.clip_grad_norm_(parameters, max_norm, norm_type)

    def clip_grad_value_(self, parameters: Any, clip_value: float) -> None:
        """Clamp the averaged gradient."""
        self.unscale_gradients()
        clipping.clip_grad_value_(parameters, clip_value)

    def wait_for_everyone(self) -> None:
        """Exchange pending local steps, and wait for all workers."""
        self._lockstep.synchronize()
        self._lockstep.gather("wait_for_everyone")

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
        return any(self._lockstep.gather("check_trigger", super().check_trigger()).values())

    def register_for_checkpointing(self, *objects: Any) -> None:
        """Also save the objects in paceline's checkpoints."""
        first = len(self._custom_objects)
        super().register_for_checkpointing(*objects)
        if any(self.worker.job.saves) or self._checkpoints.saved is not None:
            for index, each in enumerate(objects, first):
                self.worker.keep(f"accelerate {index}", each)

    def load_state(self, *args: Any, **kwargs: Any) -> None:
        """Raise ScriptError: the position in the sharded data cannot be restored."""
        raise ScriptError("paceline cannot resume with load_state()", RESUME_FIX)


class TrainingLoader(ShardedLoader):
    """A shard of the training data. An iteration that starts with gradients disabled reads all data."""

    def __init__(self, loader: Any, lockstep: Lockstep, split_batches: bool, checkpoints: LoopCheckpoints) -> None:
        super().__init__(loader, lockstep, split_batches)
        self._is_exhausted = False
        self._checkpoints, self._retries = checkpoints, RetryDetector()
        self.open_pass, checkpoints.loader = checkpoints.batches, self

    def skip_epoch(self) -> None:
        super().skip_epoch()
        self._loader.iteration += 1  # accelerate passes it to the sampler's set_epoch().

    def begin_backward(self) -> None:
        """Match a backward pass with the oldest batch that had none, or else with the same batch as the last one."""
        if self.pending:
            self._lockstep.begin_batch(self.pending.popleft())
        elif self._is_exhausted:
            notice(CACHED)
            self._lockstep.begin_batch(BatchInfo())

    def __iter__(self) -> Iterator[Any]:
        lockstep = self._lockstep
        if not torch.is_grad_enabled():
            yield from EvaluationLoader(self.unsharded, lockstep)
            return
        if lockstep.worker.stopped:
            raise Stopped
        if self._checkpoints.skip_completed_epoch():
            if not self._retries.is_retry():
                return
            while self._checkpoints.skip_completed_epoch():
                pass
        self._is_exhausted = False
        for batch in super().__iter__():
            if lockstep.worker.stopped:
                break
            yield batch
        self._is_exhausted = True
        lockstep.synchronize()
        lockstep.check_all_present()


class EvaluationLoader:
    """A loader that every worker reads in full, after pending local steps were exchanged."""

    def __init__(self, loader: Any, lockstep: Lockstep) -> None:
        self._loader, self._lockstep = loader, lockstep

    def __getattr__(self, name: str) -> Any:
        if name == "_loader":
            raise AttributeError(name)
        return getattr(self._loader, name)

    def __len__(self) -> int:
        return len(self._loader)

    def __iter__(self) -> Iterator[Any]:
        self._lockstep.synchronize()
        steps = self._lockstep.steps
        for batch in self._loader:
            yield batch
            if self._lockstep.steps != steps:
                raise DataError(
                    "The optimizer stepped during a pass over a loader that every worker reads in full",
                    "prepare the training loader once and before the other loaders: only the first one is split",
                )
