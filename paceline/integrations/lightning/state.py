"""The state of a Lightning Trainer in paceline's checkpoints, read through Lightning's checkpoint hooks.

Lightning's own restart repeats or skips hooks, and does not restore the metrics of the running epoch. Here, the
interrupted epoch begins normally, and the loops are set to their saved progress when they ask for a batch.
"""

import builtins
from typing import Any

import torch
from torchmetrics import Metric

from paceline.errors import ScriptError
from paceline.integrations.lightning.package import (
    ModelCheckpoint,
    __version__,
    _Metadata,
    _ResultMetric,
    _Sync,
    move_data_to_device,
)
from paceline.integrations.lightning.reloads import LoaderReloads
from paceline.integrations.lightning.reporter import Reporter

LOGGER_FIELDS = ("_callback_metrics", "_logged_metrics", "_progress_bar_metrics", "_first_loop_iter", "_current_fx")


class LightningProgress:
    """Loop progress, callbacks, the data module, and metrics. Create it before the callbacks' `setup`."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._savers = [each for each in trainer.callbacks if isinstance(each, ModelCheckpoint)]
        self._has_default_folder = [saver.dirpath is None for saver in self._savers]
        self._reloads = {
            "train": LoaderReloads(trainer, trainer.fit_loop, "train"),
            "val": LoaderReloads(trainer, trainer.fit_loop.epoch_loop.val_loop, "val"),
        }

    def batches_ahead(self) -> int:
        """Lightning reads ahead to find the last batch of a loader without a length."""
        return int(self._trainer.fit_loop._data_fetcher.length is None)

    def script_objects(self) -> dict[str, Any]:
        callbacks = [each for each in self._trainer.callbacks if not isinstance(each, Reporter)]
        modules = {"module": self._trainer.lightning_module, "datamodule": self._trainer.datamodule}
        return modules | {each.state_key: each for each in callbacks}

    def load_hooks(self) -> list[Any]:
        return []

    def unsaved_callbacks(self) -> list[Any]:
        return []

    def _metrics(self) -> dict[str, Any]:
        return {name: each for name, each in self._trainer.lightning_module.named_modules() if isinstance(each, Metric)}

    def state_dict(self) -> dict[str, Any]:
        trainer = self._trainer
        loop = self._trainer.fit_loop
        results = loop.epoch_loop._results
        trainer.lightning_module._metric_attributes = None  # a cache of object ids, which must not be saved
        return {
            "epoch": trainer.current_epoch,
            "step": trainer.global_step,
            "loop": loop.state_dict() | {"state_dict": {}},  # without the state of the unsharded loader
            "reloaded": loop._last_train_dl_reload_epoch,
            "reloads": {kind: each.last for kind, each in self._reloads.items()},
            "should_stop": trainer.should_stop,
            "checkpoint": self._run_save_hooks(),
            "datamodule": trainer.datamodule.state_dict() if trainer.datamodule is not None else {},
            "savers": {each.state_key: [str(each.dirpath), each._last_global_step_saved] for each in self._savers},
            "logger": {name: getattr(trainer._logger_connector, name) for name in LOGGER_FIELDS},
            "results": {key: result_state(each) for key, each in results.items()},
            "metrics": {name: _metric_state(each) for name, each in self._metrics().items()},
        }

    def _run_save_hooks(self) -> dict[str, Any]:
        trainer = self._trainer
        module = self._trainer.lightning_module
        weights = module.state_dict()
        names = set(weights)
        checkpoint = {
            "epoch": trainer.current_epoch,
            "global_step": trainer.global_step,
            "pytorch-lightning_version": __version__,
            "state_dict": weights,
            "callbacks": {each.state_key: state for each in trainer.callbacks if (state := each.state_dict())},
        }
        for callback in trainer.callbacks:
            callback.on_save_checkpoint(trainer, module, checkpoint)
        module.on_save_checkpoint(checkpoint)
        if checkpoint.get("state_dict") is weights:  # the run saves the weights itself
            entries = checkpoint["state_dict"].items()
            checkpoint["state_dict"] = {name: value for name, value in entries if name not in names}
        return checkpoint

    def load_progress(self, state: dict[str, Any]) -> None:
        """Make the interrupted epoch the next one."""
        trainer = self._trainer
        if 0 <= trainer.max_steps <= state["step"] or 0 <= trainer.max_epochs <= state["epoch"]:
            what = f"The run was saved at step {state['step']} in epoch {state['epoch']}, after the Trainer's last step"
            raise ScriptError(what, "raise max_steps or max_epochs")
        self._load_loops(state)
        trainer.fit_loop.epoch_progress.reset()
        trainer.fit_loop.epoch_progress.increment_by(state["epoch"])
        for kind, saved in state.get("reloads", {"train": {"epoch": state["reloaded"]}}).items():
            self._reloads[kind].resume_from(saved)

    def _load_loops(self, state: dict[str, Any]) -> None:
        loop = self._trainer.fit_loop
        loop.load_state_dict(state["loop"])
        epoch = loop.epoch_loop
        for each in (loop, epoch, epoch.val_loop, epoch.automatic_optimization, epoch.manual_optimization):
            each.on_iteration_done()  # turns off Lightning's own restart

    def load_state_dict(self, state: dict[str, Any]) -> None:
        trainer = self._trainer
        loop = self._trainer.fit_loop
        self._load_loops(state)
        for reloads in self._reloads.values():
            reloads.has_restored = True
        loop._data_fetcher.fetched += loop.epoch_loop.batch_progress.current.ready
        loop._last_train_dl_reload_epoch = state["reloaded"]
        trainer.should_stop = state["should_stop"]
        for saver, is_default in zip(self._savers, self._has_default_folder, strict=True):
            folder, saver._last_global_step_saved = state["savers"].get(saver.state_key, (saver.dirpath, 0))
            if is_default:  # in the folder of a new logger version, it would forget the best models
                saver.dirpath = folder
        self._run_load_hooks(state["checkpoint"])
        if state["datamodule"]:
            trainer.datamodule.load_state_dict(state["datamodule"])
        device = trainer.strategy.root_device
        vars(trainer._logger_connector).update(move_data_to_device(state["logger"], device))
        for key, saved in state["results"].items():
            loop.epoch_loop._results[key] = make_result(saved, trainer).to(device)
        for name, metric in self._metrics().items():
            vars(metric).update(move_data_to_device(state["metrics"].get(name, {}), device))

    def _run_load_hooks(self, saved: dict[str, Any]) -> None:
        trainer = self._trainer
        module = self._trainer.lightning_module
        checkpoint = saved | {"state_dict": module.state_dict() | saved.get("state_dict", {})}
        module.on_load_checkpoint(checkpoint)
        for callback in trainer.callbacks:
            callback.on_load_checkpoint(trainer, module, checkpoint)
            if state := checkpoint.get("callbacks", {}).get(callback.state_key):
                callback.load_state_dict(state)


def _metric_state(metric: Any) -> dict[str, Any]:
    return {**metric.metric_state, "_update_count": metric.update_count}


def result_state(result: Any) -> dict[str, Any]:
    """Return what `self.log` has accumulated for one name in this epoch, and the arguments of that call."""
    meta = result.meta
    return {
        "meta": vars(meta) | {"reduce_fx": meta.reduce_fx.__name__, "_sync": None},
        "is_builtin": meta.reduce_fx in (sum, min, max),
        "sync": {"_should": meta.sync.should, "rank_zero_only": meta.sync.rank_zero_only},
        "values": _metric_state(result) | {"has_reset": result.has_reset, "_forward_cache": result._forward_cache},
    }


def make_result(state: dict[str, Any], trainer: Any) -> Any:
    """Invert `result_state`."""
    reduce = getattr(builtins if state["is_builtin"] else torch, state["meta"]["reduce_fx"])
    meta = _Metadata(**state["meta"] | {"reduce_fx": reduce})
    meta.sync = _Sync(fn=trainer.strategy.reduce, **state["sync"])
    result = _ResultMetric(meta, is_tensor="value" in state["values"])
    if not result.is_tensor:  # The script has logged a torchmetrics object.
        result.value = trainer.lightning_module.get_submodule(meta.metric_attribute)
    vars(result).update(state["values"])
    return result
