"""The Keras callback. It drives a plain PyTorch loop, whose gradients are the weight changes of Keras's steps."""

import itertools
import random
from collections.abc import Iterator, Sequence
from typing import Any

import keras
import torch

from paceline.config import combinations
from paceline.errors import ModelError, ScriptError
from paceline.federated.site.worker import FederatedWorker
from paceline.integrations.keras.epoch_metrics import average_logs
from paceline.integrations.keras.state import FitState, SharedMomentum, has_own_step, other_optimizers
from paceline.integrations.keras.torch_copy import TorchCopy, read
from paceline.policies import BSP
from paceline.train.base_worker import BaseWorker
from paceline.utils.log import notice

MID_EPOCH = (
    "Keras continues in the middle of an epoch, so it computes and discards that epoch's earlier batches. If the data "
    "is shuffled, this epoch may repeat some examples and miss others"
)
UNCOUNTED = (
    "the model's train_step does not count its examples, so all batches get the same weight. Update a Mean metric "
    'named "loss" with sample_weight set to the batch size'
)
SAME_ROWS = (
    "local_steps ends each round within its first epoch, and Keras shuffles alike in every fit(), so every round "
    "reads the same rows. Shuffle the data with the seed worker.seed + worker.round"
)


class StepNumbers:
    """Stands in for the loader, which a callback cannot see. It counts until Keras ends the epoch."""

    def __init__(self, length: int) -> None:
        self.is_open = True
        self.length = length

    def __iter__(self) -> Iterator[int]:
        return itertools.takewhile(lambda _: self.is_open, itertools.count())

    def __len__(self) -> int:
        if not self.length:
            raise TypeError("the dataset's length is unknown")
        return self.length


