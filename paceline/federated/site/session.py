"""One call of the train function: load the global model and the client's state, and collect what has changed."""

from __future__ import annotations

import contextlib
import functools
import hashlib
import sys
import weakref
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from paceline.errors import DataError, ModelError, Stopped
from paceline.federated import adapter
from paceline.federated import messages as m
from paceline.federated.algorithms import LocalRound
from paceline.federated.model_tensors import ModelTensors, copies, load, shapes_of
from paceline.federated.settings import Settings
from paceline.federated.site import garbage, seeds
from paceline.federated.site.data_calls import DataCalls
from paceline.federated.site.evaluation import NEW_LAYERS, Reports
from paceline.federated.site.loop import LocalLoop
from paceline.federated.site.state import State
from paceline.federated.statistics import result as statistics
from paceline.model.optimizers.introspection import is_optimizer
from paceline.model.replica.cpu import check_buffer
from paceline.model.serialization import state_dicts
from paceline.model.serialization.tensor_file import write_tensors
from paceline.model.serialization.weights_file import encode_header
from paceline.model.spec import BufferSpec
from paceline.model.tensor_bytes import as_bytes, dtype_name, from_bytes
from paceline.store.events.event_log import EventLog
from paceline.train.sync_batch_norm import FEDERATED, keep_local, sync_layers
from paceline.utils.log import notice

if TYPE_CHECKING:
    from paceline.federated.privacy.dp_sgd import DpSgd

_untrained: weakref.WeakKeyDictionary[nn.Module, m.Tensors] = weakref.WeakKeyDictionary()
"""The first values of local layers. A script may cache its model, and no client may inherit another's layers."""

RUNNING_STATISTICS = ("running_mean", "running_var", "num_batches_tracked")
REPLACED = (
    "the script has built the buffer {} with other values than the global model has, and the global values replace "
    "them. If it depends on this site's data, as class weights do, list it in local_layers"
)
UNTRAINED = "this site has no trained local layers for the evaluated model, so it uses those that the script has built"


