"""Record a real worker's batches, random states, gradients and weights, and end its script after a few steps."""

import contextlib
from pathlib import Path
from typing import Any

from torch import Tensor

from paceline.check.batches import to_plain
from paceline.check.probe import Probe
from paceline.check.report import NotComparable
from paceline.check.trace import Call, Trace
from paceline.client.interrupts import runs_script
from paceline.errors import Stopped
from paceline.launching.script.loading import TrainFunction
from paceline.model.optimizers.introspection import is_optimizer
from paceline.train import rng_state
from paceline.train.data.batch_size import batch_size_of
from paceline.train.sync_batch_norm import sync_layers
from paceline.train.worker import Worker
from paceline.utils.torch_private import step_post_hooks


class Recorder:
    """Runs a train function up to update `steps`. The run saves and stops after update `suspend_at`, if that is set."""

    def __init__(
        self, folder: Path, steps: int, suspend_at: int = 0, is_neutral: bool = False, with_gradients: bool = False
    ) -> None:
        self._folder, self._steps, self._suspend_at = folder, steps, suspend_at
        self._is_neutral, self._with_gradients = is_neutral, with_gradients
        self._calls = [Call()]
        self._gradients: list[dict[str, Any]] = [{"dense": {}, "rows": {}}]
        self._attempts = 0
        self._has_backward = False

    @runs_script
    def __call__(self, train: TrainFunction, worker: Worker) -> None:
        self._worker = worker
        self._context = worker._context  # noqa: SLF001
        self._stepper = worker._stepper  # noqa: SLF001
        self._trace = Trace(self._folder, worker.rank)
        self._with_gradients &= worker.rank == 1
        vars(worker).update(prepare=self._prepare, all_gather=self._all_gather, apply_batch_size=self._apply_batch_size)
        train(worker)

    def _prepare(self, *things: Any, **options: Any) -> Any:
        if self._context.model is not None:  # Only the first training phase is compared.
            raise Stopped
        prepared = Worker.prepare(self._worker, *things, **options)
        self._probe = probe = Probe(things)
        start = {"batch_norms": list(probe.batch_norms), "dropout": bool(probe.dropouts), "tables": list(probe.tables)}
        synchronized = sync_layers(probe.model)
        start["local_norms"] = [name for name, each in probe.batch_norms.items() if each not in synchronized]
        self._stepper.statistics.is_enabled = False  # The first reference computes only worker 0's batches.
        if self._is_neutral:
            probe.neutralize()
        probe.on_gradient(self._on_gradient)
        self._stepper.observers.append(self._before_exchange)
        self._optimizers = [each for each in prepared if is_optimizer(each)]
        self._hooks = [each.register_step_post_hook(self._after_step) for each in self._optimizers]
        if (loader := self._context.loader) is not None:
            loader.observers.append(self._on_batch)
            with contextlib.suppress(TypeError):  # no len()
                start["length"] = len(loader.source)
        self._trace.write("start", 0, start | {"random": rng_state.states(), "is_library": self._context.in_lockstep})
        self._write_weights(0)
        return prepared

    def _apply_batch_size(self, loader: Any) -> Any:
        """Record the batch size of a library's loader, which `prepare` never sees."""
        loader = Worker.apply_batch_size(self._worker, loader)
        self._trace.write("loader", 0, {"batch_size": batch_size_of(loader)})
        return loader

    def _all_gather(self, name: str, *args: Any, **kwargs: Any) -> dict[int, Any]:
        values = Worker.all_gather(self._worker, name, *args, **kwargs)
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
        arrivals, self._has_backward = self._calls[-1].arrivals, True
        arrivals[name] = arrivals.get(name, 0) + 1
        if self._with_gradients:
            self._gradients[-1]["dense"].setdefault(name, []).append(gradient.detach().to_dense().to("cpu", copy=True))
        return gradient

    def _before_exchange(self, optimizer_index: int, weight: float, skipped: bool) -> None:
        call = self._calls[-1]
        window, optimizer = self._stepper.windows[optimizer_index], self._optimizers[optimizer_index]
        call.optimizer, call.weight, call.settings = optimizer_index, weight, self._probe.settings(optimizer_index)
        call.clips = window.max_norm is not None or window.max_value is not None
        if skipped:
            call.obstacle = "a GradScaler skipped a step, which each worker decides alone; try a lower init_scale"
        if not self._has_backward and any(each.grad is not None for each in self._probe.parameters.values()):
            call.obstacle = "the gradients do not come from backward(), as with Keras or torch.autograd.grad"
        is_plain = (
            not (call.clips or hasattr(optimizer, "found_inf"))
            and self._stepper.is_last_micro_batch
            and not optimizer_index
        )
        if self._probe.tables and not is_plain:
            call.obstacle = "plain PyTorch cannot clip, scale, accumulate or alternate the gradients of sparse tables"
        if self._with_gradients:
            self._gradients[-1]["rows"] = {name: to_plain(t._gradients) for name, t in self._probe.tables.items()}  # noqa: SLF001
        # The script's hooks may edit weights.
        step_post_hooks(optimizer).move_to_end(self._hooks[optimizer_index].id)
        self._version = self._worker.version
        if self._stepper.is_last_micro_batch and 0 < self._suspend_at <= self._version + 1:
            self._suspend_at = 0
            self._context.client.suspend()  # It arrives before the gradient, so the saved step never varies.

    def _after_step(self, *_: Any) -> None:
        if self._stepper.is_last_micro_batch:
            self._context.exchange.wait()
            step, self._attempts = self._worker.version, self._attempts + 1
            if step == self._version:
                self._calls[-1].obstacle = self._calls[-1].obstacle or "a step made no update"
            elif step <= self._steps:
                self._write_weights(step)
                self._trace.write("gradients", step, self._gradients)
                self._trace.write("calls", step, [vars(call) for call in self._calls])
                self._calls, self._gradients = [], []
            if step >= self._steps or self._attempts > 10 * self._steps:
                raise Stopped
        self._calls.append(Call())
        self._gradients.append({"dense": {}, "rows": {}})

    def _write_weights(self, step: int) -> None:
        if self._worker.rank == 0:
            self._trace.write("weights", step, self._probe.weights())
