"""Divide Lightning's validation, testing and prediction among the workers, and give all of them the whole result."""

from typing import Any

import torch
from torchmetrics import Metric

from paceline.errors import ScriptError
from paceline.integrations.lightning.package import Callback, LightningModule, move_data_to_device
from paceline.integrations.lightning.state import make_result, result_state
from paceline.model import trees
from paceline.train.lockstep import EvaluationLoader, Lockstep, reduce
from paceline.utils.log import notice

COLLECTED = (
    "{stage}_step has changed self.{name}, which now covers only this worker's share of the data. Use self.log or "
    "torchmetrics, or pass divide_evaluation=False to PacelineStrategy"
)

SUMMARIZED_ELEMENTS = 1000


class DividedEvaluation(Callback):
    """Merges what the steps of an evaluation have logged or returned. It runs before the script's callbacks.

    Within a step, collectives and metrics cover only that step's batch, as they do in one process.
    """

    def __init__(self, lockstep: Lockstep, divides: bool | None) -> None:
        self._lockstep = lockstep
        self._divides = divides
        self.is_divided = self.is_in_step = False
        self._muted: dict[int, tuple[Any, Any]] = {}
        self._updates: dict[int, int] = {}
        self._attributes: dict[str, Any] = {}

    def has_own_share(self, trainer: Any) -> bool:
        """Return whether the script's values now come from this worker's share of the data."""
        return bool(trainer.training or (self.is_divided and not self.is_in_step))

    def wrap(self, trainer: Any, loader: Any) -> Any:
        """Return the loader of an evaluation. FSDP ranks must call the model equally often, so they read all of it."""
        if isinstance(loader, EvaluationLoader) or self._lockstep.world == 1:
            return loader
        wrapped = EvaluationLoader(loader, self._lockstep, divides=False, fills=False)
        limit = getattr(trainer, f"limit_{trainer.state.stage.dataloader_prefix}_batches")
        is_possible = type(limit) is float and limit == 1 and self._lockstep.worker.job.parallel.fsdp == 1
        is_wanted = not _has_own_hooks(trainer) if self._divides is None else self._divides
        is_same = is_possible and is_wanted and wrapped.has_same_size_everywhere()
        wrapped.divides = is_same and wrapped.can_give_each_a_batch
        return wrapped

    def _start(self, trainer: Any, module: Any) -> None:
        self._loaders = trainer._active_loop._combined_loader.flattened
        self.is_divided = any(map(_is_divided, self._loaders)) and not trainer.sanity_checking
        self._attributes = _summary(module)
        self._metrics: list[Any] = [each for each in module.modules() if isinstance(each, Metric)]
        self._updates = {id(metric): metric.update_count for metric in self._metrics}

    def _begin_step(self, trainer: Any, module: Any, *_: Any, **__: Any) -> None:
        self.is_in_step = True
        self._mute()

    def _end_step(
        self, trainer: Any, module: Any, outputs: Any, batch: Any, batch_idx: int, dataloader_idx: int = 0
    ) -> None:
        self.is_in_step = False
        loader = self._loaders[dataloader_idx]
        if not (self.is_divided and _is_divided(loader) and batch_idx + 1 == len(loader)):
            return
        self.unmute()  # torchmetrics now synchronizes by itself.
        if not trainer.predicting:
            self._merge_results(trainer, dataloader_idx)

    def _end(self, trainer: Any, module: Any) -> None:
        changed = [name for name, value in _summary(module).items() if self._attributes.get(name) != value]
        if changed and self.is_divided and self._divides is None:
            notice(COLLECTED.format(stage=_stage(trainer), name=changed[0]))
        self.unmute([each for each in self._metrics if self._updates.get(id(each)) == each.update_count])

    on_validation_start = on_test_start = on_predict_start = _start
    on_validation_batch_start = on_test_batch_start = on_predict_batch_start = _begin_step
    on_validation_batch_end = on_test_batch_end = on_predict_batch_end = _end_step
    on_validation_end = on_test_end = on_predict_end = _end

    def on_predict_epoch_end(self, trainer: Any, module: Any) -> None:
        for index, loader in enumerate(self._loaders):
            if _is_divided(loader) and trainer.predict_loop.return_predictions:
                self._merge_predictions(trainer.predict_loop._predictions[index])

    def on_train_batch_start(self, *_: Any) -> None:
        self.unmute()

    def _mute(self) -> None:
        """Keep metrics from synchronizing, because workers have equal states or unequal numbers of steps."""
        for metric in self._metrics:
            self._muted.setdefault(id(metric), (metric, metric.distributed_available_fn))
            metric.distributed_available_fn = bool  # It returns False, and can be pickled.

    def unmute(self, metrics: list[Any] | None = None) -> None:
        for key in [*self._muted] if metrics is None else self._muted.keys() & map(id, metrics):
            metric, original = self._muted.pop(key)
            metric.distributed_available_fn = original

    def _merge_results(self, trainer: Any, index: int) -> None:
        results = trainer._results
        own = {
            key: result_state(each)
            for key, each in results.items()
            if each.is_tensor and each.meta.on_epoch and not each.has_reset and (each.meta.dataloader_idx or 0) == index
            if each.meta.fx.startswith(f"{_stage(trainer)}_step")
        }
        found = list(self._lockstep.gather_state("the logged values", own).values())
        for key in sorted({key for each in found for key in each}):
            states = [each[key] for each in found if key in each]
            merged = make_result(states[0], trainer).to(trainer.strategy.root_device)
            operation = "max" if merged.meta.is_max_reduction else "min" if merged.meta.is_min_reduction else "sum"
            for name in merged.metric_state:
                setattr(merged, name, reduce([torch.as_tensor(each["values"][name]) for each in states], operation))
            count = merged.cumulated_batch_size if merged.meta.is_mean_reduction else 1
            results[key] = merged
            merged._computed = merged.value / count  # so that sync_dist adds nothing

    def _merge_predictions(self, own: list[Any]) -> None:
        """Put all workers' outputs in one process's order. Containers that cannot be sent copy this worker's first."""
        is_plain = all(map(_is_plain, own))
        sent = [is_plain, own if is_plain else [trees.leaves(output) for output in own]]
        try:
            found = list(self._lockstep.gather_state("the predictions", sent).values())
        except ScriptError as error:
            raise ScriptError(error.what, f"{error.fix}, or pass divide_evaluation=False") from None
        shares = [each if plain else [trees.with_leaves(own[0], leaves) for leaves in each] for plain, each in found]
        merged = [share[row] for row in range(len(shares[0])) for share in shares if row < len(share)]
        own[:] = move_data_to_device(merged, torch.device("cpu"))


