"""Report the events of a Trainer's loop to the worker, and end that loop when the run has been stopped.

`DistributedTrainer` in `trainer.py` puts a `LockstepCallback` before the script's callbacks. Trainer calls it when
training, an epoch or an optimizer step begins or ends. A *substep* is a batch that only accumulates gradients.
"""

import numbers
from typing import Any

import transformers

from paceline.federated.repetition import has_repeated
from paceline.integrations.huggingface.trainer_losses import LossHistory
from paceline.train.lockstep import Lockstep, ShardedLoader
from paceline.utils.log import notice

LOGGED_AT_EACH_STEP = ("loss", "learning_rate")
"""The worker already gets these values in every step, so Trainer's logs would only repeat them."""

SAME_ROWS = (
    "every round trains on the same first rows, because training ends within an epoch whose order does not change. "
    "Shuffle the data with the seed worker.seed + worker.round"
)


class LockstepCallback(transformers.TrainerCallback):
    """Connects the events of a `DistributedTrainer` to the worker. It runs before the other callbacks."""

    def __init__(self, trainer: Any, lockstep: Lockstep, losses: LossHistory) -> None:
        self._trainer = trainer
        self._lockstep = lockstep
        self._losses = losses

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Start to train together. Trainer has created its optimizer by now."""
        self._trainer.resume_state()
        self._lockstep.worker.expect_steps(state.max_steps)
        self._trainer.accelerator.start_training([self._trainer.model], [self._trainer.optimizer])

    def on_epoch_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        # Trainer reads `should_training_stop` only after a step, so the epoch of a stopped run must get no batches.
        self._trainer._skips_epoch = self._lockstep.worker.stopped
        if self._trainer._skips_epoch:
            control.should_training_stop = True
        else:
            self._trainer.position_loader(kwargs["train_dataloader"])

    def on_step_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._lockstep.loop.begin_step(number=state.global_step + 1, total=state.max_steps)

    def on_substep_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._trainer.next_batch()

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._losses.end_step()
        self._lockstep.end_batch()
        self._stop_if_run_has_stopped(control)

    def on_epoch_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        if not self._trainer._skips_epoch:
            self._lockstep.end_epoch()
        self._stop_if_run_has_stopped(control)

    def on_train_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._lockstep.end_training()
        if self._lockstep.loop.round:  # Only a federation has rounds.
            self._warn_of_same_rows(state, kwargs["train_dataloader"])

    def on_log(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Copy Trainer's logs into the run's metrics."""
        logs = {str(name): value for name, value in kwargs["logs"].items() if name not in LOGGED_AT_EACH_STEP}
        if not state.is_world_process_zero:
            return
        values = plain_numbers(logs)
        if values:
            self._lockstep.worker.log(**values)

    def on_evaluate(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._stop_if_run_has_stopped(control)

    def on_save(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._stop_if_run_has_stopped(control)

    def _stop_if_run_has_stopped(self, control: Any) -> None:
        control.should_training_stop |= self._lockstep.worker.stopped

    def _warn_of_same_rows(self, state: Any, loader: ShardedLoader) -> None:
        """Warn if a federation's client has read a part of its first epoch, in the same order as in another round."""
        has_trained = state.global_step > 0
        if not has_trained or not loader.digest or loader.epoch != 0:
            return
        worker = self._lockstep.worker
        # A round that `local_steps` has stopped starts further on the next time, except in a stream.
        is_stream = loader.sizes[0] is None
        is_cut_short = is_stream or (state.epoch < 1 and not worker.stopped)
        if is_cut_short and has_repeated("rows", worker.rank, loader.digest, round=self._lockstep.loop.round):
            notice(SAME_ROWS)


def plain_numbers(metrics: dict[str, Any]) -> dict[str, float]:
    """Return the metrics that are real numbers, as Python's own `int` and `float`, which a message can hold."""
    found: dict[str, float] = {}
    for name, value in metrics.items():
        if isinstance(value, numbers.Integral):
            found[name] = int(value)
        elif isinstance(value, numbers.Real):
            found[name] = float(value)
    return found
