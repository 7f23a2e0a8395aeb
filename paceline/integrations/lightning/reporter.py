"""Report a Trainer's position and its logged metrics to the run, for `paceline watch` and the trackers."""

import math
import numbers
from typing import Any

from torch import Tensor

from paceline.integrations.lightning.package import Callback
from paceline.train.lockstep import Lockstep


class Reporter(Callback):
    """Logs the first worker's `callback_metrics` at the moments at which Lightning gives them to its loggers."""

    def __init__(self, lockstep: Lockstep) -> None:
        self._lockstep = lockstep
        self._seen: dict[str, Any] = {}
        self._awaits_first_batch = False

    def on_train_start(self, trainer: Any, module: Any) -> None:
        self._awaits_first_batch = True

    def on_train_batch_start(self, trainer: Any, module: Any, batch: Any, batch_idx: int) -> None:
        """Report the limit that is nearest. Lightning's `global_step` counts the steps of all optimizers."""
        if self._awaits_first_batch:  # A resume has now restored the metrics that were logged before it.
            self._seen = dict(trainer.callback_metrics)
            self._awaits_first_batch = False
        limits = [(trainer.global_step + 1, trainer.max_steps)] if trainer.max_steps > 0 else []
        if (trainer.max_epochs or 0) > 0 and trainer.num_training_batches < math.inf:
            accumulation = trainer.accumulate_grad_batches
            steps = math.ceil(trainer.num_training_batches / accumulation)
            limits.append((trainer.current_epoch * steps + batch_idx // accumulation + 1, trainer.max_epochs * steps))
        if limits:
            self._lockstep.loop.begin_step(*max(limits, key=lambda limit: limit[0] / limit[1]))

    def on_train_batch_end(self, trainer: Any, *_: Any) -> None:
        if trainer._logger_connector.should_update_logs and not trainer.fit_loop._should_accumulate():
            self._log(trainer, may_wait=bool(trainer.loggers))  # A logger is about to read the same tensors.

    def on_train_epoch_start(self, trainer: Any, module: Any) -> None:
        if not self._awaits_first_batch:
            self._log(trainer)  # The previous epoch's metrics are complete only after `on_train_epoch_end`.

    def on_train_end(self, trainer: Any, module: Any) -> None:
        self._log(trainer)

    def on_validation_end(self, trainer: Any, module: Any) -> None:
        if not trainer.sanity_checking:
            self._log(trainer)

    def on_test_end(self, trainer: Any, module: Any) -> None:
        self._log(trainer)

    def _log(self, trainer: Any, may_wait: bool = True) -> None:
        """Log the new values. `callback_metrics` also keeps old ones, and holds `x_step` under the name `x` too."""
        metrics = trainer.callback_metrics  # Reading it may reduce over the workers, so all do.
        logs_loss = trainer.lightning_module.automatic_optimization  # The strategy logs it in `backward`.
        values = {
            name: value
            for name, value in metrics.items()
            if value is not self._seen.get(name) and _is_readable(value, may_wait)
            if not (logs_loss if name == "loss" else f"{name}_step" in metrics)
        }
        self._seen |= values
        if values and trainer.is_global_zero:
            self._lockstep.worker.log(**values)


def _is_readable(value: object, may_wait: bool) -> bool:
    if isinstance(value, Tensor):
        return value.numel() == 1 and (may_wait or value.is_cpu)
    return isinstance(value, numbers.Real)