class PacelineCallback(keras.callbacks.Callback):
    """Makes one call of `model.fit` part of a distributed run or a federated round.

    Workers average their weight changes. That equals synchronous training for SGD, and is local SGD for Adam. Put this
    callback first, so that the others see each epoch's metrics averaged over the workers.

    Args:
        worker: The train function's argument, or the result of `paceline.join`. Do not call its `prepare`.
        keep: EarlyStopping, ReduceLROnPlateau or ModelCheckpoint callbacks whose progress checkpoints should include.
            Pass them to `fit` too.

    Raises:
        JobError: The job has a setting that applies only to PyTorch models.

    Example:
        `model.fit(*shard(worker, (x, y)), epochs=5, callbacks=[PacelineCallback(worker)])`
    """

    def __init__(self, worker: BaseWorker, keep: Sequence[Any] = ()) -> None:
        super().__init__()
        combinations.require("Keras", worker.job)
        self._worker = worker
        self._kept = list(keep)
        self._is_federated = isinstance(worker, FederatedWorker)
        self._pass: Iterator[int] | None = None
        self._drawn: int | None = None
        """The step that the run expects next. It is ahead of Keras's `_step` while a resumed epoch replays."""
        self._epoch = self._step = 0
        self._has_trained = self._is_in_step = False
        self._trained_examples = self._validated_examples = 0.0

    def on_train_begin(self, logs: Any = None) -> None:
        model = self.model
        worker = self._worker
        if worker.version >= 0:
            raise ScriptError("this worker has already called fit() or prepare()", "start another run for each fit()")
        self._torch_copy = TorchCopy(model)
        if not model.optimizer.built:
            model.optimizer.build(model.trainable_weights)
        if self._is_federated and any(read(each.iterations) for each in [model.optimizer, *other_optimizers(model)]):
            what = "the Keras optimizer has already trained, so it may hold another client's state"
            raise ModelError(what, "build and compile the model inside the train function")
        self._numbers = StepNumbers(-(-(self.params["steps"] or 0) // model.steps_per_execution))
        sgd = torch.optim.SGD([each for each in self._torch_copy.parameters() if each.requires_grad], lr=1.0)
        _, self._sgd, self._loader = worker.prepare(self._torch_copy, sgd, self._numbers, shard=False)
        self._momentum = SharedMomentum(model, self._torch_copy)
        self._state = FitState(model, self._kept, worker.rank)
        self._state.offset_seeds(random.getrandbits(30) if self._is_federated else worker.rank)
        self._epochs = worker.epochs(self.params["epochs"])
        self._open_epoch()
        if not self._is_federated:
            worker.keep("keras", self._state)
            self._draw()  # This restores a checkpoint's state.
        self._load()
        # Keras has no public way for a callback to skip epochs. Its own BackupAndRestore sets this attribute too.
        if self._pass is None:
            model._initial_epoch = self.params["epochs"]
        elif self._epoch:
            model._initial_epoch = self._state.initial_epoch + self._epoch
        if self._drawn:
            notice(MID_EPOCH)

    def on_epoch_begin(self, epoch: int, logs: Any = None) -> None:
        self._step = 0
        self._trained_examples = 0.0
        if self._pass is None:
            self._torch_copy.take_edits()
            self._load()
            self._open_epoch()
        else:
            self._state.initial_epoch = epoch - self._epoch

    def on_train_batch_begin(self, batch: int, logs: Any = None) -> None:
        model = self.model  # Under JAX, this property writes the training state back to the variables.
        if not self._is_federated:
            self._draw()
        if self._state.pending and self._drawn == self._step:
            self._restore()
            model.reset_metrics()
        elif self._version != self._worker.version:
            self._load()
        self._momentum.before_update()
        self._is_in_step = True
        self._totals = _loss_totals(model)
        self._iterations = int(read(model.optimizer.iterations))

    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
        model = self.model
        self._is_in_step = False
        self._draw()
        if self._drawn is not None and self._drawn <= self._step:
            self._contribute(model)
        else:
            self._load()  # The step was replayed, or training has stopped.
        self._step += 1
        if self._step * model.steps_per_execution >= (self.params["steps"] or float("inf")):
            self._close_epoch()
        model.stop_training |= self._worker.stopped

    def on_test_begin(self, logs: Any = None) -> None:
        self._close_epoch()

    def on_test_end(self, logs: Any = None) -> None:
        self._validated_examples = _loss_totals(self.model)[1]

    def on_epoch_end(self, epoch: int, logs: Any = None) -> None:
        self._close_epoch()
        if not (isinstance(self._worker, FederatedWorker) or self._worker.stopped):
            average_logs(self._worker, logs, (self._trained_examples, self._validated_examples), self.model.optimizer)
        if values := {name: value for name, value in (logs or {}).items() if name != "loss" and type(value) is float}:
            self._worker.log(**values)
        self.model.stop_training |= self._worker.stopped

    def on_train_end(self, logs: Any = None) -> None:
        self.model._initial_epoch = None
        is_cut_short = self._has_trained and not self._epoch and self._step < self._numbers.length
        if is_cut_short and self._is_federated and self._worker.stopped:
            notice(SAME_ROWS)
        if not self._has_trained:
            self._load()  # With use_ema, Keras has just assigned an empty moving average.
        if self.model.stop_training and not self._worker.stopped:
            self._worker.stop()
        # Later callbacks may still restore the best weights, so look for edits when the result is read.
        self._torch_copy.register_state_dict_pre_hook(lambda torch_copy, *_: torch_copy.take_edits())

    def _contribute(self, model: Any) -> None:
        loss, examples = (now - before for now, before in zip(_loss_totals(model), self._totals, strict=True))
        steps = int(read(model.optimizer.iterations)) - self._iterations
        if examples > 0:
            self._worker.log(loss=loss / examples)
            self._trained_examples += examples
        counts_batches = examples <= model.steps_per_execution and has_own_step(model)
        if examples <= 0 or (counts_batches and not self._has_trained):
            notice(UNCOUNTED)
        lr = 1.0
        if self._is_federated:  # FedProx and SCAFFOLD add terms to the gradient, so it needs its true scale.
            lr = self._sgd.param_groups[0]["lr"] = float(read(model.optimizer.learning_rate)) * max(steps, 1) or 1e-12
        self._worker.weight(examples if examples > 0 else 1)
        self._torch_copy.take_step(lr)
        self._sgd.step()
        self._sgd.zero_grad()
        self._drawn = None
        self._has_trained = True
        self._load_updates(own=1)

    def _open_epoch(self) -> None:
        if (epoch := next(self._epochs, None)) is not None and not self._worker.stopped:
            self._numbers.is_open = True
            self._pass = iter(self._loader)
            self._epoch = epoch

    def _draw(self) -> None:
        if self._drawn is None and self._pass is not None:
            self._drawn = next(self._pass, None)
            if self._is_federated and self._drawn is not None:
                self._drawn = self._step  # A round with local_steps rotates its loader, but never replays.

    def _close_epoch(self) -> None:
        """Wait for the workers that have more data, so that all validate the same weights."""
        if self._pass is None:
            return
        if self._is_in_step:  # The data ran out, and JAX's trainer has returned to its state before the last exchange.
            self._is_in_step = False
            self._momentum.roll_back()
        if self._state.pending:
            self._restore()
        if self.model.stop_training and not self._worker.stopped:
            self._worker.stop()
        self._numbers.is_open = False
        next(self._pass, None)
        self._pass = self._drawn = None
        self._momentum.before_update()
        with self._worker.evaluate():
            self._load_updates(own=0)

    def _restore(self) -> None:
        self._state.apply_pending()
        self._load()

    def _load(self) -> None:
        self._torch_copy.to_keras()
        self._version: int = self._worker.version

    def _load_updates(self, own: int) -> None:
        """Load new weights. In a synchronous run, also align the optimizer, which took part in `own` of the updates."""
        worker = self._worker
        job = self._worker.job
        optimizer = self.model.optimizer
        before = dict(self._torch_copy.loaded)
        updates = worker.version - self._version
        self._load()
        is_synchronous = isinstance(job.when, BSP) and job.via in ("servers", "allreduce")
        if not is_synchronous or worker.steps_locally or self.model.steps_per_execution > 1:
            return
        if updates == 1 and job.codec == job.codec_down == "none" and job.merge != "radial":
            self._momentum.after_update(before, self._torch_copy.loaded)
        if updates > own and isinstance(optimizer.iterations, keras.Variable):
            optimizer.iterations.assign_add(updates - own)  # Otherwise the workers' schedules would drift apart.


def _loss_totals(model: Any) -> tuple[float, float]:
    """Return the epoch's summed loss and its number of examples so far."""
    for metric in model.metrics:
        if metric.name == "loss" and isinstance(metric, keras.metrics.Mean) and (count := float(read(metric.count))):
            return float(read(metric.total)), count
    return 0.0, 0.0
