"""Let machines that take turns run a module's steps only for their own batches, and give all the logged values."""

import functools
import inspect
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import BatchSampler, DataLoader, RandomSampler, SequentialSampler

from paceline.integrations.lightning import closed_steps, log_calls
from paceline.model import trees
from paceline.train.lockstep import Lockstep


class StepsInTurn:
    """Stands between the strategy and the module's step during one `fit`.

    The owner of a batch records its calls of `self.log`. Before an optimizer step or a validation, every machine makes
    the calls of all batches in order, so loggers and callbacks see one process's values.
    """

    def __init__(self, trainer: Any, lockstep: Lockstep) -> None:
        self._trainer = trainer
        self._module = trainer.lightning_module
        self._lockstep = lockstep
        self._turn: Any = None
        self._batch: Any = None
        self._has_loss = False
        self._calls: list[log_calls.LogCall] = []
        self._unlogged: list[tuple[Any, Callable[[], Any]]] = []

    @property
    def is_in_turn(self) -> bool:
        """Whether only one machine computes the current batch, whose backward pass must then go through `backward`."""
        return self._turn is not None

    @functools.cached_property
    def _may_skip(self) -> bool:
        # With a loss scaler, Lightning steps differently after a batch without a loss, which only its owner would know.
        has_scaler = getattr(self._trainer.precision_plugin, "scaler", None) is not None
        is_possible = self._lockstep.worker.job.backend.acts_as_one_process and self._module.automatic_optimization
        return is_possible and not has_scaler and closed_steps.is_closed(self._module, self._trainer.callbacks)

    def training_step(self, step: Callable[[], Any], batch: Any) -> Any:
        """Return the output of `step`, or a loss of 0 if another machine computes this batch."""
        self._turn = self._lockstep.loop.take_pass(batch) if self._may_skip else None
        if self._turn is None:
            self._log_finished_batches()
            return step()
        self._batch = batch
        self._calls = []
        output = None
        if self._turn.is_mine:
            with self._turn.computing(has_backward=False), log_calls.recording(self._module) as self._calls:
                output = step()
        self._has_loss = output is not None
        return output if self._has_loss else torch.zeros((), device=self._module.device)

    def backward(self, differentiate: Callable[[], object], loss: Tensor) -> None:
        """Finish the current batch. `loss` is the one to show for it."""
        turn = self._turn
        self._turn = None
        if self._has_loss:
            with turn.computing():
                differentiate()
        # Lightning files logged values under this name.
        with log_calls.with_attribute(self._module, "_current_fx_name", "training_step"):
            read = turn.finish((loss.detach() if self._has_loss else None, self._calls))
            self._unlogged.append((self._batch, read))
            loop = self._trainer.fit_loop
            if not loop._should_accumulate() or loop.epoch_loop._should_check_val_fx(loop._data_fetcher):
                self._log_finished_batches()

    def _log_finished_batches(self) -> None:
        while self._unlogged:
            batch, read = self._unlogged.pop(0)
            loss, calls = read()
            log_calls.replay(self._module, calls, batch)
            if loss is not None:
                self._lockstep.worker.log(loss=loss)


class EvaluationStepsInTurn:
    """Stands between the strategy and `validation_step` or `test_step`.

    Lightning's loop offers one batch at a time. So the steps wait until there is a group of them, which the machines
    compute at the same time. Every machine then logs the values of all batches in order.

    Attributes:
        module: The trained module. The machines watch no other one for side effects, and so share no other's steps.
    """

    def __init__(self, lockstep: Lockstep) -> None:
        self.module: Any = None
        self._lockstep = lockstep
        self._turns: Any = None
        self._index = 0
        self._length = 0
        self._waiting: list[tuple[Any, ...]] = []
        """The arguments of each step that has not run yet. The first one is its batch."""

    def begin_batch(self, trainer: Any, index: int, loader_index: int) -> None:
        """Take the position of the coming step. At a loader's first batch, decide whether it may be shared."""
        self._index = index
        if index:
            return
        self._waiting = []
        self._turns = self._lockstep.loop.share_evaluation() if trainer.lightning_module is self.module else None
        if self._turns is not None and self._may_share(trainer, loader_index):
            self._length = trainer._active_loop.max_batches[loader_index]
        else:
            self._turns = None

    def step(self, trainer: Any, step: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
        """Return `step(*arguments)`, or None if the machines share it. No hook looks at the output then."""
        if self._turns is None or (self._index and not self._turns.group_size):
            return step(*arguments)
        compute = functools.partial(self._compute, step)
        if self._index == 0:
            log_calls.replay(self.module, self._turns.compute_first(lambda: compute(arguments)), arguments[0])
            if any(each.meta.on_step for each in trainer._results.values()):  # Loggers need each batch's values now.
                self._turns = None
            return None
        self._waiting.append(trees.map_tensors(Tensor.clone, arguments))  # A loader may reuse its buffers.
        if len(self._waiting) == self._turns.group_size or self._index + 1 == self._length:
            group = self._waiting
            self._waiting = []
            for each, calls in zip(group, self._turns.compute(compute, group), strict=True):
                log_calls.replay(self.module, calls, each[0])
        return None

    def _may_share(self, trainer: Any, loader_index: int) -> bool:
        stage = "test" if trainer.testing else "validation"
        loop = trainer._active_loop
        return (
            self._lockstep.worker.job.backend.acts_as_one_process
            and not trainer.sanity_checking
            and loop._combined_loader._mode == "sequential"
            and _has_certain_length(loop._combined_loader.flattened[loader_index])
            and "dataloader_iter" not in inspect.signature(getattr(self.module, f"{stage}_step")).parameters
            and closed_steps.is_closed_evaluation(trainer, stage)
        )

    def _compute(self, step: Callable[..., Any], arguments: tuple[Any, ...]) -> list[log_calls.LogCall]:
        with log_calls.recording(self.module) as calls:
            step(*arguments)
        return calls


def _has_certain_length(loader: Any) -> bool:
    """A stream or the script's sampler may end before its stated length, and the waiting steps would never run."""
    return (
        type(loader) is DataLoader
        and type(loader.batch_sampler) is BatchSampler
        and type(loader.batch_sampler.sampler) in (SequentialSampler, RandomSampler)
    )
