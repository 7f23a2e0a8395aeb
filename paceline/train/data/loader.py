"""The loader that `prepare` returns. A pass over it yields this worker's share of an epoch."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch.utils.data import DataLoader

from paceline.artifacts.events.time_breakdown import Meter
from paceline.errors import DataError, PacelineError, Stopped
from paceline.exchange.client.connection import Client
from paceline.exchange.client.interrupts import runs_script
from paceline.log import notice
from paceline.protocol import messages as m
from paceline.train import rng_state
from paceline.train.data.batch_sources import BatchSource
from paceline.train.data.dispatched_source import DispatchedSource
from paceline.train.data.in_flight_batches import InFlightBatches
from paceline.train.data.loader_views import LoaderView
from paceline.train.data.run_entry import BEFORE_EPOCH, RunEntry
from paceline.train.data.script_collectives import Filler, ScriptCollectives
from paceline.train.resume import script_loops
from paceline.train.resume.checkpointer import keep_nothing
from paceline.train.resume.peeks import Peeks
from paceline.train.resume.worker_state import WorkerState
from paceline.train.scheduler_pace import pace

MAX_PEEKS = 10
"""After this many consecutive passes without training, their batches are skipped, to avoid an infinite loop."""

NOTHING = object()


class EpochIterator:
    """Runs this worker's passes over its loader. Each pass is one epoch, which ends together on all workers.

    A pass that is left before any batch was trained on is a peek, and the next pass repeats its batches. With gradients
    disabled, a pass covers the whole data and does not involve the other workers.
    """

    def __init__(
        self,
        source: BatchSource,
        client: Client,
        in_flight: InFlightBatches,
        meter: Meter,
        look_ahead: bool,
        flush: Callable[[], None],
        worker_state: WorkerState,
        collectives: ScriptCollectives,
    ) -> None:
        self.source = source
        self._collectives = collectives
        source.bookmarks.is_recording = worker_state.saves
        if worker_state.saves or worker_state.replay.position is not None:
            source.sampler_state.track((worker_state.replay.position or {}).get("sampler"))
        self.epoch = -1
        self.prefetchers: list[Callable[[Any], None]] = []
        self.on_replayed_epoch: Callable[[], None] = lambda: None
        self.on_epoch_end: Callable[[], None] = lambda: None
        """Called when all workers have finished an epoch in which this one had batches."""
        self.observers: list[Callable[[Any], None]] = []
        """Called with each training batch before the loop receives it."""
        self.on_progress: Callable[[int, float | None, bool], None] = lambda *_: None
        """Called then too, with the arguments of `LoopProgress.on_batch`."""
        self.is_evaluating = False
        """Whether the last pass was over the whole data."""
        self.loop_position: Callable[[bool], dict[str, Any]] = lambda _: {}
        """Returns the position of the script's own loops, given whether gradients are being accumulated."""
        self._early_peeks = Peeks()
        self._retries = script_loops.RetryDetector()
        self._client = client
        self._training_phase = client.protocol.training_phase
        self._in_flight = in_flight
        self._meter = meter
        self._look_ahead = self._reads_ahead = look_ahead
        self._flush = flush
        self._state = worker_state
        self._entry = RunEntry(client, worker_state, source, self._share)
        self._reported: tuple[int, int] | None = None
        """The epoch and step count of the last progress report."""
        self._counts_epochs = False
        """Whether the script uses `worker.epochs`, so that its schedules are meant to end with the data."""
        self.paces_schedulers = True
        self._read = 0
        self._lookahead_rng: rng_state.States = {}
        self._current_pass: object = None
        self._is_over = True
        self._peeks = 0
        self._unstepped_tail = -1, 0
        """The step and batch counts of an epoch that ended with unused gradients."""
        self._carried_at = -1
        """The step count of the last such epoch. No checkpoint holds those gradients, so it awaits the next step."""

    @property
    def is_iterating(self) -> bool:
        """Whether a training pass is under way."""
        return self._current_pass is not None

    @runs_script
    def evaluation_pass(self) -> Iterator[Any]:
        """Yield the whole data."""
        self.is_evaluating = True
        batches = iter(self.source.unsharded())
        try:
            for batch in batches:
                self._in_flight.is_evaluating = True
                yield batch
        finally:
            self._in_flight.is_evaluating = False
            self.is_evaluating = self._current_pass is None

    def training_pass(self) -> Iterator[Any]:
        """End the previous pass, and yield this worker's share. Raises Stopped if training has ended."""
        if self._training_phase != self._client.protocol.training_phase:
            what = "this loader belongs to a training phase that has ended"
            raise DataError(what, "pass it to the new call of prepare(), and use the loader that this returns")
        if self._state.is_replaying:
            script_loops.check_no_library_loop()
            if self.epoch < 0 and self._early_peeks.is_replayed(self._state.replay.position.get("peeks", ())):
                yield from self.source.unsharded()
                return
        self._begin()
        if self.epoch == 0:
            self._early_peeks.on_first_epoch()
        if self._is_over and self._retries.is_retry():
            while self._is_over:
                self._begin()
        if self._is_over:
            self.on_replayed_epoch()
        else:
            pace.reset(self.epoch, self._share())
        token = self._current_pass = object()
        was_read = False
        try:
            while not self._is_over:
                for batch in self._yield_batches():
                    was_read = True
                    yield batch
                    if self._current_pass is not token:
                        raise DataError(
                            "two passes over the prepared loader are open at once",
                            "finish one before the other, or prepare a loader that yields both batches",
                        )
                self._in_flight.pool("the end of the loader")
                if self._in_flight.has_short_window:
                    return  # the epoch stays open until this worker has stepped
                self._wait_for_epoch_end()
            if was_read and not self._in_flight.is_used and not self._in_flight.stopped:
                self._warn_partial_evaluation()
        finally:
            if self._current_pass is token:
                self._leave()

    def _share(self) -> int:
        """Return the number of batches by which schedulers advance in an epoch, or 0 if they are not paced."""
        with contextlib.suppress(TypeError):  # no len()
            return len(self.source) if self.paces_schedulers else 0
        return 0

    def _warn_partial_evaluation(self) -> None:
        with contextlib.suppress(TypeError):  # no len()
            if len(self.source) < self.source.unsharded_len():
                notice(
                    "a pass over the prepared loader trained nothing, and each worker saw only its "
                    "shard. To evaluate on the whole data, iterate under torch.no_grad()"
                )

    def _warn_unstepped_tail(self) -> None:
        """Warn if no step used the last batches of the previous pass. One process might have stepped on them."""
        (steps, read), self._unstepped_tail = self._unstepped_tail, (-1, 0)
        if steps != self._in_flight.steps:
            return
        if not steps and self._state.replay.position is None:
            notice(
                "no optimizer.step() in a whole epoch: nothing was trained so far. Manual updates "
                "of parameters are not averaged: use an optimizer"
            )
            return
        with contextlib.suppress(TypeError):  # no len()
            if read != (length := len(self.source)):
                notice(
                    f"this worker got {read} batches in an epoch, but len(loader) is {length}, and no "
                    "optimizer.step() used the last ones. Instead of counting batches, set `accumulate` in the "
                    "job and use `with worker.accumulate():`"
                )

    def _begin(self) -> None:
        """Clean up after the previous pass, and determine this pass's epoch."""
        if self._in_flight.stopped:
            raise Stopped
        self._in_flight.pool("the start of an epoch")
        if self._current_pass is not None:
            self._leave()
        self._warn_unstepped_tail()
        is_new = self._is_over or self._in_flight.is_used
        self._peeks = 0 if is_new else self._peeks + 1
        self._give_back(self._in_flight.grants.release(), skip=is_new or self._peeks > MAX_PEEKS)
        self._in_flight.begin_pass()
        self.epoch += is_new
        self.is_evaluating = False
        self._entry.before_pass(self.epoch)
        self._is_over = self._state.is_replaying and self.epoch < self._state.replay.position["epoch"]
        self._read = 0
        if self._peeks and self.epoch == 0 and self._state.replay.position is None:
            self._state.forget_peek()
        self._state.begin_pass()
        if self._is_over:
            self.source.skip_epoch(self.epoch)
            self._state.skip_epoch()
        elif is_new and self.epoch == 0:
            self._state.checkpointer.check_serializable()

    def _leave(self) -> None:
        """Return the unread batches when the loop finishes or breaks."""
        self._current_pass = None
        self._state.end_pass()
        self._collectives.end_pass()
        pace.reset()
        self._client.return_batches(self.source.pop_unread_grants())
        self._in_flight.leave_pass()
        if not self._is_over and self._in_flight.is_used:
            self._is_over = True
            self._client.send(m.LeaveEpoch(self.epoch))

    def _wait_for_epoch_end(self) -> None:
        """Wait until all workers have finished the epoch, or a batch is reassigned to this one."""
        self._flush()
        self._report(self.epoch, self._read, is_exhausted=True)
        if self._in_flight.has_unused_gradients:
            self._unstepped_tail = self._in_flight.steps, self._read
            self._carried_at = self._in_flight.steps
        self._is_over = self._in_flight.stopped
        if not self._is_over:
            self._give_back((*self._in_flight.grants.release(), *self.source.pop_unread_grants()), skip=True)
            with self._meter.loading():
                granted = self._client.run(self._client.protocol.wait_for_batch(self.epoch))
            if granted is not None:
                self.source.add_reassigned(granted)
                return
            self._is_over = True
            pace.finish_epoch()
            if self._read:
                self.on_epoch_end()
        self._in_flight.finish_pass()

    def _give_back(self, grants: tuple[int, ...], skip: bool) -> None:
        if grants:
            self._client.send(m.ReturnBatches(grants, skip))

    def _yield_batches(self) -> Iterator[Any]:
        """Record and yield each batch. Accumulation and prefetching need to read one batch ahead."""
        look_ahead = self._reads_ahead = self._look_ahead or bool(self.prefetchers)
        is_common, length = isinstance(self.source, DispatchedSource), 0
        with contextlib.suppress(TypeError):  # no len()
            length = self.source.unsharded_len()
        batches = self._draw()
        batch = self._resume(batches) if self._state.is_replaying else self._next(batches)
        while batch is not NOTHING and not self._in_flight.stopped:
            ahead = self._next(batches, self._lookahead_rng) if look_ahead else NOTHING
            is_filler = isinstance(batch, Filler)
            grant, examples = (None, 0) if is_filler else self.source.pop_grant()
            if self._client.protocol.owns_batch(grant):
                self._in_flight.is_last = self._look_ahead and ahead is NOTHING
                batch = self._in_flight.receive(_unmarked(batch), examples, grant, self.source.order_digest)
                self._in_flight.weigher.is_filler = is_filler
                for observe in self.observers:
                    observe(batch)
                share = self.source.share_read(self._read + 1, length) if length else None
                self.on_progress(self.epoch, share, is_common)
                if ahead is not NOTHING:
                    for prefetch in self.prefetchers:
                        prefetch(_unmarked(ahead))
                pace.on_batch(self.source.speed if self._counts_epochs else 1.0)
                self._collectives.before_batch(is_filler)
                yield batch
                self._collectives.after_batch(lambda: self._in_flight.is_used)
                self._state.replay.after_batch()
                self._in_flight.after_batch()
                self._client.raise_if_interrupted()
                self._give_back(self._in_flight.grants.pop_skipped(), skip=True)
            self._read += 1
            batch = ahead if look_ahead else self._next(batches)

    @runs_script
    def _draw(self) -> Iterator[Any]:
        """Open the source for this pass."""
        with self._meter.loading():
            if self._state.is_replaying:
                position = self._state.replay.position
                self.source.start.rewind(self.epoch, position)
                self.source.bookmarks.resume_from(position.get("bookmark"))
                self._read = position["read"]
                pace.reset(self.epoch, self._share(), self._read)
                return self.source.resume(self.epoch, position["read"], position["source"])
            if self._read == 0 and (self._state.is_tracked or self._state.replay.position is not None):
                self.source.start.record(self.epoch, self.source.is_open(self.epoch))
            return self.source.draw(self.epoch)

    def _resume(self, batches: Iterator[Any]) -> Any:
        """Restore the worker state, and return the first batch after the checkpoint."""
        try:
            script_loops.check_counters(self._state.replay.position.get("loops", {}))
        except PacelineError as error:
            if not self._state.replay.is_joining:
                raise
            notice(str(error))  # an error would end the run for the other workers too
        ahead = self._state.replay.position["ahead"]
        if ahead is None:
            self._state.restore()
            return self._next(batches)
        rng_state.restore(ahead)
        batch = self._next(batches)
        self._state.restore()
        return batch

    @runs_script
    def _next(self, batches: Iterator[Any], ahead: rng_state.States | None = None) -> Any:
        """Draw a batch. If a checkpoint is due, submit the worker state from before the draw.

        When reading ahead, `ahead` is the random state from before the current batch was drawn.
        """
        worker_state = self._state
        worker_state.checkpointer.flush_if_final()
        state = None
        keep_step_start: Callable[[], None] = keep_nothing
        # An unfinished step is repeated after a resume or a failure, so the state must not have counted its batches.
        if self._in_flight.is_between_steps:
            if self._reported != (self.epoch, self._in_flight.steps) and worker_state.needs_step_report():
                self._report(self.epoch, self._read)
            if self._carried_at != self._in_flight.steps:
                drawn = self._read + (ahead is not None)
                keep_step_start = worker_state.checkpointer.copy_step_start(
                    lambda: self._position(ahead), self.source, drawn
                )
                state = (
                    worker_state.checkpointer.snapshot(self._position(ahead))
                    if worker_state.checkpointer.is_due
                    else None
                )
        if self._reads_ahead:
            self._lookahead_rng = rng_state.states() if worker_state.saves else {}
        with self._meter.loading():
            batch = next(batches, NOTHING)
            if batch is NOTHING:
                batch = self._collectives.draw_filler(self.source, self._read + (ahead is not None)) or NOTHING
        self._meter.dispatch_s = self.source.dispatch_s
        if batch is NOTHING:
            return batch
        keep_step_start()
        if state is not None:
            worker_state.checkpointer.submit(state)
        return batch

    def _position(self, ahead: rng_state.States | None) -> dict[str, Any]:
        """Return the loop's position, as checkpoints store it."""
        start = self.source.start
        position = {"epoch": self.epoch, "read": self._read, "source": self.source.position(), "ahead": ahead}
        position["bookmark"] = self.source.bookmark(self.epoch, self._read)
        position["sampler"] = self.source.sampler_state.state_dict()
        return position | {"began": start.random, "start": start.state_dict()} | self._script_position()

    def _script_position(self) -> dict[str, Any]:
        return {"peeks": self._early_peeks.sites} | self.loop_position(self._in_flight.has_unused_gradients)

    def _report(self, epoch: int, read: int, is_exhausted: bool = False) -> None:
        if self._state.can_report:
            self._reported = None if read == BEFORE_EPOCH else (epoch, self._in_flight.steps)
            source = None if isinstance(self.source, DispatchedSource) else self.source.position()
            self._entry.report({"epoch": epoch, "read": read, "source": source} | self._script_position(), is_exhausted)

    def between_epochs(self) -> None:
        """Enter the run or report progress, before each epoch of `worker.epochs` and after its last."""
        self._counts_epochs = True
        if self._is_over and not self._in_flight.stopped:
            self._entry.before_epoch(self.epoch + 1)
            if self.epoch >= 0:
                self._report(self.epoch + 1, BEFORE_EPOCH)

    def skip_completed_epoch(self) -> bool:
        """Skip the next epoch and return True if the run has completed it."""
        self._entry.before_pass(self.epoch + 1)
        if not self._state.is_replaying or self.epoch + 1 >= self._state.replay.position["epoch"]:
            return False
        self._begin()
        return True


