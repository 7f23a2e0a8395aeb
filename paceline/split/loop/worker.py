"""The `Worker` that each rank of a split worker receives."""

import contextlib
import functools
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from paceline.client.all_gather import all_gather, check_plain
from paceline.errors import PacelineError, ScriptError
from paceline.job import Job
from paceline.model import trees
from paceline.model.serialization.tensor_writer import Destination
from paceline.model.waiting_blocks import expecting_split
from paceline.split.exchange.worker import SplitExchange
from paceline.split.loop.client import SplitClient
from paceline.split.loop.divergence import DivergenceWatchdog
from paceline.split.loop.in_flight_batches import SplitInFlightBatches
from paceline.split.loop.library_loop import SplitLoop
from paceline.split.loop.metrics import LogCall, number_or_later
from paceline.split.loop.preparation import SplitPreparation
from paceline.split.loop.same_inputs import first_readers
from paceline.split.loop.step import SplitStepper
from paceline.split.loop.weight_average import SplitWeightAverage
from paceline.split.torch_mesh import TorchMesh
from paceline.store.events.event_log import EventLog
from paceline.store.events.time_breakdown import Meter
from paceline.train.library_loop import LibraryLoop
from paceline.train.micro_batches import BatchLoss
from paceline.train.preparation import Preparation
from paceline.train.resume import object_registry
from paceline.train.resume.worker_state import WorkerState
from paceline.train.weight_average import WeightAverage
from paceline.train.worker import Joined, Worker


