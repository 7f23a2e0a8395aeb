"""Run the script's `for batch in loader` over the loader that `prepare` has returned.

A *pass* is one such loop, and yields this worker's share of an epoch. `PreparedLoader.__iter__` starts it with
`training_pass`, which finds the epoch (`_begin`), yields the batches (`_yield_batches`), waits for the other workers
(`_wait_for_epoch_end`), and cleans up (`_leave`). Most sources get their batches from the *dispatcher* in the run's
coordinator. A *grant* is the id of such a batch: it either goes into an optimizer step, or must be given back.

When the script asks for a batch, its previous step is complete, with its schedulers and counters. So that is also where
the worker's state is captured for checkpoints, and reported for workers that join later (`_next`). A worker that enters
a run in progress *replays* its script: its passes are empty until it reaches the run's position (`_resume`).
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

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
"""Stands for no batch, since a loader may yield None."""


class UnsteppedTail(NamedTuple):
    """The end of an epoch that left gradients unused: the optimizer steps until then, and the epoch's batches."""

    steps: int
    read: int


class EpochIterator:
    """Runs this worker's passes over its loader. Each pass is one epoch, which ends together on all workers.

    A pass that is left before any batch was trained on, as in `next(iter(loader))`, is a *peek*. The next pass repeats
    its batches. With gradients disabled, a pass covers the whole data and does not involve the other workers.

    Ctrl-C can interrupt the script's dataset only if a method with `@runs_script` calls it.

    Args:
        source: Yields this worker's batches of an epoch.
        in_flight: Follows each batch into the optimizer step that uses it.
        meter: Measures the time spent loading.
        look_ahead: Whether steps accumulate gradients, and so must know which batch is an epoch's last.
        flush: Sends what this worker has yet to contribute, at the end of an epoch.
        collectives: Provides *fillers*: batches without weight, for a script that needs all workers in every step.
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
        self.epoch = -1
        """The epoch of the latest training pass."""
        self.is_evaluating = False
        """Whether the last pass was over the whole data."""
        self.paces_schedulers = True
        """Whether per-batch schedulers advance by `len(loader)` in an epoch, however many batches this worker takes."""

        self.observers: list[Callable[[Any], None]] = []
        """Called with each training batch before the loop receives it."""
        self.on_progress: Callable[[int, float | None, bool], None] = lambda *_: None
        """Called then too, with the arguments of `LoopProgress.on_batch`."""
        self.prefetchers: list[Callable[[Any], None]] = []
        """Called then too, but with the batch after it."""
        self.on_replayed_epoch: Callable[[], None] = lambda: None
        """Called when a pass will be empty, because the run has completed its epoch."""
        self.on_epoch_end: Callable[[], None] = lambda: None
        """Called when all workers have finished an epoch in which this one had batches."""
        self.loop_position: Callable[[bool], dict[str, Any]] = lambda _: {}
        """Returns the position of the script's own loops, given whether gradients are being accumulated."""

        self._client = client
        self._in_flight = in_flight
        self._meter = meter
        self._flush = flush
        self._collectives = collectives
        self._state = worker_state
        self._replay = worker_state.replay
        self._entry = RunEntry(client, worker_state, source, self._paced_batches)
        self._training_phase = client.protocol.training_phase
        """The call of `prepare` to which this loader belongs."""

        self._current_pass: object = None
        """Identifies the open training pass, if there is one."""
        self._is_over = True
        """Whether `epoch` has ended for this worker."""
        self._read = 0
        """The batches of the epoch that the loop is done with."""
        self._look_ahead = look_ahead
        self._reads_ahead = look_ahead
        """Whether this pass draws each batch one step early, for `look_ahead` or for the `prefetchers`."""
        self._lookahead_rng: rng_state.States = {}
        """If so, and if the run saves checkpoints: the random states from before the latest draw."""
        self._peeks = 0
        """The number of peeks directly before this pass."""
        self._early_peeks = Peeks()
        """The script's lines that peeked before the first epoch."""
        self._retries = script_loops.RetryDetector()
        self._counts_epochs = False
        """Whether the script uses `worker.epochs`, so that its schedules are meant to end with the data."""
        self._reported: tuple[int, int] | None = None
        """The epoch and step count of the last progress report."""
        self._unstepped_tail: UnsteppedTail | None = None
        self._carried_at = -1
        """The `steps` of the last such tail. No checkpoint holds those gradients, so it awaits the next step."""

        # The loader's own state and its sampler's are followed only if they may be saved or restored.
        source.bookmarks.is_recording = worker_state.saves
        position = self._replay.position
        if worker_state.saves or position is not None:
            source.sampler_state.track((position or {}).get("sampler"))

    @property
    def is_iterating(self) -> bool:
        """Whether a training pass is under way."""
        return self._current_pass is not None

    # Passes -----------------------------------------------------------------------------------------------------------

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
            # `len(loader)` stays the whole length, for the script to divide by, unless a training pass continues.
            self.is_evaluating = self._current_pass is None

    def training_pass(self) -> Iterator[Any]:
        """End the previous pass, and yield this worker's share. Raises Stopped if training has ended."""
        if self._training_phase != self._client.protocol.training_phase:
            what = "this loader belongs to a training phase that has ended"
            raise DataError(what, "pass it to the new call of prepare(), and use the loader that this returns")
        if self._state.is_replaying:
            script_loops.check_no_library_loop()
            # A line that only peeked in the original run needs a batch again, and must not count as an epoch.
            if self.epoch < 0 and self._early_peeks.is_replayed(self._replay.position.get("peeks", ())):
                yield from self.source.unsharded()
                return
        self._open_training_pass()
        this_pass = object()
        self._current_pass = this_pass
        was_read = False
        try:
            while not self._is_over:  # This repeats if the worker gets another's batch while it waits.
                for batch in self._yield_batches():
                    was_read = True
                    yield batch
                    if self._current_pass is not this_pass:
                        raise DataError(
                            "two passes over the prepared loader are open at once",
                            "finish one before the other, or prepare a loader that yields both batches",
                        )
                # A split worker has several processes, which must agree on what the loop has done with its batches.
                self._in_flight.pool("the end of the loader")
                # A loop that draws several batches before it computes them may still hold some. The epoch then stays
                # open until this worker has stepped.
                if self._in_flight.has_short_window:
                    return
                self._wait_for_epoch_end()
            if was_read and not self._in_flight.is_used and not self._in_flight.stopped:
                self._warn_partial_evaluation()
        finally:
            if self._current_pass is this_pass:  # Otherwise a later pass has already cleaned up after this one.
                self._leave()

    def _open_training_pass(self) -> None:
        """Move to the epoch of the pass that the script has started."""
        self._begin()
        if self.epoch == 0:
            self._early_peeks.on_first_epoch()
        # A loop that reopens the loader whenever `next()` fails would crash on a second empty pass. It counts steps and
        # not epochs, so the replay can skip all completed epochs at once.
        if self._is_over and self._retries.is_retry():
            while self._is_over:
                self._begin()
        if self._is_over:
            self.on_replayed_epoch()
        else:
            pace.reset(self.epoch, share=self._paced_batches())

    def _begin(self) -> None:
        """Clean up after the previous pass, and determine this pass's epoch. A replayed epoch is over at once."""
        if self._in_flight.stopped:
            raise Stopped
        self._in_flight.pool("the start of an epoch")
        if self._current_pass is not None:  # The script still holds the iterator of the previous pass.
            self._leave()
        self._warn_unstepped_tail()

        # If the previous pass was a peek, the epoch stays the same, and this worker gets those batches again.
        is_new = self._is_over or self._in_flight.is_used
        self._peeks = 0 if is_new else self._peeks + 1
        self._give_back(self._in_flight.grants.release(), skip=is_new or self._peeks > MAX_PEEKS)
        self._in_flight.begin_pass()
        if is_new:
            self.epoch += 1
        self.is_evaluating = False
        self._entry.before_pass(self.epoch)
        self._is_over = self._is_completed(self.epoch)
        self._read = 0

        follows_early_peek = self._peeks > 0 and self.epoch == 0
        if follows_early_peek and self._replay.position is None:
            self._state.forget_peek()
        self._state.begin_pass()
        if self._is_over:
            self.source.skip_epoch(self.epoch)
            self._state.skip_epoch()
        elif is_new and self.epoch == 0:
            self._state.checkpointer.check_serializable()

    def _is_completed(self, epoch: int) -> bool:
        """Return whether the script is replaying, and the run is already past this epoch."""
        return self._state.is_replaying and bool(epoch < self._replay.position["epoch"])

    def _wait_for_epoch_end(self) -> None:
        """Wait until all workers have finished the epoch, or a batch is reassigned to this one."""
        self._flush()
        self._report(self.epoch, self._read, is_exhausted=True)
        if self._in_flight.has_unused_gradients:
            self._unstepped_tail = UnsteppedTail(steps=self._in_flight.steps, read=self._read)
            self._carried_at = self._in_flight.steps
        self._is_over = self._in_flight.stopped
        if not self._is_over:
            # The epoch cannot end while this worker holds a grant.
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

    def _leave(self) -> None:
        """Return the unread batches when the loop finishes or breaks."""
        self._current_pass = None
        self._state.end_pass()
        self._collectives.end_pass()
        pace.reset()
        self._client.return_batches(self.source.pop_unread_grants())
        self._in_flight.leave_pass()
        # A `break` after some training ends the epoch for this worker. A peek leaves it open.
        if not self._is_over and self._in_flight.is_used:
            self._is_over = True
            self._client.send(m.LeaveEpoch(self.epoch))

    def _give_back(self, grants: tuple[int, ...], skip: bool) -> None:
        """Return batches to the dispatcher. It gives them to this worker again, unless it is to `skip` them."""
        if grants:
            self._client.send(m.ReturnBatches(grants, skip=skip))

    def _paced_batches(self) -> int:
        """Return the number of batches by which schedulers advance in an epoch, or 0 if they are not paced."""
        with contextlib.suppress(TypeError):  # The source may have no length.
            return len(self.source) if self.paces_schedulers else 0
        return 0

    # Batches ----------------------------------------------------------------------------------------------------------

    def _yield_batches(self) -> Iterator[Any]:
        """Record and yield each batch that the source has for now."""
        reads_ahead = self._look_ahead or bool(self.prefetchers)
        self._reads_ahead = reads_ahead
        length = 0
        with contextlib.suppress(TypeError):  # The source may have no length.
            length = self.source.unsharded_len()
        batches = self._open_source()
        batch = self._resume(batches) if self._state.is_replaying else self._next(batches)
        while batch is not NOTHING and not self._in_flight.stopped:
            ahead = self._next(batches, self._lookahead_rng) if reads_ahead else NOTHING
            is_filler = isinstance(batch, Filler)
            grant, examples = (None, 0) if is_filler else self.source.pop_grant()
            # If this worker has timed out and rejoined, the batches that it had drawn before belong to others.
            if self._client.protocol.owns_batch(grant):
                self._in_flight.is_last = self._look_ahead and ahead is NOTHING
                batch = self._in_flight.receive(_unmarked(batch), examples, grant, self.source.order_digest)
                self._in_flight.weigher.is_filler = is_filler
                self._before_batch(batch, ahead, length=length, is_filler=is_filler)
                yield batch
                self._after_batch()
            self._read += 1
            batch = ahead if reads_ahead else self._next(batches)

    def _before_batch(self, batch: Any, ahead: Any, length: int, is_filler: bool) -> None:
        """Announce the batch that the loop is about to get. `length` is that of the unsharded loader, or 0."""
        for observe in self.observers:
            observe(batch)
        share_of_epoch = self.source.share_read(self._read + 1, length) if length else None
        is_common_epoch = isinstance(self.source, DispatchedSource)
        self.on_progress(self.epoch, share_of_epoch, is_common_epoch)
        if ahead is not NOTHING:
            for prefetch in self.prefetchers:
                prefetch(_unmarked(ahead))
        # When workers join or leave, an epoch has fewer or more steps. Schedules that end with the data must follow.
        pace.on_batch(self.source.speed if self._counts_epochs else 1.0)
        self._collectives.before_batch(is_filler)

    def _after_batch(self) -> None:
        """Record that the loop has run its body, and asks for another batch."""
        self._collectives.after_batch(lambda: self._in_flight.is_used)
        self._replay.after_batch()
        self._in_flight.after_batch()
        self._client.raise_if_interrupted()
        self._give_back(self._in_flight.grants.pop_skipped(), skip=True)

    @runs_script
    def _open_source(self) -> Iterator[Any]:
        """Return the source's batches for this pass. At the end of a replay, they start at the run's position."""
        with self._meter.loading():
            if self._state.is_replaying:
                position = self._replay.position
                self.source.start.rewind(self.epoch, position)  # The epoch's shuffle must repeat.
                self.source.bookmarks.resume_from(position.get("bookmark"))
                self._read = position["read"]
                pace.reset(self.epoch, share=self._paced_batches(), read=self._read)
                return self.source.resume(self.epoch, position["read"], position["source"])
            # Whoever continues this epoch after an interruption needs the random states from before its shuffle.
            may_be_continued = self._state.is_tracked or self._replay.position is not None
            if self._read == 0 and may_be_continued:
                self.source.start.record(self.epoch, self.source.is_open(self.epoch))
            return self.source.draw(self.epoch)

    def _resume(self, batches: Iterator[Any]) -> Any:
        """Restore the worker state, and return the first batch after the saved position."""
        try:
            script_loops.check_counters(self._replay.position.get("loops", {}))
        except PacelineError as error:
            if not self._replay.is_joining:
                raise
            notice(str(error))  # An error would end the run for the other workers too.
        ahead_rng = self._replay.position["ahead"]
        if ahead_rng is None:
            self._state.restore()
            return self._next(batches)
        # The saved run had already drawn this batch when it captured its state. So the draw is repeated with the random
        # states that it had, and the state is restored afterwards.
        rng_state.restore(ahead_rng)
        batch = self._next(batches)
        self._state.restore()
        return batch

    @runs_script
    def _next(self, batches: Iterator[Any], ahead_rng: rng_state.States | None = None) -> Any:
        """Draw a batch, or return NOTHING. Between two steps, first report the progress and capture a due checkpoint.

        Args:
            batches: The result of `_open_source`.
            ahead_rng: Is given if an earlier batch has been drawn, but not yet yielded. It has the random states from
                before that draw.
        """
        checkpointer = self._state.checkpointer
        checkpointer.flush_if_final()
        drawn = self._read if ahead_rng is None else self._read + 1
        snapshot = None
        keep_step_start: Callable[[], None] = keep_nothing
        # An unfinished step is repeated after a resume or a failure, so the state must not have counted its batches.
        if self._in_flight.is_between_steps:
            is_reported = self._reported == (self.epoch, self._in_flight.steps)
            if not is_reported and self._state.needs_step_report():
                self._report(self.epoch, self._read)
            carries_gradients = self._carried_at == self._in_flight.steps
            if not carries_gradients:
                # With this copy, a worker of several machines can still save if it loses one in the coming step.
                keep_step_start = checkpointer.copy_step_start(lambda: self._position(ahead_rng), self.source, drawn)
                if checkpointer.is_due:
                    snapshot = checkpointer.snapshot(self._position(ahead_rng))

        if self._reads_ahead:
            self._lookahead_rng = rng_state.states() if self._state.saves else {}
        with self._meter.loading():
            batch = next(batches, NOTHING)
            if batch is NOTHING:
                batch = self._collectives.draw_filler(self.source, drawn) or NOTHING
        self._meter.dispatch_s = self.source.dispatch_s
        # Without a batch, the copies are dropped, and the checkpoint moves to the next epoch. If a run resumed here,
        # the script's code after the epoch would lack the variables of the last batch.
        if batch is NOTHING:
            return NOTHING
        keep_step_start()
        if snapshot is not None:
            checkpointer.submit(snapshot)
        return batch

    # The loop's position ----------------------------------------------------------------------------------------------

    def _position(self, ahead_rng: rng_state.States | None) -> dict[str, Any]:
        """Return the loop's position, as checkpoints store it. `Replay` describes the keys."""
        position = {
            "epoch": self.epoch,
            "read": self._read,
            "source": self.source.position(),
            "ahead": ahead_rng,
            "bookmark": self.source.bookmark(self.epoch, self._read),
            "sampler": self.source.sampler_state.state_dict(),
            "began": self.source.start.random,
            "start": self.source.start.state_dict(),
        }
        return position | self._script_position()

    def _script_position(self) -> dict[str, Any]:
        """Return the lines at which the script has peeked, and the counters of its own loops."""
        return {"peeks": self._early_peeks.sites} | self.loop_position(self._in_flight.has_unused_gradients)

    def _report(self, epoch: int, read: int, is_exhausted: bool = False) -> None:
        """Send a progress report, from which a restarted or late worker can enter the run."""
        if not self._state.can_report:
            return
        # A report from between two epochs does not replace the one before the first batch, at the same step count.
        self._reported = None if read == BEFORE_EPOCH else (epoch, self._in_flight.steps)
        # The dispatcher itself knows which of its batches remain.
        source_position = None if isinstance(self.source, DispatchedSource) else self.source.position()
        position = {"epoch": epoch, "read": read, "source": source_position} | self._script_position()
        self._entry.report(position, is_exhausted)

    # For `worker.epochs` and `worker.steps` ---------------------------------------------------------------------------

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
        if not self._is_completed(self.epoch + 1):
            return False
        self._begin()
        return True

    # Warnings ---------------------------------------------------------------------------------------------------------

    def _warn_partial_evaluation(self) -> None:
        """Warn after a pass without training, because the script probably meant to evaluate on the whole data."""
        with contextlib.suppress(TypeError):  # The source may have no length.
            if len(self.source) < self.source.unsharded_len():
                notice(
                    "a pass over the prepared loader trained nothing, and each worker saw only its "
                    "shard. To evaluate on the whole data, iterate under torch.no_grad()"
                )

    def _warn_unstepped_tail(self) -> None:
        """Warn if no step used the last batches of the previous pass. One process might have stepped on them."""
        tail = self._unstepped_tail
        self._unstepped_tail = None
        if tail is None or tail.steps != self._in_flight.steps:  # The script may have stepped after its loop.
            return
        if tail.steps == 0 and self._replay.position is None:
            notice(
                "no optimizer.step() in a whole epoch: nothing was trained so far. Manual updates "
                "of parameters are not averaged: use an optimizer"
            )
            return
        with contextlib.suppress(TypeError):  # The source may have no length.
            length = len(self.source)
            if tail.read != length:
                notice(
                    f"this worker got {tail.read} batches in an epoch, but len(loader) is {length}, and no "
                    "optimizer.step() used the last ones. Instead of counting batches, set `accumulate` in the "
                    "job and use `with worker.accumulate():`"
                )


def _unmarked(batch: Any) -> Any:
    """Return the batch itself, also if it is marked as a filler."""
    return batch.batch if isinstance(batch, Filler) else batch