def _unmarked(batch: Any) -> Any:
    return batch.batch if isinstance(batch, Filler) else batch


class PreparedLoader(LoaderView):
    """A sharded loader with the attributes of the original. Each `for` loop over it is one epoch of all workers.

    `len()` is the number of batches if all workers take equally many. It is the unsharded length if gradients are
    disabled, or were in the last pass. `drop_last` drops a remainder that is smaller than the largest worker's batch.
    """

    _epochs: EpochIterator

    def __init__(self, epochs: EpochIterator) -> None:
        vars(self)["_epochs"] = epochs

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        loader = self._epochs.source.loader
        return loader.__class__ if isinstance(loader, DataLoader) else type(self)

    def __iter__(self) -> Iterator[Any]:
        return self._epochs.training_pass() if torch.is_grad_enabled() else self._epochs.evaluation_pass()

    def __len__(self) -> int:
        epochs = self._epochs
        is_whole = epochs.is_evaluating or not torch.is_grad_enabled()
        return epochs.source.unsharded_len() if is_whole else len(epochs.source)

    @property
    def _loader(self) -> Any:
        return self._epochs.source.loader

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._loader, name, value)


class PreparedIterator(PreparedLoader):
    """A sharded iterator. One that cannot restart, such as a generator, has one pass, even under `no_grad`."""

    def __init__(self, epochs: EpochIterator) -> None:
        super().__init__(epochs)
        vars(self).update(_pass=None, _is_single=not _is_restartable(epochs.source.loader))

    def __iter__(self) -> Iterator[Any]:
        if self._pass is None or not self._is_single:
            vars(self)["_pass"] = self._epochs.training_pass() if self._is_single else super().__iter__()
        return self

    def __next__(self) -> Any:
        return next(self._pass if self._pass is not None else iter(self)._pass)  # type: ignore[attr-defined]

    def __bool__(self) -> bool:
        return True


def _is_restartable(iterator: Iterator[Any]) -> bool:
    """Return whether `iter()` changes the iterator's attributes."""
    before = dict(getattr(iterator, "__dict__", {}))
    iter(iterator)
    after = getattr(iterator, "__dict__", {})
    return before.keys() != after.keys() or any(after[name] is not value for name, value in before.items())


def unwrap_loader(thing: Any) -> Any:
    """Return the script's loader inside a prepared one, and any other object as it is."""
    return thing._original if issubclass(type(thing), PreparedLoader) else thing


def wrap_loader(epochs: EpochIterator, original: Any = None) -> PreparedLoader:
    prepared = (PreparedIterator if isinstance(epochs.source.loader, Iterator) else PreparedLoader)(epochs)
    vars(prepared)["_original"] = original
    return prepared
