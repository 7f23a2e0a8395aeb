"""`Worker`, the public API of a training script. `preparation.py`, `step.py` and `shutdown.py` do the work."""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import torch

from paceline.artifacts.events.event_log import EventLog
from paceline.artifacts.events.time_breakdown import Meter
from paceline.errors import DataError, JobError, ModelError, PacelineError
from paceline.exchange.client.all_gather import all_gather
from paceline.exchange.client.connection import Client
from paceline.exchange.client.run_files import RunFolder
from paceline.exchange.interfaces import Exchange, JoinResult
from paceline.job import Job
from paceline.model.serialization.weights_file import save_weights
from paceline.nn import Embedding
from paceline.protocol import messages as m
from paceline.train import shutdown
from paceline.train.context import WorkerContext
from paceline.train.data.in_flight_batches import InFlightBatches
from paceline.train.device import select_device
from paceline.train.patches import table, torch_save
from paceline.train.preparation import Preparation, apply_batch_size
from paceline.train.resume.worker_state import WorkerState
from paceline.train.step import Stepper

if TYPE_CHECKING:
    from paceline.train.micro_batches import BatchLoss

Kept = TypeVar("Kept")


class Worker:
    """One model replica in a distributed run. The train function receives it, calls `prepare`, and runs a plain loop.

    Random numbers are identical on all workers until `prepare`, so a random data split is consistent. They differ
    afterwards.

    With the job's `parallel` setting, a worker is several processes, called ranks. Each runs the script, and all must
    make the same calls of the model, loader, optimizer and worker. Only `log` and `stop` may be called by one alone.

    Attributes:
        rank: This worker's index, from 0 to `world - 1`. All ranks of a split worker have the same.
        process_rank: This process's index within a split worker, and otherwise 0.
        data_rank: The index for sharding data by hand, as in `data[worker.data_rank :: worker.data_world]`. It differs
            between workers and between fsdp ranks, and equals `rank` without fsdp.
        local_rank: Its index on its host if an external launcher provides one, and otherwise `rank`.
        seed: `job.seed + data_rank`, for random numbers that should differ between workers and fsdp ranks.
        args: The job's `args`.
        job: The run's settings.
    """

    _stepper_class = Stepper

    def __init__(
        self,
        rank: int,
        job: Job,
        client: Client,
        exchange: Exchange,
        log: EventLog,
        meter: Meter,
        state: WorkerState,
        in_flight: InFlightBatches | None = None,
    ) -> None:
        self.rank = self.local_rank = self.data_rank = rank
        self.process_rank = 0
        self.seed = job.seed + rank
        self.args = job.args
        self.job = job
        in_flight = in_flight or InFlightBatches(client.protocol)
        self._context = WorkerContext(rank, job, client, exchange, log, meter, state, in_flight)
        self._stepper = self._stepper_class(self._context)
        self.on_prepared: Callable[[JoinResult], None] = lambda _: None
        self.record_weight: Callable[[float], None] = self._stepper.add_weight
        """Receives the amounts given to `weight`. An integration that weights batches itself replaces it."""
        self._context.cleanup.enter_context(table.applied(job.patch_torch))
        self._context.cleanup.enter_context(torch_save.watching(lambda: state.is_replaying))

    @property
    def world(self) -> int:
        """The number of workers. Raises JobError in an elastic run, where it varies."""
        if self.job.max_workers > self.job.workers:
            what = (
                f"worker.world is undefined in an elastic run of {self.job.workers} to {self.job.max_workers} workers"
            )
            raise JobError(what, "let prepare() shard the loader; gradients are averaged by examples")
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
    def version(self) -> int:
        """The number of updates in the model's weights, or -1 before `prepare`."""
        return self._context.exchange.version if self._context.model is not None else -1

    @property
    def stopped(self) -> bool:
        """Whether any worker's `stop()` has ended training. With `bsp`, all workers see it at the same step."""
        return self._context.in_flight.stopped

    @property
    def steps_locally(self) -> bool:
        """Whether each worker currently steps its own model between exchanges."""
        return self._context.exchange.steps_locally

    def prepare(self, *things: Any, shard: bool = True, per_rank: bool = False) -> Any:
        """Join distributed training. Call it once. The models are set in place to worker 0's initial weights.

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
            ModelError: The model is missing or unsupported, or `prepare` was called before.
            OptimizerError: The optimizer is missing, or cannot run with the job's settings.
            DataError: The loader cannot be sharded.

        Example:
            `model, optimizer, loader = worker.prepare(model, optimizer, loader)`
        """
        if per_rank and shard:
            raise DataError("prepare() got per_rank=True for a loader that it shards", "pass shard=False too")
        preparation = self._preparation(things, shard, per_rank)
        result = preparation.join()
        prepared = preparation.wrap()
        self.on_prepared(result)
        return prepared[0] if len(prepared) == 1 else prepared

    def _preparation(self, things: Sequence[Any], shard: bool, per_rank: bool) -> Preparation:
        return Preparation(self._context, self._stepper, things, shard)

    def apply_batch_size(self, loader: Any) -> Any:
        """Return the training loader with the job's `batch_size`, for integrations that shard it without `prepare`.

        Raises:
            DataError: The job sets a batch size, and the loader has none that can be changed.
        """
        return apply_batch_size(self._context, loader)

    def epochs(self, *bounds: int) -> Iterator[int]:
        """Count epochs like `range`, but skip those that the run completed before this worker entered it.

        With `range`, completed epochs yield no batches, but their evaluation and early-stopping code runs again.

        Args:
            *bounds: The arguments of `range`.

        Returns:
            An iterator over the remaining epoch numbers.
        """
        self._stepper.expected_epochs = len(range(*bounds))
        for epoch in range(*bounds):
            loops = self._context.loops
            loops.on_epoch()
            if self._context.loader is not None:
                self._context.loader.between_epochs()
            if loops.loader is None or not loops.loader.skip_completed_epoch():
                yield epoch
        if self._context.loader is not None:
            self._context.loader.between_epochs()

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
        self._context.prepared_model("steps")
        steps, stepper = range(*bounds), self._stepper
        if self._context.loader is not None:
            self._context.loader.paces_schedulers = False  # every worker makes the same number of steps
        if not stepper.expected_steps:
            stepper.expected_steps = -(-len(steps) // self.job.accumulate) * (stepper.expected_epochs or 1)
        return self._context.loops.run(steps, lambda: self.stopped)

    def expect_steps(self, steps: int) -> None:
        """State the length of the run, which `every="auto"` needs if the loop does not use `epochs` or `steps`.

        Args:
            steps: The number of optimizer steps that each worker will make.

        Raises:
            JobError: `steps` is not positive.
        """
        if not steps >= 1:
            raise JobError(f"expect_steps({steps})", "give each worker's number of optimizer steps, 1 or more")
        self._stepper.expected_steps = int(steps)

    def keep(self, name: str, thing: Kept) -> Kept:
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
        self._context.state.keep(name, thing)
        return thing

    def accumulate(self) -> contextlib.AbstractContextManager[None]:
        """Accumulate gradients over `job.accumulate` micro-batches, or until the data ends.

        Micro-batches are weighted by their examples, so the step equals one on a large batch. Do not divide the loss.

        Returns:
            A context for one micro-batch: forward, backward, `optimizer.step()` and `optimizer.zero_grad()`.
        """
        return self._stepper.micro_batch()

    def weight(self, amount: float) -> None:
        """Set this batch's weight in the averaged gradient, in place of its number of examples.

        With fsdp, call it before `backward()`. Otherwise the step raises DataError.

        Args:
            amount: The count that the loss is a mean over, such as tokens. Amounts add up until `optimizer.step()`.

        Raises:
            DataError: The amount is negative or not finite.
        """
        amount = float(amount)
        if not 0 <= amount < float("inf"):
            raise DataError(f"weight({amount})", "give the number of examples or tokens, 0 or more")
        self.record_weight(amount)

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

        loss = BatchLoss(loss_fn, batch, weight, scaler)
        if (self.job.parallel.micro_batches or self.job.parallel.pipeline) > 1:
            loss.check_divisible(self._context.in_flight.has_stated_weight)
        if loss.total is not None:
            self.weight(loss.total)
        with contextlib.ExitStack() as stack:
            for window in self._stepper.windows:
                stack.enter_context(window.gradients.as_one_pass())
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
        return self._stepper.clipper.by_norm(parameters, max_norm, norm_type)

    def clip_grad_value_(self, parameters: Any, clip_value: float) -> None:
        """Clamp this step's averaged gradient, as `torch.nn.utils.clip_grad_value_` does in one process.

        Args:
            parameters: All parameters of one or more prepared optimizers.
            clip_value: The largest allowed absolute value.

        Raises:
            ModelError: Some of an optimizer's parameters are missing, or `clip_value` is not positive.
        """
        self._stepper.clipper.by_value(parameters, clip_value)

    def without_gradient(self) -> list[str]:
        """Return the names of the trained parameters that have no gradient, and so count as zero in this step.

        Raises:
            ModelError: The model is not prepared yet.
        """
        model = self._context.prepared_model("without_gradient")
        return [name for name, p in model.named_parameters() if p.requires_grad and p.grad is None]

    def prefetch(self, embedding: Embedding, ids: Callable[[Any], Any]) -> None:
        """Request the next batch's embedding rows while the current batch is computed.

        The result does not change, because the servers answer after the current step's update.

        Args:
            embedding: A sparse table in the prepared model.
            ids: A function that returns a batch's ids, such as `lambda batch: batch[0]`.

        Raises:
            ModelError: No loader is prepared, or the table is not in the prepared model.
        """
        self._stepper.prefetch(embedding, ids)

    def synchronize(self) -> None:
        """Exchange pending local steps, and wait for the common weights. Every worker must call it at the same step."""
        if self._context.model is not None:
            self._stepper.flush()
            self._context.exchange.wait()
            if self.steps_locally:
                self._context.exchange.refresh()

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
        found = self._gather(name, value, timeout_s, per_rank)
        if per_rank:
            found = {rank + i * self.job.max_workers: each for rank in found for i, each in enumerate(found[rank])}
        return dict(sorted(found.items()))

    def _gather(self, name: str, value: Any, timeout_s: float, per_rank: bool) -> dict[int, Any]:
        return all_gather(self._context.client, name, [value] if per_rank else value, timeout_s)

    @contextlib.contextmanager
    def evaluate(self) -> Iterator[None]:
        """Run a block on the newest consistent weights, in eval mode and without gradients. It cannot time out.

        Raises:
            ModelError: The model is not prepared yet, or an accumulation window is open.
        """
        model = self._context.prepared_model("evaluate")
        if any(window.weight for window in self._stepper.windows):
            raise ModelError("evaluate() in an open accumulation window", "evaluate after its last micro-batch")
        self._context.meter.evaluating(self._stepper.count)
        training = [module for module in model.modules() if module.training]
        model.eval()
        try:
            with self._context.exchange.latest_weights(), torch.no_grad():
                yield
        finally:
            for module in training:
                module.training = True
            self._context.meter.ready()

    def log(self, **values: Any) -> None:
        """Record metrics of this step. Calls in epochs that a resumed run has already completed are ignored.

        A split worker records the mean over its ranks, weighted like their gradients.

        Args:
            **values: Numbers or one-element tensors. The progress display and the curves show `loss`.
        """
        if not self._context.state.is_replaying:
            plain = {key: float(v.detach() if isinstance(v, torch.Tensor) else v) for key, v in values.items()}
            self._write_log(self._stepper.count, max(self._context.epoch, 0), plain)

    def _write_log(self, step: int, epoch: int, values: dict[str, float]) -> None:
        self._context.log.write("log", step=step, epoch=epoch, values=values)

    def stop(self) -> None:
        """End training for all workers, after one more step of each optimizer.

        Then `stopped` is True and loaders yield no more batches. A further step or epoch exits the train function.

        Raises:
            ModelError: The model is not prepared yet.
        """
        self._context.prepared_model("stop", "return from the train function instead")
        self._context.client.send(m.Stop())

    def save(self, path: str | os.PathLike[str] | RunFolder | None = None, *, folder: RunFolder | None = None) -> None:
        """Write the model's state dict as safetensors. A crash leaves either the whole file or none.

        Args:
            path: The file to write. It gets the weights that this worker holds now.
            folder: The run folder, in place of `path`. paceline passes it to store the run's final weights.

        Raises:
            ModelError: The model is not prepared yet, or there is no destination.
            SaveError: The file cannot be written.
        """
        target = folder or path
        if self._context.model is None or target is None:
            raise ModelError("save() needs a prepared model and a path", "call worker.save(path) after prepare()")
        if isinstance(target, RunFolder):
            shutdown.save_final_weights(self._context, target, self._write_weights)
        else:
            self._context.exchange.wait()
            self._write_weights(Path(target))

    def _write_weights(self, path: Path, archived: Mapping[str, str] | None = None, upload: bool = False) -> None:
        save_weights(self._context.prepared_model("save"), path, self.version, archived, upload)

    def finish(self, failed: PacelineError | None = None, early: bool = False) -> bool:
        """Leave the run. paceline calls this when the train function ends.

        Args:
            failed: The error that ended the script, if any.
            early: The script was interrupted, and the other workers continue.

        Returns:
            Whether this worker must save the final weights: it is the last one, or its failure ends the run.
        """
        if failed is None and not early:
            self._context.check_position_known()
        return shutdown.leave(self._context, self._stepper, failed, early)

    def close(self) -> None:
        """Release this worker's hooks and patches of PyTorch. paceline calls this last, however the run ended."""
        self._context.cleanup.close()