def _is_plain(output: Any) -> bool:
    if type(output) in (list, tuple, dict):
        return all(map(_is_plain, output.values() if isinstance(output, dict) else output))
    return [id(leaf) for leaf in trees.leaves(output)] == [id(output)]


def _is_divided(loader: Any) -> bool:
    return isinstance(loader, EvaluationLoader) and bool(loader.divides)


def _stage(trainer: Any) -> str:
    return "test" if trainer.testing else "predict" if trainer.predicting else "validation"


def _has_own_hooks(trainer: Any) -> bool:
    """Return whether the script has hooks that may use results which it has collected by hand."""
    hooks = [f"on_{_stage(trainer)}_{event}" for event in ("batch_end", "epoch_end", "end")]
    for owner in (trainer.lightning_module, *trainer.callbacks):
        modules = {getattr(owner, hook).__module__.partition(".")[0] for hook in hooks}
        if modules - {"lightning", "pytorch_lightning", "paceline"} or hasattr(owner, "write_on_epoch_end"):
            return True
    return False


def _summary(module: Any) -> dict[str, Any]:
    """Describe the script's own attributes well enough to see that a step has added to one."""
    summary: dict[str, Any] = {}
    for name in (name for name in vars(module) if name not in _INHERITED):
        value = vars(module)[name]
        if isinstance(value, int | float) or (type(value) is torch.Tensor and value.numel() <= SUMMARIZED_ELEMENTS):
            summary[name] = repr(value)
        elif isinstance(value, list | dict | set):
            summary[name] = len(trees.leaves(value)), len(value)
    return summary


_INHERITED = {*vars(LightningModule()), "_hparams", "_hparams_initial"}
