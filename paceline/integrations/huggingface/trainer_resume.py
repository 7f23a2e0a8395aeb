"""Start a Trainer's loop at the position of a checkpoint, in a way that all supported versions of Transformers share.

Trainer derives its first epoch and batch from the step in a checkpoint's `trainer_state.json`. To resume from the run's
own checkpoint, it therefore gets a temporary folder with only that file. The real state replaces it in `resume_state`.
"""

import contextlib
import tempfile
from pathlib import Path
from typing import Any

import transformers.trainer
from transformers.trainer_callback import ExportableState, TrainerState

from paceline.integrations.huggingface.library_state import TrainerProgress
from paceline.integrations.huggingface.process_state import replaced
from paceline.integrations.huggingface.trainer_files import TrainerFiles
from paceline.integrations.huggingface.trainer_placement import TrainerPlacement
from paceline.train.lockstep import LoopCheckpoints, ShardedLoader


class TrainerResume(TrainerPlacement, TrainerFiles):
    """The overrides for resuming, from the run's checkpoint or from one of the Trainer."""

    _checkpoints: LoopCheckpoints
    _progress: TrainerProgress
    _position_folder: str | None = None

    def _inner_training_loop(self, *args: Any, **kwargs: Any) -> Any:
        with contextlib.ExitStack() as stack:
            self._position_folder = None
            if self._checkpoints.saved is not None:
                self._position_folder = stack.enter_context(tempfile.TemporaryDirectory())
                kwargs["resume_from_checkpoint"] = self._position_folder
            if not hasattr(super(), "get_resumed_dataloader"):  # Older versions call accelerate's function directly.
                stack.enter_context(replaced(transformers.trainer, "skip_first_batches", self.get_resumed_dataloader))
            return super()._inner_training_loop(*args, **kwargs)

    def set_initial_training_values(self, *args: Any, **kwargs: Any) -> tuple[Any, ...]:
        epochs, self._steps_per_epoch, *others, max_steps = super().set_initial_training_values(*args, **kwargs)
        if self._position_folder is not None and (saved := self._checkpoints.saved) is not None:
            self._state_at(saved, max_steps).save_to_json(Path(self._position_folder, "trainer_state.json"))
        # A federation's evaluation runs the script with a stopped worker.
        return 0 if self._lockstep.worker.stopped else epochs, self._steps_per_epoch, *others, max_steps

    def _state_at(self, saved: dict[str, Any], max_steps: int) -> Any:
        """Return a state whose step leads to the saved batch. It exceeds the real one if epochs have ended early."""
        accumulation = self.args.gradient_accumulation_steps
        if (before := saved["state"]["accumulation"]) != accumulation:
            self._checkpoints.keep_global_batch(before, accumulation)
        step = saved["state"]["epoch"] * self._steps_per_epoch + saved["drawn"] // accumulation
        state = TrainerState(global_step=step, train_batch_size=self.args.train_batch_size)
        state.compute_steps(self.args, max_steps)
        return state

    def resume_state(self) -> None:
        """Complete the Trainer's state when training begins, before the other callbacks read it."""
        state = self.state
        self._next_epoch = state.global_step // self._steps_per_epoch
        if (saved := self._checkpoints.saved) is None:
            state.best_model_checkpoint = self._lockstep.broadcast("the best checkpoint", state.best_model_checkpoint)
            return
        # With these in the file, Trainer could replace the script's callbacks by new objects.
        kept = [each for each in (*self.callback_handler.callbacks, self.control) if isinstance(each, ExportableState)]
        state.stateful_callbacks = TrainerState(stateful_callbacks=kept).stateful_callbacks
        self._progress.load_progress(saved["state"])
        self._initial_global_step = self._globalstep_last_logged = state.global_step
        self._initial_num_input_tokens_seen = state.num_input_tokens_seen
        self._warn_if_best_model_is_missing()

    def position_loader(self, loader: ShardedLoader) -> None:
        """Prepare the loader for the epoch that begins."""
        self._progress.epoch = epoch = self._next_epoch
        self._next_epoch += 1
        loader.open_pass = self._checkpoints.batches
        self._lockstep.keep(self.lr_scheduler, self.accelerator.scaler)
        if self._checkpoints.saved is None and loader.epoch + 1 < epoch:
            loader.seek(0, epoch, [])

    def get_resumed_dataloader(self, dataloader: Any, num_batches: int) -> Any:
        """Return the same loader, which skips the completed batches itself."""
        dataloader.skipped = num_batches
        return dataloader

    def _load_optimizer_and_scheduler(self, checkpoint: str | None) -> None:
        if checkpoint != self._position_folder:
            super()._load_optimizer_and_scheduler(checkpoint)

    def _load_rng_state(self, checkpoint: Any) -> None:
        if checkpoint != self._position_folder:  # Otherwise the random state is part of the worker state.
            super()._load_rng_state(checkpoint)