class Session:
    """The objects of one task. `state` is the client's accepted state, and is never modified."""

    def __init__(
        self,
        task: m.Task,
        settings: Settings,
        state: State,
        seed: seeds.Seeds,
        log: EventLog | None,
        min_count: int = 1,
    ) -> None:
        self.task = task
        self.settings = settings
        self.state = state
        self.seeds = seed
        self.log = log
        is_dry_run = isinstance(task, m.Check | m.Summarize) and settings.rounds > 0
        is_training = is_dry_run or isinstance(task, m.Train)
        self.loop = LocalLoop(task.round, settings.local_epochs, settings.local_steps, is_training, is_dry_run)
        self.data_calls = DataCalls(task, min_count)
        self.reports = Reports(isinstance(task, m.Evaluate))
        self.cleanup = contextlib.ExitStack()
        self.dp_sgd: DpSgd | None = None
        self.is_prepared = False
        self._kept: dict[str, Any] = {}
        self._replaced: list[str] = []

    @property
    def tensors(self) -> ModelTensors:
        """The prepared model. Raises ModelError if there is none."""
        if not self.is_prepared:
            raise ModelError("the model is not prepared", "call worker.prepare(model, optimizer, loader) first")
        return self._tensors

    @property
    def uses_opacus(self) -> bool:
        return self.dp_sgd is not None and self.dp_sgd.has_optimizer

    def prepare(self, things: Sequence[Any]) -> list[Any]:
        """See `FederatedWorker.prepare`. It ends the script if the task needs only the model."""
        models = [each for each in things if isinstance(each, nn.Module)]
        if self.is_prepared or not models:
            what = "prepare() was called twice" if self.is_prepared else "prepare() got no model"
            raise ModelError(what, "prepare the model, optimizer and loader in one call")
        garbage.watch([*models, *filter(is_optimizer, things)])
        prepared = list(things)
        for position, each in enumerate(things):
            if is_optimizer(each):
                self.loop.watch_optimizer(each, self.cleanup)
            elif not isinstance(each, nn.Module | LRScheduler):
                if self.loop.loader is not None:
                    raise DataError("prepare() got several loaders", "prepare the training loader only")
                prepared[position] = self.loop.watch_loader(each)
        task = self.task
        method = self.settings.method
        model = models[0] if len(models) == 1 else nn.ModuleList(models)
        keep_local(layers := sync_layers(model), self.cleanup)
        if any(layer.training for layer in layers):
            notice(FEDERATED)
        self._tensors = ModelTensors(model, self.settings.local_layers, task.weights)
        self.adapter = adapter.describe(model, task.weights)
        self.data_calls.verify(self.adapter)
        if isinstance(task, m.Check):  # The script may change the model after this, or keep it for later calls.
            self._described = self._describe()
        is_rehearsal = not task.weights and isinstance(task, m.Check | m.Summarize | m.Evaluate)
        if self.loop.is_dry_run or is_rehearsal:
            self.cleanup.callback(_restore, self._tensors, copies(self._tensors.shared | self._tensors.local))
        if not (is_rehearsal or isinstance(task, m.Initialize)):
            self._load(models[0])
        self.is_prepared = True
        if isinstance(task, m.Train):
            state = dict(self.state.get("algorithm", {}))
            self._local = LocalRound(self._tensors.parameters, task.weights, task.extras, state)
            if method.corrects_gradients:
                self.loop.correct = functools.partial(method.before_step, self._local)
        elif not (isinstance(task, m.Evaluate) or self.loop.is_dry_run):
            raise Stopped
        if "opacus" in sys.modules:
            from paceline.federated.privacy.dp_sgd import DpSgd

            self.dp_sgd = DpSgd(things, self.loop.watch_loader, self.cleanup)
        seeds.apply(self.seeds.training)
        return prepared

    def keep(self, name: str, thing: Any, device: state_dicts.Target) -> None:
        """See `FederatedWorker.keep`."""
        if not (isinstance(thing, dict) or (hasattr(thing, "state_dict") and hasattr(thing, "load_state_dict"))):
            what = f"keep({name!r}): a {type(thing).__name__} has no state_dict()"
            raise ModelError(what, "pass one that has, or a dict")
        if name in self._kept:
            raise ModelError(f"keep({name!r}) was called before", "give each object a unique name")
        self._kept[name] = thing
        if (saved := self.state.get("kept", {}).get(name)) is not None:
            values = state_dicts.from_bytes(bytes(as_bytes(saved)), device)
            if isinstance(thing, dict):
                thing.clear()
                thing.update(values)
            elif self.settings.schedule and isinstance(
                thing, Optimizer
            ):  # The script has built it with this round's values.
                built = [dict(group) for group in thing.param_groups]
                thing.load_state_dict(values)
                for group, own in zip(thing.param_groups, built, strict=True):
                    group.update(own)
            else:
                thing.load_state_dict(values)
            if isinstance(thing, LRScheduler):  # Loading a scheduler does not set its optimizer's rate.
                for group, lr in zip(thing.optimizer.param_groups, thing.get_last_lr(), strict=True):
                    group["lr"] = lr

    def result(self) -> tuple[m.Update, State]:
        """Return the uncompressed update, and the state that goes with it."""
        task = self.task
        settings = self.settings
        tensors = ModelTensors(self.tensors.model, settings.local_layers, task.weights)  # Modules may rebind buffers.
        self._check(tensors)
        delta = {name: each.detach().cpu() - task.weights[name] for name, each in tensors.parameters.items()}
        self.loop.check(delta.values())
        if name := next((each for each in self._replaced if tensors.buffers[each].cpu().equal(task.weights[each])), ""):
            notice(REPLACED.format(name))
        self._local.steps = self.loop.steps
        extras = settings.method.finish(self._local, delta)
        weight = self.loop.weight(warn=not settings.uniform)
        kept = self.state.get("kept", {}) | {name: _encode(name, thing) for name, thing in self._kept.items()}
        weight = float(weight > 0) if settings.uniform else weight
        update = m.Update(task.round, weight, delta, copies(tensors.buffers), extras, self.reports.metrics)
        return update, {"local": copies(tensors.local), "kept": kept, "algorithm": self._local.state}

    def digests(self) -> dict[str, str]:
        """Return the hashes of the frozen layers and of the adapter's settings, if a trained model has them."""
        found = {"frozen": self._frozen, "adapter": self.adapter and hashlib.sha256(self.adapter.encode()).hexdigest()}
        return {name: digest for name, digest in found.items() if digest}

    def description(self) -> dict[str, Any]:
        """Return the model's fields of a `Description`. Raises ModelError if there is no model."""
        return self._described if self.tensors else {}

    def save(self, path: Path) -> None:
        """Write the whole model, with its local and frozen layers."""
        tensors = ModelTensors(self.tensors.model)
        pairs = [name for name, each in tensors.all.items() if each.dtype == torch.complex128]
        header = {"version": self.task.round, "aliases": tensors.aliases, "plain": {}, "complex128": pairs}
        inputs = statistics.header(self.task.run, self.data_calls.declaration, self.task.statistics)
        write_tensors(tensors.all, path, encode_header(header) | inputs)

    def _describe(self) -> dict[str, Any]:
        tensors = self._tensors
        if not tensors.parameters:
            tensors.initial()  # It raises.
        return {"tensors": shapes_of(tensors.shared), "frozen": tensors.frozen_digests(), "adapter": self.adapter}

    def _load(self, owner: nn.Module) -> None:
        tensors = self._tensors
        weights = self.task.weights
        local = dict[str, torch.Tensor]()
        if isinstance(self.task, m.Train) or not self.settings.rounds:
            built = {name: each for name, each in tensors.buffers.items() if not name.endswith(RUNNING_STATISTICS)}
            self._replaced = [
                name for name, each in built.items() if not each.cpu().equal(weights.get(name, each).cpu())
            ]
        if self._replaced and not self.settings.rounds:
            notice(REPLACED.format(self._replaced[0]))
        load(tensors.shared, weights, "the global model")
        if tensors.local:
            if _untrained.get(owner, {}).keys() != tensors.local.keys():
                _untrained[owner] = copies(tensors.local)
            load(tensors.local, local := self.state.get("local") or _untrained[owner], "the saved local layers")
            if not (self.settings.rounds or self.state.get("local")):
                notice(UNTRAINED)
                self.reports.suffix = NEW_LAYERS if self.task.local_from else ""
        self.reports.watch(tensors, weights | local)
        self._frozen = tensors.frozen_hash()
        if self.task.frozen not in ("", self._frozen) and self.task.frozen != tensors.released_frozen_hash():
            raise ModelError(
                f"the frozen parameters ({', '.join(list(tensors.frozen)[:3])}, ...) differ from the federation's",
                "they are never sent, so load the same base model at every site, call torch.manual_seed() before "
                "building random ones, or list them in local_layers",
            )

    def _check(self, tensors: ModelTensors) -> None:
        if tensors.shared.keys() != self.task.weights.keys() or tensors.frozen_hash() != self._frozen:
            what = "a layer was added, removed or unfrozen after prepare(), or a frozen one has changed"
            raise ModelError(
                what, "make it trainable at prepare() and freeze it afterwards, or list it in local_layers"
            )
        for name, buffer in tensors.buffers.items():
            check_buffer(buffer, BufferSpec(name, tuple(self.task.weights[name].shape), dtype_name(buffer.dtype)))
        for name, thing in self._kept.items():
            if isinstance(thing, nn.Module) and not set(tensors.parameters.values()).isdisjoint(thing.parameters()):
                raise ModelError(f"keep({name!r}) got layers of the global model", "list them in local_layers instead")


def _restore(tensors: ModelTensors, values: m.Tensors) -> None:
    """Undo a dry run. A script may cache its model, which must not carry the batch into the initial weights."""
    for name, tensor in ModelTensors(tensors.model).all.items():  # Modules may rebind buffers.
        tensor.grad = None
        if name in values and tensor.shape == values[name].shape:
            tensor.detach().copy_(values[name])


def _encode(name: str, thing: Any) -> torch.Tensor:
    """Return a kept object's state as bytes, which share no memory with the object."""
    data = state_dicts.EncodedState(dict(thing) if isinstance(thing, dict) else thing.state_dict(), name).to_bytes()
    return from_bytes(data, torch.uint8, [len(data)])
