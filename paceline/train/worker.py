"""The worker as the user's train function sees it: prepare, accumulate, clip, log, evaluate."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import os
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, TypeVar

import torch
from torch import nn
from torch.optim.lr_scheduler import LRScheduler

from paceline.client.client import Client
from paceline.client.folder import Folder
from paceline.client.gather import all_gather
from paceline.errors import DataError, JobError, ModelError, OptimizerError, PacelineError, Stopped
from paceline.exchange.core import Contribution, Exchange, OfExchange, check_finite
from paceline.exchange.own_optimizer import refuse_others
from paceline.job import Job
from paceline.nn import Embedding
from paceline.nn.embedding import find_embeddings
from paceline.protocol import messages as m
from paceline.protocol.contributor import blocking
from paceline.state.custom_optimizer import is_optimizer
from paceline.state.pretrained import describe_pretrained
from paceline.state.spec import FROZEN
from paceline.state.weights_file import save_weights
from paceline.train import clipping, found, paced, saving, wrapped
from paceline.train.averages import Averages
from paceline.train.batch_size import batch_size_of, resized
from paceline.train.clipper import Clipper
from paceline.train.data_checks import LoaderCheck, PaddingCheck
from paceline.train.device import own_device
from paceline.train.drawn import Drawn
from paceline.train.duplicate_data import InputFingerprint
from paceline.train.loader import Passes, prepared
from paceline.train.optimizer import PreparedOptimizer, PreparedScheduler
from paceline.train.optimizer_methods import following_weights
from paceline.train.own import Own
from paceline.train.schedules import Schedules
from paceline.train.source import Dealt, Endless, Stream, find_source
from paceline.train.tables import Tables
from paceline.train.window import Window
from paceline.watch.events import EventLog
from paceline.watch.meter import Meter

Kept = TypeVar("Kept")


class Worker:
    """One of `world` workers. The train function gets it, prepares its model, optimizer and loader with it, and then
    trains as plain PyTorch does.

    `rank`: 0 to `world - 1`; `local_rank`: the same among those of its host, where another launcher tells; `seed`:
    `job.seed + rank`, for what each worker draws itself; `args`: the job's `args`; `version`: of the parameters that
    the model holds. Random numbers are the same on all workers until `prepare`, so that a random split of the data is
    one split, and differ from then on.
    """

    def __init__(
        self, rank: int, job: Job, client: Client, exchange: Exchange, log: EventLog, meter: Meter, own: Own
    ) -> None:
        self.rank = self.local_rank = rank
        self.seed = job.seed + rank
        self.args = job.args
        self.job = job
        self.on_prepared: Callable[[m.Go], None] = lambda _: None
        self._client = client
        self._exchange = exchange
        self._log = log
        self._meter = meter
        self._own = own
        self._drawn = Drawn(client.place)
        self.record_weight: Callable[[float], None] = self._record_weight
        """Receives the amounts given to `weight`. An integration that weights batches itself replaces it."""
        self._expected_steps = 0
        self._has_sized_loader = False
        self._model: nn.Module | None = None
        self._loader: Passes | None = None
        self._tables: list[Tables] = []
        self._fingerprint: InputFingerprint | None = None
        self._loader_check = LoaderCheck()
        self._padding_check = PaddingCheck(is_active=job.places > 1 or job.accumulate > 1)
        self._averages: Averages | None = None
        self._windows: list[Window] = []
        self._clipper = Clipper(self._windows, job.accumulate > 1)
        self._schedules: list[Schedules] = []
        self._last: set[int] = set()
        """The optimizers that may still step once, where training has ended at another's step."""
        self._step = 0
        self._micro = 0
        self._rounds = self._epochs = 0
        """Steps in an epoch, and epochs, as far as they are known."""
        self._window_open = False
        self._due = True
        clipping.install()
        found.install()
        paced.install()
        saving.install()
        saving.watch(lambda: own.is_behind)

    @property
    def world(self) -> int:
        """How many workers there are. Raises JobError where they come and go."""
        if self.job.places > self.job.workers:
            what = f"worker.world in a run of {self.job.workers} to {self.job.places} workers, which come and go"
            raise JobError(what, "prepare() shares out a loader's data by itself, and averages by examples")
        return self.job.workers

    @functools.cached_property
    def device(self) -> torch.device:
        """Where this worker may compute, as in `model.to(worker.device)`: one of the host's GPUs, shared out by
        `local_rank`, or the CPU where there is none. It is also made the one that `"cuda"` means."""
        return own_device(self.local_rank)

    @property
    def version(self) -> int:
        return self._exchange.version if self._model is not None else -1

    # Preparing --------------------------------------------------------------------------------------------------------

    def prepare(self, *things: Any, shard: bool = True) -> Any:
        """Take part: give your model and its optimizer (or several models, and the optimizers that take turns on them),
        and, where you have them, a loader of training batches and learning-rate schedulers, in any order; get them back
        in that order, ready for the loop.

        The models are changed in place to the initial values, which are those of worker 0. What a DataLoader's sampler
        gives is shared out by the ledger, in batches of each worker's own `batch_size`, or whole ones where the loader
        has a `batch_sampler` of its own; of any other iterable, and of what has no end, each worker reads all and keeps
        every world-th batch. `shard=False` says instead that the loader is this worker's own data.

        Raises ModelError, OptimizerError or DataError for what cannot be prepared, and whatever ends the run.
        """
        if self._model is not None:
            fix = "prepare the model, optimizer and loader in one call; for another model, begin another run"
            raise ModelError("prepare() was called twice", fix)
        models = [thing for thing in things if isinstance(thing, nn.Module)]
        optimizers = [thing for thing in things if is_optimizer(thing)]
        if not models:
            raise ModelError("prepare() got no model", "give the model and its optimizer, in one call")
        if not optimizers:
            raise OptimizerError("prepare() got no optimizer", "give the model and its optimizer, in one call")
        loaders = [t for t in things if not (isinstance(t, nn.Module | LRScheduler) or is_optimizer(t))]
        if len(loaders) > 1:
            raise DataError(f"prepare() got {len(loaders)} loaders", "prepare the training loader only")
        source = None
        if not loaders and (self._own.is_behind or any(self.job.saves)):
            raise DataError(
                "save_every without a loader: a run that goes on could not tell how far the script's loop was",
                "give prepare() what the loop goes through: model, optimizer, steps = worker.prepare(model, optimizer, "
                "range(1000), shard=False)",
            )
        if not loaders and not self._has_sized_loader:
            resized(None, self.job.batch_size)  # raises if there is a batch size to apply
        if loaders:
            loader = self.apply_batch_size(loaders[0])
            source = find_source(loader, shard, self.rank, self.job.workers, self.job.seed, self._client)
            if isinstance(source, Stream | Endless) and self.job.places > self.job.workers:
                raise DataError(
                    f"{type(loaders[0]).__name__} without a length, for workers that come and go",
                    "each would read all and keep every world-th batch: set a fixed number of workers, give a loader "
                    "over a dataset with a length, or say shard=False where each worker has data of its own",
                )
        model = models[0] if len(models) == 1 else nn.ModuleList(models)
        wrapped.watch(model)
        data = source.spec if source is not None else m.DataSpec()
        go = self._join(model, optimizers, loaders[0] if loaders else None, data)
        ready: dict[int, Any] = {}
        for part, optimizer in enumerate(optimizers):
            ready[id(optimizer)] = PreparedOptimizer(
                optimizer,
                functools.partial(self._stepped, part),
                functools.partial(self._exchange.state, part),
                self._tables[part],
                functools.partial(self._drawn.forget, part),
                self._exchange.optimizer_home,
            )
        if source is not None:
            if isinstance(source, Dealt):
                source.rounds = go.rounds
            self._loader = Passes(
                source,
                self._client,
                self._drawn,
                self._meter,
                self.job.accumulate > 1,
                self._end_pass,
                self._own,
            )
            self._loader.observers += [self._loader_check.on_batch, self._padding_check.on_batch]
            self._loader_check.is_active = shard and self.job.places > 1 and not self._own.is_behind
            ready[id(loaders[0])] = prepared(self._loader)
            with contextlib.suppress(TypeError):  # no len()
                before = len(loaders[0]) if self.job.batch_size else source.size()
                self._rounds = -(-len(source) // self.job.accumulate)
                if not self._own.is_behind:
                    self._schedules = [Schedules(optimizer, before, len(source)) for optimizer in optimizers]
        if self.job.places > 1 and (source is None or not source.spec.examples):
            self._fingerprint = InputFingerprint(models, self._padding_check.on_batch)
        result: list[Any] = []
        for thing in things:
            if isinstance(thing, LRScheduler):
                result.append(PreparedScheduler(thing, lambda: self._due))
            else:
                result.append(ready.get(id(thing), thing))
        self.on_prepared(go)
        return result[0] if len(result) == 1 else tuple(result)

    def apply_batch_size(self, loader: Any) -> Any:
        """Return the training loader with the job's `batch_size`, for integrations that shard it without `prepare`.

        Raises:
            DataError: The job sets a batch size, and the loader has none that can be changed.
        """
        loader, self._has_sized_loader = resized(loader, self.job.batch_size), True
        self._log.write("loader", batch_size=batch_size_of(loader))
        return loader

    def _join(
        self, model: nn.Module, optimizers: Sequence[torch.optim.Optimizer], loader: Any, data: m.DataSpec
    ) -> m.Go:
        """Get all ready that a step needs, and take part."""
        self._exchange = self._exchange.for_optimizers(model, optimizers)
        is_independent = self._exchange.optimizer_home == "independent"
        self._client.place.values = OfExchange(self._exchange, self._return)
        self._own.join(self._exchange, model, optimizers, loader, Steps(self))
        with following_weights(optimizers if is_independent else ()):
            go = self._exchange.join(model, optimizers, data, self._drawn.foresee)
        self._drawn.stopped = go.stop
        self._model = model
        spec, named, embeddings = self._exchange.spec, dict(model.named_parameters()), find_embeddings(model)
        for part in range(len(optimizers)):
            own = {t.name: named[t.name] for t in spec.tensors if t.part == part and t.group != FROZEN}
            self._tables.append(Tables([embeddings[table.name] for table in spec.tables if table.part == part]))
            self._windows.append(Window(own, self._tables[part]))
        self._drawn.watch([window.gradients for window in self._windows])
        refuse_others(model)
        if self.job.on_nan == "skip":
            self._averages = Averages(model, [buffer.name for buffer in spec.buffers])
        self._clipper.watch(model, is_independent)
        if self.job.places > 1:
            clipping.watch(model, self._clipper)
        if self.rank == 0:
            self._log.write("model", spec=self._exchange.spec, data=data)
            if (pretrained := describe_pretrained(model)) is not None:
                self._log.write("pretrained", model=pretrained)
        self._meter.ready()
        return go

    def _return(self) -> None:
        """Take part again after this worker was taken for lost, with nothing in hand: that is others' now."""
        if self._model is not None:
            for window in self._windows:
                window.clear()
            self._micro = 0
            self._drawn.lose()
        if (go := self._exchange.come_back()) is not None:
            self._drawn.stopped = go.stop

    def epochs(self, *bounds: int) -> Iterator[int]:
        """As `range(10)` or `range(1, 11)`; but where the run goes on from a cut, it begins with the epoch that was
        under way then. With `range` the loop goes through the earlier ones too: there is no batch in them, and what the
        script does after each is done again."""
        epochs = range(*bounds)
        self._epochs = len(epochs)
        for epoch in epochs:
            if self._loader is None or not self._loader.skip():
                yield epoch

    def expect_steps(self, steps: int) -> None:
        """State the length of the run, which `every="auto"` needs if the loop does not use `epochs`.

        Args:
            steps: The number of optimizer steps that each worker will make.

        Raises:
            JobError: `steps` is not positive.
        """
        if not steps >= 1:
            raise JobError(f"expect_steps({steps})", "give each worker's number of optimizer steps, 1 or more")
        self._expected_steps = int(steps)

    def keep(self, name: str, thing: Kept) -> Kept:
        """Have `thing` saved with the run, and as it was when the run goes on (`train --resume`); gives it back. It has
        `state_dict()` and `load_state_dict()`, or is a dict. Schedules of the learning rate, GradScalers and averaged
        models are kept without that.

        It is as it was when the loop comes to the first new batch. Raises ModelError for what has no state, and
        SaveError for a state that is no plain data."""
        self._own.keep(name, thing)
        return thing

    # The step ---------------------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def accumulate(self) -> Iterator[None]:
        """Around one micro-batch: forward, backward, `optimizer.step()`, `optimizer.zero_grad()`. Each `job.accumulate`
        micro-batches, and where the data ends, make one contribution, equal to that of the one big batch: the
        micro-batches' gradients are weighted by their examples, so do not divide the loss yourself."""
        self._micro += 1
        self._due = self._micro >= self.job.accumulate or self._drawn.last
        self._window_open = True
        try:
            yield
            if self._due:
                self._close_windows()  # of which the last micro-batch was left out
        finally:
            self._window_open = False
            if self._due:
                self._micro = 0
            self._due = True

    def _close_windows(self) -> None:
        """Make the steps of windows that are still open."""
        self._window_open = self._due = True
        for part, window in enumerate(self._windows):
            if window.weight:
                self._stepped(part)
        self._window_open, self._micro = False, 0

    def _end_pass(self) -> None:
        """The loop over the loader has come to its end: others wait for what they have not heard of."""
        self._close_windows()
        self._give_rest()

    def _give_rest(self) -> None:
        """Exchange what steps have brought that others have not heard of."""

        def give() -> None:
            self._drawn.stopped = self._exchange.give_rest() or self._drawn.stopped

        self._client.hold(self._client.place.attempt(lambda: blocking(give), False))

    def weight(self, amount: float) -> None:
        """Say what this batch weighs among the others of its step (tokens, say), where that is not its leading
        dimension. Amounts given since the last `optimizer.step()` add up. Raises DataError when negative or not
        finite."""
        amount = float(amount)
        if not 0 <= amount < float("inf"):
            raise DataError(f"weight({amount})", "give the number of examples or tokens, 0 or more")
        self.record_weight(amount)

    def _record_weight(self, amount: float) -> None:
        self._padding_check.is_active = False
        self._drawn.say(amount)

    def clip_grad_norm_(self, parameters: Any, max_norm: float, norm_type: float = 2.0) -> torch.Tensor:
        """Clip the averaged gradient of the whole model to L2 norm `max_norm` in this step, as
        `torch.nn.utils.clip_grad_norm_` does in one process on the whole batch (and here too). The norm is that of this
        worker's own gradient until the step is made, and that of the average from then on. Raises ModelError when
        `parameters` omit some of an optimizer's, `max_norm` is not above 0, or another norm is asked for."""
        return self._clipper.by_norm(parameters, max_norm, norm_type)

    def clip_grad_value_(self, parameters: Any, clip_value: float) -> None:
        """Clamp each element of the averaged gradient to ±`clip_value` in this step, as
        `torch.nn.utils.clip_grad_value_` does. Raises ModelError as `clip_grad_norm_` does."""
        self._clipper.by_value(parameters, clip_value)

    def without_gradient(self) -> list[str]:
        """The names of the trained parameters that have no gradient now: they count as zero in this step. Raises
        ModelError before `prepare`."""
        if self._model is None:
            raise ModelError("without_gradient() before prepare()", "prepare the model first")
        return [name for name, p in self._model.named_parameters() if p.requires_grad and p.grad is None]

    def prefetch(self, embedding: Embedding, ids: Callable[[Any], Any]) -> None:
        """Ask for the rows of `embedding` that the next batch needs while this one is computed; `ids` gives them for a
        batch of the prepared loader, as in `worker.prefetch(model.users, lambda batch: batch[0])`. Values are the same:
        the servers answer once this step's update is made. Raises ModelError before `prepare`."""
        if self._loader is None:
            raise ModelError("prefetch() before prepare(), or without a loader", "prepare model and loader first")
        tables = next((tables for tables in self._tables if embedding in tables), None)
        if tables is None:
            raise ModelError("prefetch of an embedding that is not in the prepared model", "give one of its modules")
        self._loader.prefetchers.append(functools.partial(self._prefetch, tables, embedding, ids))

    def _prefetch(self, tables: Tables, embedding: Embedding, ids: Callable[[Any], Any], batch: Any) -> None:
        ends_window = self._micro + 1 >= self.job.accumulate
        tables.prefetch(embedding, ids(batch), 1 if ends_window else 0)

    def _stepped(self, part: int, left_out: bool = False) -> None:
        """An optimizer steps. Where this worker was taken for lost after the step had begun, it is discarded, and the
        next begins from the newest values."""
        self._exchange.wait()
        step = functools.partial(self._contribute, part, left_out)
        if self._client.hold(self._client.place.attempt(lambda: blocking(step), self._drawn.is_lost(part))):
            if self._loader is None:  # which else gives a better place: between the steps
                self._client.interrupts.take()
            return
        if grants := self._drawn.drop(part):
            self._client.tell(m.GiveBack(grants))
        self._tables[part].clear()
        self._exchange.drop(part)
        version = self.version
        self._end_step(part, 0.0, version, m.Go(self._step, version, discarded="taken for lost", stop=self.stopped))

    def _contribute(self, part: int, left_out: bool) -> None:
        """Make an optimizer's step with others, or keep the gradients of this micro-batch in its window. A step that a
        loss scaler has `left_out` has no gradients, and lets the others go on."""
        if self.stopped and not self._drawn.in_hand and part not in self._last:
            raise Stopped
        self._last.discard(part)
        self._meter.computed(self.job.slow.get(self.rank, 1.0))
        weight = self._drawn.weigh(part)
        if (contribution := self._gather(part, 0.0 if left_out else weight)) is None:
            self._meter.ready()
            return
        window = self._windows[part]
        if (joint := window.joint) is not None and contribution.weight > 0:
            on_bad = functools.partial(check_finite, self.job, self.rank, self._step)
            others = joint.gather(window, contribution.gradients, 0.0 if left_out else weight, on_bad)
            counted = 0.0 if others is None else contribution.weight
            contribution = dataclasses.replace(contribution, weight=counted, co_clipped=others or {})
        self._meter.now("sending", self._step)
        read, was_stopped = self.version, self.stopped
        if self._averages is not None:
            self._averages.mend()
        go = self._exchange.contribute(contribution)
        if joint is not None:
            joint.finish(window, go.norm)
        if self._averages is not None:
            self._averages.keep()
        if go.stop and not was_stopped:
            self._last = set(range(len(self._windows))) - {part}
        self._end_step(part, contribution.weight, read, go)

    def _gather(self, part: int, weight: float) -> Contribution | None:
        """What the step gives, with `every = 1`: its gradient. None where an accumulation window stays open."""
        window, gradients = self._windows[part], None
        if self._window_open and (not self._due or window.weight):
            window.fold(weight)
            if not self._due:
                return None
            gradients, weight = window.close()
        rows = self._tables[part].take() if weight > 0 else ()
        given = self._fingerprint.take() if self._fingerprint is not None else ""
        grants = tuple(self._drawn.grants)
        epoch = self._loader.epoch if self._loader is not None else 0
        at = max(self._exchange.steps[part], epoch * self._rounds)
        of = self._expected_steps or self._epochs * self._rounds
        return Contribution(part, weight, grants, gradients, rows, window.max_norm, window.max_value, given, at, of)

    def _end_step(self, part: int, weight: float, read: int, go: m.Go) -> None:
        """`read` is the version that the step's gradient was computed from."""
        self._windows[part].clear(go.norm)
        if self._schedules:
            self._schedules[part].stepped(max(self.job.accumulate, len(self._drawn.grants)))
        self._drawn.clear()
        self._drawn.stopped = self._drawn.stopped or go.stop
        epoch = self._loader.epoch if self._loader is not None else 0
        self._meter.stepped(
            self._log,
            step=self._step,
            epoch=epoch,
            weight=weight,
            version=read,
            staleness=go.staleness,
            discarded=bool(go.discarded),
            sent_s=self._client.sent_s,
            traffic=self._client.traffic(),
            cpu_s=self._client.cpu_s(),
            part=part,
        )
        self._padding_check.on_step()
        if weight and self._loader is not None:
            self._loader_check.on_step(self._loader.is_iterating)
        self._step += 1
        self._exchange.steps[part] += 1

    # Collectives ------------------------------------------------------------------------------------------------------

    @property
    def steps_locally(self) -> bool:
        """Whether each worker currently steps its own model between exchanges."""
        return self._exchange.steps_locally

    def synchronize(self) -> None:
        """Exchange pending local steps, and wait for the common weights. Every worker must call it at the same step."""
        if self._model is not None:
            self._give_rest()
            self._exchange.wait()
            if self.steps_locally:
                self._exchange.refresh()

    def all_gather(self, name: str, value: Any = None, timeout_s: float = 1800.0) -> dict[int, Any]:
        """Exchange a small value with all workers. Every worker must call it at the same step, or before `prepare`.

        Args:
            name: Identifies the call. It must be the same on all workers.
            value: A number, a string or None, or a list or dict of them.
            timeout_s: How long to wait for the others.

        Returns:
            The value of each worker that is still in the run, by rank.

        Raises:
            ScriptError: Another worker is in a call with another name, or the value is not plain data.
            TimedOut: A worker did not make the call in time.
            WorkerLost: This worker has not called `prepare`, and the others are already training.
        """
        return all_gather(self._client, name, value, timeout_s)

    # Evaluating and logging -------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def evaluate(self) -> Iterator[None]:
        """Evaluate the newest version, the same cut on all servers: in eval mode, without gradients. The others do not
        take this worker for lost meanwhile, however long it lasts. Raises ModelError in an open accumulation window."""
        if self._model is None:
            raise ModelError("evaluate() before prepare()", "prepare the model first")
        if any(window.weight for window in self._windows):
            raise ModelError(
                "evaluate() in an open accumulation window", "evaluate after the window's last micro-batch"
            )
        self._meter.evaluating(self._step)
        training = [module for module in self._model.modules() if module.training]
        self._model.eval()
        try:
            with self._exchange.newest(), torch.no_grad():
                yield
        finally:
            for module in training:
                module.training = True
            self._meter.ready()

    def log(self, **values: Any) -> None:
        """Record values of this step (floats or tensors of one element); `loss` is what the progress line and the
        curves show."""
        if self._own.is_behind:
            return  # it was logged before the run was resumed
        plain = {
            key: float(value.detach()) if isinstance(value, torch.Tensor) else float(value)
            for key, value in values.items()
        }
        epoch = self._loader.epoch if self._loader is not None else 0
        self._log.write("log", step=self._step, epoch=max(epoch, 0), values=plain)

    # The end ----------------------------------------------------------------------------------------------------------

    def stop(self) -> None:
        """End training well for all workers: the next step of each, this one too, is its last, where several optimizers
        take turns one of each. From then on `stopped` is true and loaders give no more batches. A worker that goes on
        all the same, with a step without a batch or another pass over its loader, leaves the train function there.
        Raises ModelError before `prepare`."""
        if self._model is None:
            raise ModelError("stop() before prepare()", "return from the train function instead")
        self._client.tell(m.Stop())

    @property
    def stopped(self) -> bool:
        """Whether training has ended, by this worker's `stop()` or another's; under `bsp` at the same step for all."""
        return self._drawn.stopped

    def finish(self, failed: PacelineError | None = None, early: bool = False) -> bool:
        """Leave the run, well or because this worker has failed; True when it now holds the final values, to be saved:
        it is the last one, or the run ends with its failure."""
        if failed is None and not (early or self.stopped):
            self._own.check()
            self._loader_check.on_finish()
        if failed is None and self._model is not None:
            self._give_rest()
        self._meter.now("finished", self._step)
        if self._fingerprint is not None:
            self._fingerprint.close()
        self._own.finish()
        last = m.Finished(early) if failed is None else m.Failed(type(failed).__name__, failed.what, failed.fix)
        return self._client.hold(self._client.place.finish(last)).save

    def save(self, path: str | os.PathLike[str] | Folder | None = None, *, folder: Folder | None = None) -> None:
        """Write the model's state dict as safetensors. A crash leaves either the whole file or none.

        Args:
            path: The file to write. It gets the weights that this worker holds now.
            folder: The run folder, in place of `path`. paceline passes it to store the run's final weights.

        Raises:
            ModelError: The model is not prepared yet, or there is no destination.
            SaveError: The file cannot be written.
        """
        target = folder or path
        if self._model is None or target is None:
            raise ModelError("save() needs a prepared model and a path", "call worker.save(path) after prepare()")
        if not isinstance(target, Folder):
            self._exchange.wait()
            save_weights(self._model, Path(target), self.version)
            return
        with target.whole("model.safetensors") as file:
            save_weights(self._model, file, self.version, target.archived, upload=not target.is_local)
        self._client.tell(m.Saved())


class Steps:
    """How many steps a worker has made, as part of its own state."""

    def __init__(self, worker: Worker) -> None:
        self._worker = worker

    def state_dict(self) -> dict[str, Any]:
        return {"steps": self._worker._step, "by_part": list(self._worker._exchange.steps)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._worker._step = state["steps"]
        self._worker._exchange.steps[:] = state["by_part"]
