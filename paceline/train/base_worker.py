"""`BaseWorker`, the interface that training scripts and integrations use, whatever kind of run they are in."""

from __future__ import annotations

import contextlib
import functools
import math
import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from paceline.errors import DataError, ModelError
from paceline.job import Job
from paceline.nn import Embedding
from paceline.train.device import select_device
from paceline.train.library_loop import LibraryLoop
from paceline.train.weight_average import SavedAverage, WeightAverage

if TYPE_CHECKING:
    from paceline.train.micro_batches import BatchLoss


class BaseWorker(ABC):
    """What every worker offers. The methods that are not abstract behave as in a process that trains alone.

    The subclasses are `Worker`, its `SplitWorker`, a federation's `FederatedWorker`, and the `PlainWorker` of
    `paceline check`. `Worker` documents the attributes.
    """

    rank: int
    data_rank: int
    local_rank = process_rank = 0
    is_filler = False
    seed: int
    args: dict[str, Any]
    job: Job
    _averages: tuple[WeightAverage, ...] = ()

    record_weight: Callable[[float], None]
    """Receives the amounts given to `weight`. An integration that weights batches itself replaces it."""

    @property
    def world(self) -> int:
        """The number of workers. Raises JobError in an elastic run, where it varies."""
        return self.job.workers

    @property
    def data_world(self) -> int:
        """The number of data ranks: `world * fsdp`. Raises JobError in an elastic run."""
        return self.world * self.job.parallel.fsdp

    @functools.cached_property
    def device(self) -> torch.device:
        """This worker's GPU, chosen by `local_rank` and made the current device, or the CPU if the host has none."""
        return select_device(self.local_rank)

    @property
    @abstractmethod
    def version(self) -> int:
        """The number of updates in the model's weights, or -1 before `prepare`."""

    @property
    @abstractmethod
    def stopped(self) -> bool:
        """Whether any worker's `stop()` has ended training. With `bsp`, all workers see it at the same step."""

    @property
    def steps_locally(self) -> bool:
        """Whether each worker currently steps its own model between exchanges."""
        return False

    @abstractmethod
    def prepare(self, *things: Any, shard: bool = True, per_rank: bool = False) -> Any:
        """Join distributed training. The models are set in place to worker 0's initial weights.

        A further call, which every worker must make, ends the current training phase and starts another. Its models,
        optimizers and loader may be new, or those of an earlier phase. An optimizer keeps its state.

        A DataLoader's examples are assigned to workers on demand, in batches of each worker's `batch_size`. A custom
        `batch_sampler`'s batches stay whole. Each worker reads other or infinite iterables in full, and keeps every
        `world`-th batch.

        Args:
            *things: Models and their optimizers, and optionally schedulers and one training loader, in any order.
            shard: Split the loader's data among the workers. Pass False if it is this worker's own data.
            per_rank: With `shard=False`, the data is this fsdp rank's own. By default, the fsdp ranks of a worker must
                have the same loader, and take turns at its batches.

        Returns:
            The objects to use in the loop, in the order of the arguments.

        Raises:
            ModelError: The model is missing or unsupported, or this job allows only one training phase.
            OptimizerError: The optimizer is missing, or cannot run with the job's settings.
            DataError: The loader cannot be sharded.

        Example:
            `model, optimizer, loader = worker.prepare(model, optimizer, loader)`
        """

    def prepare_frozen[Frozen: nn.Module](self, model: Frozen) -> Frozen:
        """Move a model that the loop calls but does not train, such as a teacher, to this worker's device.

        It is no part of the run's weights or checkpoints, and keeps its mode and `requires_grad`. With `machines`, all
        of them get machine 0's values. Its calls are then timed with the step, and divided by rows or left to the
        machine of each pass where that is faster. Every machine must therefore make the same calls, and none in the
        loader. A call in which its own weights need a gradient is computed whole on every machine.

        Args:
            model: The model. Pass it before or after `prepare`, and before the loop.

        Returns:
            `model`.

        Raises:
            ModelError: It is no module. With `machines`, it differs between them in more than its values, or shares
                parameters with the prepared model.

        Example:
            `teacher = worker.prepare_frozen(teacher.eval().requires_grad_(False))`
        """
        if not isinstance(model, nn.Module):
            what = f"prepare_frozen() got a {type(model).__name__}"
            raise ModelError(what, "pass one torch.nn.Module in each call")
        # A quantized model refuses `to`, and is on its device already.
        if any(each.device != self.device for each in (*model.parameters(), *model.buffers())):
            model.to(self.device)
        self._share_frozen(model)
        return model

    def _share_frozen(self, model: nn.Module) -> None:
        """Let the worker's machines compute a frozen model's calls together."""
        return

    @abstractmethod
    def _prepared_model(self, call: str) -> nn.Module:
        """Return the model, or raise ModelError because `call` came before `prepare`."""

    @abstractmethod
    def library_loop(self) -> LibraryLoop:
        """Return this worker's side of a loop that counts its own steps. Integrations call it before `prepare`."""

    def apply_batch_size(self, loader: Any) -> Any:
        """Return the training loader with the job's `batch_size`, for integrations that shard it without `prepare`.

        Raises:
            DataError: The job sets a batch size, and the loader has none that can be changed.
        """
        return loader

    @abstractmethod
    def epochs(self, *bounds: int) -> Iterator[int]:
        """Count epochs like `range`, but skip those that the run completed before this worker entered it.

        With `range`, completed epochs yield no batches, but their evaluation and early-stopping code runs again.

        Args:
            *bounds: The arguments of `range`.

        Returns:
            An iterator over the remaining epoch numbers.
        """

    @abstractmethod
    def steps(self, *bounds: int) -> Iterator[int]:
        """Count this worker's steps like `range`, but continue at the saved step in a resumed run.

        The loop may call `next()` on the prepared loader and reopen it when it ends. It may also have no loader.

        Args:
            *bounds: The arguments of `range`.

        Returns:
            An iterator over the remaining step numbers. It ends early after `stop()`.

        Raises:
            ModelError: The model is not prepared yet.
            ScriptError: Another such loop is open, or the checkpoint was saved in a different loop.

        Example:
            `for step in worker.steps(1000):`
        """

    def expect_steps(self, steps: int) -> None:
        """State the length of the run, for the time left and `every="auto"`, if the loop uses no `epochs` or `steps`.

        Args:
            steps: The number of optimizer steps that each worker will make.

        Raises:
            JobError: `steps` is not positive.
        """
        return

    @abstractmethod
    def keep[Kept](self, name: str, thing: Kept) -> Kept:
        """Carry an object's state over a resume, restart or late join. It is restored before the first new batch.

        Schedulers, GradScalers and AveragedModels are found without this call.

        Args:
            name: A unique name for the object.
            thing: A dict, or an object with `state_dict()` and `load_state_dict()`.

        Returns:
            `thing`.

        Raises:
            ModelError: The object has no state, or the name is in use.
            SaveError: The state contains something other than tensors and plain data.
        """

    def accumulate(self) -> contextlib.AbstractContextManager[None]:
        """Accumulate gradients over `job.accumulate` micro-batches, or until the data ends.

        Micro-batches are weighted by their examples, so the step equals one on a large batch. Do not divide the loss.

        Returns:
            A context for one micro-batch: forward, backward, `optimizer.step()` and `optimizer.zero_grad()`.
        """
        return contextlib.nullcontext()

    def weight(self, amount: float) -> None:
        """Set this batch's weight in the averaged gradient, in place of its number of examples.

        With fsdp, call it before `backward()`. Otherwise the step raises DataError.

        Args:
            amount: The count that the loss is a mean over, such as tokens. Amounts add up until `optimizer.step()`.

        Raises:
            DataError: The amount is negative or not finite.
        """
        self.record_weight(to_count(amount))

    def backward(
        self,
        loss_fn: Callable[[Any], torch.Tensor],
        batch: Any,
        weight: Callable[[Any], Any] | float | None = None,
        *,
        scaler: torch.amp.GradScaler | None = None,
    ) -> torch.Tensor:
        """Compute the gradient of `loss_fn(batch).backward()` in `job.parallel.micro_batches` micro-batches.

        A pipeline runs them under the 1F1B schedule. Any other worker, split or not, runs one after another.

        Args:
            loss_fn: Calls the model on a micro-batch, and returns a mean over its examples or tokens. It must read the
                data from its argument, and have no side effects.
            batch: Tensors, alone or in nested containers. Those as long as the first are divided along dimension 0.
            weight: Returns the count that a batch's loss is a mean over. The default counts examples. This replaces
                `worker.weight`. A number is accepted if the batch is not divided, or if it is the number of examples.
            scaler: The script's own GradScaler, if it has one.

        Returns:
            The batch's mean loss, detached.

        Raises:
            DataError: A weight is invalid, or is known only for the whole batch.
            ScriptError: `loss_fn` is not a function that returns a one-element tensor.
            ModelError: The model or the loss cannot be pipelined.

        Example:
            `loss = worker.backward(lambda batch: cross_entropy(model(batch[0]), batch[1]), batch)`
        """
        from paceline.train.micro_batches import BatchLoss  # It loads the pipeline, which most scripts never need.

        return self._weighted_backward(BatchLoss(loss_fn, batch, weight, scaler))

    def _weighted_backward(self, loss: BatchLoss) -> torch.Tensor:
        if loss.total is not None:
            self.weight(loss.total)
        return self._backward(loss)

    def _backward(self, loss: BatchLoss) -> torch.Tensor:
        return loss.accumulate(max(1, min(self.job.parallel.micro_batches, loss.rows)))

    def clip_grad_norm_(self, parameters: Any, max_norm: float, norm_type: float = 2.0) -> torch.Tensor:
        """Clip this step's averaged gradient, as `torch.nn.utils.clip_grad_norm_` does in one process.

        Args:
            parameters: All parameters of one or more prepared optimizers.
            max_norm: The largest allowed norm.
            norm_type: Must be 2.

        Returns:
            A tensor with the norm of this worker's gradient. The step overwrites it with the norm of the average.

        Raises:
            ModelError: Some of an optimizer's parameters are missing, or `max_norm` or `norm_type` is invalid.
        """
        return nn.utils.clip_grad_norm_(parameters, max_norm, norm_type)

    def clip_grad_value_(self, parameters: Any, clip_value: float) -> None:
        """Clamp this step's averaged gradient, as `torch.nn.utils.clip_grad_value_` does in one process.

        Args:
            parameters: All parameters of one or more prepared optimizers.
            clip_value: The largest allowed absolute value.

        Raises:
            ModelError: Some of an optimizer's parameters are missing, or `clip_value` is not positive.
        """
        nn.utils.clip_grad_value_(parameters, clip_value)

    def average_gradients(self) -> None:
        """Make each `.grad` the average over all workers now, so that the script can read or change it as a whole.

        Call it on every worker, after `backward()` and before a GradScaler's `unscale_()`. The gradients cross the
        network once more. It does nothing under a policy other than `bsp` or during local steps, where no update is
        the average of all workers' gradients.

        Raises:
            ModelError: The model is not prepared yet or has sparse gradients, or the call is inside `accumulate()`.
        """
        self._prepared_model("average_gradients")

    def without_gradient(self) -> list[str]:
        """Return the names of the trained parameters that have no gradient, and so count as zero in this step.

        Raises:
            ModelError: The model is not prepared yet.
        """
        model = self._prepared_model("without_gradient")
        return [name for name, p in model.named_parameters() if p.requires_grad and p.grad is None]

    def whole_parameters(
        self, *parts: nn.Module | torch.Tensor | Iterable[torch.Tensor]
    ) -> contextlib.AbstractContextManager[None]:
        """Make a split model's parameters and their `.grad` ordinary whole tensors on every rank, for a block.

        Use it between steps, or between `backward()` and `step()`. Changes are written back at its end. If the ranks
        make different ones, those of the lowest rank count. On an unsplit model, it changes nothing.

        Args:
            *parts: The modules or parameters to gather, which bounds the memory. The default is the whole model.

        Returns:
            The context. All ranks of a worker must enter it.

        Raises:
            ModelError: The model is not prepared yet, or a part is not in it. On a split worker, the block calls the
                model, clips, steps, or changes a parameter's shape.

        Example:
            `with worker.whole_parameters(model.head):`
        """
        model = self._prepared_model("whole_parameters")
        known = set(model.parameters())
        parameters = list[torch.Tensor]()
        for part in parts or (model,):
            is_group = isinstance(part, Iterable) and not isinstance(part, torch.Tensor)
            members: Any = part.parameters() if isinstance(part, nn.Module) else part if is_group else [part]
            found = list(members)
            if not all(isinstance(each, torch.Tensor) and each in known for each in found):
                what = f"whole_parameters() got a {type(part).__name__} that is not part of the prepared model"
                raise ModelError(what, "pass its modules or parameters, or nothing")
            parameters += found
        return self._whole_parameters(parameters)

    def _whole_parameters(self, parameters: list[torch.Tensor]) -> contextlib.AbstractContextManager[None]:
        return contextlib.nullcontext()

    def average_weights(self, decay: float | None = 0.999) -> WeightAverage:
        """Start a running average of the prepared model's weights. A split worker's ranks hold only their shards of it.

        The average is kept over a resume or restart, so call this before the loop.

        Args:
            decay: The share of the average that each update keeps. None gives the equal mean of all updates, as in SWA.
                The first update copies the weights, so call it before the loop to start from the initial ones.

        Returns:
            The average. Call its `update()` after `optimizer.step()`, and evaluate or save inside its `applied()`.

        Raises:
            ModelError: The model is not prepared yet or has sparse tables, or `decay` is not between 0 and 1.

        Example:
            `average = worker.average_weights(decay=0.999)`
        """
        self._prepared_model("average_weights")
        name = f"weight average {len(self._averages)}"
        average = self._new_average(name, decay)
        self._averages += (average,)
        self.keep(name, SavedAverage(average))
        return average

    def _new_average(self, name: str, decay: float | None) -> WeightAverage:
        return WeightAverage(self._prepared_model("average_weights"), decay, self._wait_for_weights)

    def _wait_for_weights(self) -> None:
        """Block until the model holds all weights of the last step."""
        return

    def prefetch(self, embedding: Embedding, ids: Callable[[Any], Any]) -> None:
        """Request the next batch's embedding rows while the current batch is computed.

        The result does not change, because the servers answer after the current step's update.

        Args:
            embedding: A sparse table in the prepared model.
            ids: A function that returns a batch's ids, such as `lambda batch: batch[0]`.

        Raises:
            ModelError: No loader is prepared, or the table is not in the prepared model.
        """
        return

    def synchronize(self) -> None:
        """Exchange pending local steps, and wait for the common weights. Every worker must call it at the same step."""
        return

    @abstractmethod
    def all_gather(
        self, name: str, value: Any = None, timeout_s: float = 1800.0, *, per_rank: bool = False
    ) -> dict[int, Any]:
        """Exchange a small value with all workers. Every worker must call it at the same step, or before `prepare`.

        Args:
            name: Identifies the call. It must be the same on all workers.
            value: A number, a string or None, or a list or dict of them.
            timeout_s: How long to wait for the others.
            per_rank: Return a value for each `data_rank`. By default, the fsdp ranks of a worker must give the same.

        Returns:
            The value of each worker that is still in the run, by rank.

        Raises:
            ScriptError: Another worker is in a call with another name, or the value is not plain data.
            TimedOut: A worker did not make the call in time.
            WorkerLost: This worker has not called `prepare`, and the others are already training.
        """

    @contextlib.contextmanager
    def evaluate(self) -> Iterator[None]:
        """Run a block on the newest consistent weights, in eval mode and without gradients. It cannot time out.

        Raises:
            ModelError: The model is not prepared yet, or an accumulation window is open.
        """
        model = self._prepared_model("evaluate")
        training = [module for module in model.modules() if module.training]
        with self._evaluating():
            model.eval()
            try:
                with torch.no_grad():
                    yield
            finally:
                for module in training:
                    module.training = True

    def _evaluating(self) -> contextlib.AbstractContextManager[None]:
        """Return the context around an `evaluate` block."""
        return contextlib.nullcontext()

    @abstractmethod
    def log(self, **values: Any) -> None:
        """Record metrics of this step. Calls in epochs that a resumed run has already completed are ignored.

        A split worker records the mean over its ranks, weighted like their gradients.

        Args:
            **values: Numbers or one-element tensors. The progress display shows `loss`, and `paceline watch` all.
        """

    @abstractmethod
    def stop(self) -> None:
        """End training for all workers, after one more step of each optimizer.

        Then `stopped` is True, and loaders, `epochs` and `steps` end, so that the code after the loop runs. Any other
        loop must break on `stopped`, because a further step or pass exits the train function.

        Raises:
            ModelError: The model is not prepared yet.
        """

    @abstractmethod
    def save(self, path: str | os.PathLike[str]) -> None:
        """Write the model's state dict as safetensors. Raises ModelError or SaveError."""


def to_number(name: str, value: Any) -> float:
    """Return a number or a one-element tensor as a float. Raises DataError for anything else, including text."""
    try:
        return value.item() + 0.0 if isinstance(value, torch.Tensor) else value.__float__()
    except AttributeError, TypeError, RuntimeError:
        raise DataError(f"{name} is a {type(value).__name__}", "give a number or a one-element tensor") from None


def to_count(amount: Any) -> float:
    """Return a weight as a float. Raises DataError unless it is finite and not negative."""
    if not 0 <= (count := to_number("the weight", amount)) < math.inf:
        raise DataError(f"the weight is {count}", "give the number of examples or tokens, 0 or more")
    return count
