"""The state of a Trainer in paceline's checkpoints."""

from typing import Any

from transformers.trainer_callback import ExportableState

from paceline.errors import ScriptError

PROGRESS = (
    *("epoch", "global_step", "num_input_tokens_seen", "total_flos", "log_history"),
    *("best_metric", "best_global_step", "best_model_checkpoint"),
)
"""The fields of `TrainerState` that training changes. The others follow from the arguments."""

COUNTERS = ("current_flos", "_globalstep_last_logged")


class TrainerProgress:
    """`TrainerState`, the callbacks that are `ExportableState`, and unlogged losses."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self.epoch = 0

    def batches_ahead(self) -> int:
        return 0

    def script_objects(self) -> dict[str, Any]:
        trainer = self._trainer
        return {"model": trainer.model, "collator": trainer.data_collator, **self._callbacks(object)}

    def load_hooks(self) -> list[Any]:
        return []

    def unsaved_callbacks(self) -> list[Any]:
        return [each for each in self._trainer.callback_handler.callbacks if not isinstance(each, ExportableState)]

    def _callbacks(self, kind: type) -> dict[str, Any]:
        found: dict[str, Any] = {}
        for callback in self._trainer.callback_handler.callbacks:
            if isinstance(callback, kind):
                earlier = sum(type(other) is type(callback) for other in found.values())
                found[f"{type(callback).__name__} {earlier}"] = callback
        return found

    def state_dict(self) -> dict[str, Any]:
        trainer = self._trainer
        callbacks = self._callbacks(ExportableState)
        return {
            "epoch": self.epoch,
            "accumulation": trainer.args.gradient_accumulation_steps,
            "progress": {name: getattr(trainer.state, name) for name in PROGRESS},
            "counters": {name: getattr(trainer, name) for name in COUNTERS},
            "callbacks": {name: callback.state().get("attributes", {}) for name, callback in callbacks.items()},
            "losses": trainer._losses.state_dict(),
        }

    def load_progress(self, state: dict[str, Any]) -> None:
        """Restore `TrainerState` early, because progress bars and loggers read it when training begins."""
        trainer = self._trainer
        step = state["progress"]["global_step"]
        if step >= trainer.state.max_steps:
            raise ScriptError(f"The run was saved at step {step} of now {trainer.state.max_steps}", "train for longer")
        vars(trainer.state).update(state["progress"])

    def load_state_dict(self, state: dict[str, Any]) -> None:
        trainer = self._trainer
        vars(trainer).update(state["counters"])
        for name, callback in self._callbacks(ExportableState).items():
            for attribute, value in state["callbacks"].get(name, {}).items():
                setattr(callback, attribute, value)
        trainer._losses.load_state_dict(state["losses"])