class SplitWorker(Worker):
    """Overrides the calls that involve the other ranks. `BaseWorker` documents them."""

    _stepper_class = SplitStepper
    _batches_class = SplitInFlightBatches
    _preparation_class = SplitPreparation
    _stepper: SplitStepper

    def __init__(
        self,
        rank: int,
        job: Job,
        client: SplitClient,
        exchange: SplitExchange,
        log: EventLog,
        meter: Meter,
        state: WorkerState,
    ) -> None:
        self._mesh = client.mesh
        self._commands = client.commands
        self._in_flight = self._batches_class(client, log)
        super().__init__(rank, job, client, exchange, log, meter, state, self._in_flight)
        self.process_rank = self._mesh.rank
        self.device = self._mesh.device
        self._mesh.count_steps = lambda: self._stepper.count
        self._mesh.count_skipped_steps = lambda: max(0, self._stepper.count - self.version)
        self.data_rank = rank + self._mesh.index("fsdp") * job.max_workers
        self.seed = job.seed + self.data_rank
        self._in_flight.rank_weight.on_filler = functools.partial(setattr, self, "is_filler")
        client.on_rejoined = self._stepper.drop_reassigned
        if isinstance(self._mesh, TorchMesh):  # Links carry all messages in one order, which reveals a divergence.
            self._context.cleanup.callback(DivergenceWatchdog(self._mesh).close)
        if self._mesh.is_leader:
            self._context.cleanup.callback(self._in_flight.write_own_logs)
        self._context.cleanup.enter_context(expecting_split())

    def library_loop(self) -> LibraryLoop:
        return SplitLoop(self._context, self._stepper, self.data_rank, self.data_world)

    def _preparation(self, things: Sequence[Any], shard: bool, per_rank: bool) -> Preparation:
        return self._preparation_class(self._context, self._stepper, things, shard, per_rank, self._mesh)

    def _backward(self, loss: BatchLoss) -> Tensor:
        if self._context.model is not None and (shared := self._stepper.split.shared) is not None:
            with self._in_flight.model_calls.as_one_pass(loss.batch):
                run = functools.partial(shared.backward, loss.loss_fn, loss.batch, loss.count)
                loss.scale(torch.zeros((), device=self._mesh.device))  # starts a GradScaler on stages without a loss
                if self._stepper.scaler is None or object_registry.has_active_scaler():
                    return run(loss.scale)
                with self._stepper.scaler.scaled_pass(trees.differentiable(loss.batch)) as scale:
                    return run(lambda value: value * scale)
        rows = self._mesh.all_gather("worker.backward()", loss.rows)
        return loss.accumulate(max(1, min(self.job.parallel.micro_batches, *rows)))

    def without_gradient(self) -> list[str]:
        self._context.prepared_model("without_gradient")
        split = self._stepper.split
        split.finish_gradients()
        own = [shard.name for shard in split.shards if shard.gradient is not None]
        found = {name for names in self._mesh.all_gather("worker.without_gradient()", own) for name in names}
        return [shard.name for shard in split.shards if shard.parameter.requires_grad and shard.name not in found]

    def _whole_parameters(self, parameters: list[Tensor]) -> contextlib.AbstractContextManager[None]:
        split = self._stepper.split
        return split.whole.opened(split.shards_of(parameters))

    def _new_average(self, name: str, decay: float | None) -> WeightAverage:
        return SplitWeightAverage(self._stepper.split, decay, self._commands, name)

    def _gather(
        self, name: str, value: Any, timeout_s: float, per_rank: bool, is_of_step: bool = False
    ) -> dict[int, Any]:
        check_plain(name, value)
        place = f"worker.all_gather({name!r})"
        is_counted_twice = per_rank and value is not None and self._in_flight.rank_weight.is_filler
        if self._mesh.meetings.is_solo:
            return {self.rank: [value] if per_rank else value}
        found = self._mesh.meetings.surviving(lambda: self._mesh.all_gather(place, (value, is_counted_twice)))
        of_ranks, fillers = zip(*found, strict=True)
        if any(fillers):
            what = f"{place} includes an fsdp rank whose batch is a copy of another's, because the last one is short"
            self._stepper.checks.report(what, "pass None if worker.is_filler, and leave that value out")
        values = [of_ranks[rank] for rank in first_readers(self._mesh)]
        if not per_rank and any(each != values[0] and repr(each) != repr(values[0]) for each in values):  # NaN != NaN
            what = f"the fsdp ranks of worker {self.rank} gave different values to {place}"
            raise ScriptError(what, "pass per_rank=True to get a value for each worker.data_rank")
        if self.job.backend.acts_as_one_process:
            return {self.rank: values if per_rank else values[0]}
        sent = values if per_rank else value
        gather = functools.partial(all_gather, self._context.client, name, sent, timeout_s, is_of_step)
        return self._commands.lead(gather, dict[int, Any], place)

    def _evaluating(self) -> Any:
        self._mesh.check_in("worker.evaluate()")
        return super()._evaluating()

    def log(self, **values: Any) -> None:
        if not self._context.state.is_replaying:
            kept = {key: number_or_later(value) for key, value in values.items()}
            self._in_flight.log(LogCall(self._stepper.count, max(self._context.epoch, 0), kept))

    def stop(self) -> None:
        super().stop()
        self._in_flight.wants_stop = not self._mesh.is_leader  # only the leader's message was sent

    def save(self, path: Any = None, *, folder: Any = None) -> None:
        if self._context.model is not None:
            self._stepper.split.whole.check_closed("worker.save()")
        self._mesh.barrier("worker.save()")
        self._mesh.closing_audits.run()
        self._commands.lead(functools.partial(super().save, path, folder=folder), None, "worker.save()")

    def _write_weights(
        self, path: Destination, archived: Mapping[str, str] | None = None, upload: bool = False
    ) -> None:
        assert isinstance(self._context.exchange, SplitExchange)
        self._context.exchange.save_weights(path, archived, upload)

    def finish(self, failed: PacelineError | None = None, early: bool = False) -> bool:
        has_completed = failed is None and not early
        if has_completed:
            self._mesh.meetings.end_script()
        by_rank = self._in_flight.pool("the end of the script", (early, has_completed))
        if all(completed for _, completed in by_rank):  # A signal may have cut the script short on only some ranks.
            self._mesh.closing_audits.run(is_last_chance=True)
        return super().finish(failed, early=by_rank[0][0])


class JoinedSplitWorker(Joined, SplitWorker):
    """One rank of a split worker that `paceline.join()` returns."""
