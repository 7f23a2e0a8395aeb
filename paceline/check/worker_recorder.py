"""Record a program on one of two workers, or on one rank of a split worker.

The first process writes the small records that all runs have. If the plan asks for a trace, every process that reads
batches of its own also writes those, with its random states and its gradients, so that `reference.py` can repeat them.
"""

import contextlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from paceline.check.batches import NotComparable, to_plain
from paceline.check.probe import Probe
from paceline.check.recorder import Recorder, record_tensor, surround, wait_until
from paceline.check.records import StepRecord, TensorRecord
from paceline.check.shared_recorder import held_tensors
from paceline.check.trace import Call, Trace
from paceline.launching.program.channel import Channel
from paceline.launching.program.check_plan import CheckPlan
from paceline.train import rng_state
from paceline.train.data.batch_size import batch_size_of
from paceline.train.sync_batch_norm import sync_layers

MAX_ATTEMPTS = 10
"""A run ends after so many optimizer steps for each update that it should make."""


class WorkerRecorder(Recorder):
    """Steps are numbered by the model's version, which also counts those that only the other worker has made."""

    def __init__(self, channel: Channel, plan: CheckPlan) -> None:
        super().__init__(channel, plan)
        self._calls = [Call()]
        self._gradients: list[dict[str, Any]] = [{"dense": {}, "rows": {}}]
        self._initial: dict[str, bytes] = {}
        self._attempts = 0
        self._has_backward = False

    def join(self) -> Any:
        self._worker = worker = self._join_run()
        self._context = worker._context  # noqa: SLF001
        self._stepper = worker._stepper  # noqa: SLF001
        self._is_split = worker.job.parallel.ranks > 1
        self._is_first = not (worker.rank or worker.process_rank)
        self._trace = Trace(Path(self._plan.trace), worker.data_rank)
        # Stages and tensor ranks share their batches, so one of them records these.
        self._is_tracing = not (self._is_split and _shares_batches(worker))
        self._keeps_gradients = self._plan.is_first_run and worker.rank == 1 and not self._is_split
        surround(worker, "prepare", self._prepare)
        surround(worker, "all_gather", self._all_gather)
        surround(worker, "apply_batch_size", self._apply_batch_size)
        return worker

    def _write(self, kind: str, step: int, value: Any) -> None:
        if self._is_tracing:
            self._trace.write(kind, step, value)

    # The script's calls -----------------------------------------------------------------------------------------------

    def _prepare(self, plain: Callable[..., Any], /, *things: Any, **options: Any) -> Any:
        self._begin_only_phase()
        prepared = plain(*things, **options)
        self._probe = probe = Probe(things)
        start: dict[str, Any] = {"batch_norms": list(probe.batch_norms), "tables": list(probe.tables)}
        synchronized = sync_layers(probe.model)
        start["local_norms"] = [name for name, each in probe.batch_norms.items() if each not in synchronized]
        self._stepper.statistics.is_enabled = False  # The first reference computes only worker 0's batches.
        if not self._plan.keeps_dropout:
            probe.neutralize()
        if not self._is_split:
            probe.on_gradient(self._on_gradient)
        self._stepper.observers.append(self._before_exchange)
        if (loader := self._context.loader) is not None:
            loader.observers.append(self._on_batch)
            with contextlib.suppress(TypeError):  # no len()
                start["length"] = len(loader.source)
        self._write("start", 0, start | {"random": rng_state.states(), "is_library": self._context.in_lockstep})
        self._initial = {each.key: each.values for each in self._tensors({})}
        self._write_weights(0)
        if self._plan.is_first_run:
            self._end_before_publishing()
        return prepared

    def _apply_batch_size(self, plain: Callable[[Any], Any], /, loader: Any) -> Any:
        """Record the batch size of a library's loader, which `prepare` never sees."""
        loader = plain(loader)
        self._write("loader", 0, {"batch_size": batch_size_of(loader)})
        return loader

    def _all_gather(self, plain: Callable[..., Any], /, name: str, *args: Any, **kwargs: Any) -> Any:
        values = plain(name, *args, **kwargs)
        self._calls[-1].gathered.append([name, to_plain(values)])
        return values

    def _on_batch(self, batch: Any) -> None:
        call = self._calls[-1]
        number = self._context.in_flight.history.pass_index
        try:
            call.batches.append({"data": to_plain(batch), "pass": number, "random": rng_state.states()})
        except NotComparable as reason:
            call.obstacle = str(reason)

    def _on_gradient(self, name: str, gradient: Tensor) -> Tensor:
        self._has_backward = True
        arrivals = self._calls[-1].arrivals
        arrivals[name] = arrivals.get(name, 0) + 1
        if self._keeps_gradients:
            self._gradients[-1]["dense"].setdefault(name, []).append(gradient.detach().to_dense().to("cpu", copy=True))
        return gradient

    # Steps ------------------------------------------------------------------------------------------------------------

    def _on_step_begin(self, optimizer: Optimizer, *_: Any) -> None:
        if not self._is_recorded(optimizer):
            return
        super()._on_step_begin(optimizer)
        self._stepping = optimizer
        self._version = self._worker.version
        if self._worker.is_filler:  # The batch is a copy of another rank's, and does not count.
            self._calls[-1].batches.clear()

    def _before_exchange(self, optimizer_index: int, weight: float, skipped: bool) -> None:
        call = self._calls[-1]
        window = self._stepper.windows[optimizer_index]
        call.optimizer = optimizer_index
        call.weight = weight
        call.settings = self._probe.settings(optimizer_index)
        call.clips = window.max_norm is not None or window.max_value is not None
        if skipped:
            call.obstacle = "a GradScaler skipped a step, which each worker decides alone; try a lower init_scale"
        has_gradients = any(each.grad is not None for each in self._probe.parameters.values())
        if has_gradients and not (self._has_backward or self._is_split):
            call.obstacle = "the gradients do not come from backward(), as with Keras or torch.autograd.grad"
        is_scaled = hasattr(self._stepping, "found_inf")
        if self._probe.tables and (call.clips or is_scaled or optimizer_index or not self._stepper.is_last_micro_batch):
            call.obstacle = "plain PyTorch cannot clip, scale, accumulate or alternate the gradients of sparse tables"
        if self._keeps_gradients:
            self._gradients[-1]["rows"] = {name: to_plain(t._gradients) for name, t in self._probe.tables.items()}  # noqa: SLF001

    def _count_update(self, optimizer: Optimizer) -> bool:
        is_update = False
        if self._stepper.is_last_micro_batch:
            self._context.exchange.wait()
            self._attempts += 1
            is_update = self._version != self._worker.version
            if is_update:
                self.step = self._worker.version
                self._write_step()
            else:
                self._calls[-1].obstacle = self._calls[-1].obstacle or "a step made no update"
        if self._attempts > MAX_ATTEMPTS * self._plan.last_step:
            self.end()
        self._calls.append(Call())
        self._gradients.append({"dense": {}, "rows": {}})
        return is_update

    def _write_step(self) -> None:
        if self.step > self._plan.last_step:  # The other worker has made the last step alone.
            self.end()
        self._write_weights(self.step)
        self._write("gradients", self.step, self._gradients)
        self._write("calls", self.step, [vars(call) for call in self._calls])
        self._calls = []
        self._gradients = []

    def _write_weights(self, step: int) -> None:
        if any(self._worker.job.saves):  # No reference repeats the runs that test resuming.
            return
        if self._is_split:
            self._worker.save(self._trace.model_path(step))
        elif self._is_first:
            self._trace.write("weights", step, self._probe.weights())

    def _tensors(self, parameters: dict[str, Tensor]) -> list[TensorRecord]:
        if self._is_split:
            return held_tensors(self._stepper.split, parameters)
        # The gradients of another optimizer's parameters are left over from its step.
        gradients = {id(each): each.grad for each in parameters.values()}
        return [record_tensor(key, key, each, gradients.get(id(each))) for key, each in self._probe.weights().items()]

    def _deliver(self, record: StepRecord) -> None:
        for tensor in record.machines[0].tensors:
            tensor.initial = self._initial.pop(tensor.key, b"")
        if self._is_first:
            super()._deliver(record)

    def _await_kill(self) -> None:
        """Let all processes finish their records, because the first that is killed ends the run."""
        if self._is_training:
            job = self._worker.job
            self._context.state.checkpointer.wait_for_write()
            self._await_checkpoint(self._worker)
            (self._folder / f"{self._worker.rank}-{self._worker.process_rank}.done").touch()
            wait_until(lambda: len(list(self._folder.glob("*.done"))) >= job.workers * job.parallel.ranks)
        super()._await_kill()


def _shares_batches(worker: Any) -> bool:
    """Return whether a lower rank of this split worker reads the same batches."""
    from paceline.split.loop.same_inputs import first_readers  # It is slow to import.

    return worker.process_rank not in first_readers(worker._mesh)  # noqa: SLF001
