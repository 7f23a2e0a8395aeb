"""Run the script's `for batch in loader` over the loader that `prepare` has returned.

A *pass* is one such loop, and yields this worker's share of an epoch. `PreparedLoader.__iter__` starts it with
`training_pass`, which finds the epoch (`_begin`), yields the batches (`_yield_batches`), waits for the other workers
(`_wait_for_epoch_end`), and cleans up (`_leave`). Most sources get their batches from the *dispatcher* in the run's
coordinator. A *grant* is the id of such a batch: it either goes into an optimizer step, or must be given back.

A worker that resumes or joins a run *replays* its script: its passes are empty until it reaches the run's epoch.
`RunEntry` decides which epoch that is. `ResumableReader` saves and restores the position within an epoch.

The global `pace` makes per-batch schedulers take `len(loader)` steps in an epoch, however many batches a worker gets.
"""

import contextlib
import sys
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from paceline.client.connection import Client
from paceline.client.interrupts import runs_script
from paceline.errors import DataError, Stopped
from paceline.protocol import messages as m
from paceline.store.events.time_breakdown import Meter
from paceline.train.data.batch_sources import BatchSource
from paceline.train.data.dispatched_source import DispatchedSource
from paceline.train.data.in_flight_batches import InFlightBatches
from paceline.train.data.resumable_reader import NOTHING, ResumableReader
from paceline.train.data.run_entry import BEFORE_EPOCH, RunEntry
from paceline.train.data.script_collectives import Filler, ScriptCollectives
from paceline.train.resume import script_loops
from paceline.train.resume.peeks import Peeks
from paceline.train.resume.worker_state import WorkerState
from paceline.train.scheduler_pace import pace
from paceline.utils.log import notice

MAX_PEEKS = 10
"""After this many consecutive passes without training, their batches are skipped, to avoid an infinite loop."""


class UnsteppedTail(NamedTuple):
    """The end of an epoch that left gradients unused: the optimizer steps until then, and the epoch's batches."""

    steps: int
    read: int


class EpochIterator:
    """Runs this worker's passes over its loader. Each pass is one epoch, which ends together on all workers.

    A pass with gradients enabled is a *training pass*, whether or not the script trains in it. One that is left before
    any batch was trained on, as in `next(iter(loader))`, is a *peek*, and the next pass repeats its batches. A pass
    with gradients disabled is an *evaluation pass*: it covers the whole data, and does not involve the other workers.

    Ctrl-C can interrupt the script's dataset only if a method with `@runs_script` calls it.

    Args:
        source: Yields this worker's batches of an epoch.
        in_flight: Follows each batch into the optimizer step that uses it. It is `stopped` once training has ended.
        meter: Measures the time spent loading.
        look_ahead: Whether steps accumulate gradients, and so must know which batch is an epoch's last.
        flush: Sends what this worker has yet to contribute, at the end of an epoch.
        worker_state: Saves and restores the script's schedulers and variables, and knows whether it is replaying.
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
        """Whether `len(loader)` is that of the whole data, as it is from an evaluation pass to the next training."""
        self.paces_schedulers = True
        """Whether per-batch schedulers advance by `len(loader)` in an epoch, however many batches this worker takes."""

        self.keeps_scores = False
        """Whether replayed epochs get back their totals and best scores. A train function has `worker.epochs`."""

        self.observers: list[Callable[[Any], None]] = []
        """Called with each training batch before the loop receives it."""
        self.on_progress: Callable[[int, float | None, bool], None] = lambda *_: None
        """Called then too, with the epoch, the fraction of it that is read, and whether the dispatcher assigns it."""
        self.prefetchers: list[Callable[[Any], None]] = []
        """Called then too, but with the batch after it."""
        self.on_replayed_epoch: Callable[[], None] = lambda: None
        """Called when a pass will be empty, because the run has completed its epoch."""
        self.on_epoch_end: Callable[[], None] = lambda: None
        """Called when all workers have finished an epoch in which this one had batches."""
        self.on_pass: Callable[[], None] = lambda: None
        """Called when the script opens a training pass. It may skip completed epochs."""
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
        self._reader = ResumableReader(
            source,
            in_flight=in_flight,
            meter=meter,
            state=worker_state,
            entry=self._entry,
            collectives=collectives,
            batches_per_epoch=self._paced_batches,
            script_position=self._script_position,
        )
        self._training_phase = client.protocol.training_phase
        """The call of `prepare` to which this loader belongs."""

        self._current_pass: object = None
        """Identifies the open training pass, if there is one."""
        self._is_epoch_over = True
        """Whether `epoch` has ended for this worker."""
        self._marks_last_batch = look_ahead
        self._consecutive_peeks = 0
        """The number of peeks directly before this pass."""
        self._peeking_lines = Peeks()
        """The script's lines that peeked before the first epoch."""
        self._retries = script_loops.RetryDetector()
        self._uses_worker_epochs = False
        """Whether the script loops over `worker.epochs(n)`, so that its schedules are meant to end with the data."""
        self._unstepped_tail: UnsteppedTail | None = None
        self._replay.watch_counts()

    @property
    def is_iterating(self) -> bool:
        """Whether a training pass is under way."""
        return self._current_pass is not None

    @property
    def _has_started_with_run(self) -> bool:
        """Whether this worker has neither resumed from a checkpoint nor entered a run in progress."""
        return self._replay.position is None

    @property
    def _records_scores(self) -> bool:
        return self.keeps_scores and self._state.saves and not self._state.is_replaying

    def _has_trained_in_pass(self) -> bool:
        """Return whether an optimizer step has used a batch of the latest training pass, or the next step will."""
        return self._in_flight.is_training_pass

    def _agree_within_worker(self, place: str) -> None:
        """If this worker has several processes, make them agree on what the loop has done with its batches.

        All of them must be at this `place` in the script. For a worker that is one process, this does nothing.
        """
        self._in_flight.pool(place)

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
            # The flag outlasts the loop, because scripts then compute `total_loss / len(loader)`. Only an evaluation
            # inside a training pass clears it here, as that pass goes on.
            self.is_evaluating = self._current_pass is None

    def training_pass(self) -> Iterator[Any]:
        """End the previous pass, and yield this worker's share. Raises Stopped if training has ended."""
        if self._training_phase != self._client.protocol.training_phase:
            what = "this loader belongs to a training phase that has ended"
            raise DataError(what, "pass it to the new call of prepare(), and use the loader that this returns")
        if self._state.is_replaying:
            script_loops.check_no_library_loop()
            # A line that only peeked in the original run needs a batch again, and must not count as an epoch.
            if self.epoch < 0 and self._peeking_lines.is_replayed(self._replay.position.get("peeks", ())):
                yield from self.source.unsharded()
                return
        self._open_training_pass()
        is_resuming = self._state.is_replaying
        this_pass = object()
        self._current_pass = this_pass
        was_read = False
        is_exiting = sys.is_finalizing  # A script that exits with an open pass closes it when modules are gone.
        try:
            while not self._is_epoch_over:  # This repeats if the worker gets another's batch while it waits.
                for batch in self._yield_batches():
                    if is_resuming and not was_read:
                        yield from self._replay.dummies(batch, consumed=self._reader.read, length=self._length())
                    was_read = True
                    yield batch
                    if self._current_pass is not this_pass:
                        raise DataError(
                            "two passes over the prepared loader are open at once",
                            "finish one before the other, or prepare a loader that yields both batches",
                        )
                self._agree_within_worker("the end of the loader")
                # A loop that draws several batches before it computes them may still hold some, and waiting would give
                # those up. `_leave` ends the epoch for this worker instead. The dispatcher ends it for the others
                # once the coming step has used these batches.
                if self._in_flight.has_batches_left_to_compute:
                    return
                self._wait_for_epoch_end()
            self._in_flight.raise_if_cut_short()
            if self._records_scores:
                self._state.scores.record_end(self.epoch)
            if was_read and not self._has_trained_in_pass() and not self._in_flight.stopped:
                self._warn_partial_evaluation()
        finally:
            if self._current_pass is this_pass and not is_exiting():  # A later pass may have cleaned up already.
                self._leave()

    def _open_training_pass(self) -> None:
        """Move to the epoch of the pass that the script has started."""
        self.on_pass()
        self._begin()
        if self.epoch == 0:
            self._peeking_lines.on_first_epoch()
        # A replay would crash this loop with a second empty pass, so it skips all completed epochs at once:
        #     try: batch = next(batches)
        #     except StopIteration: batches = iter(loader); batch = next(batches)
        if self._is_epoch_over and self._retries.is_retry():
            while self._is_epoch_over:
                self._begin()
        if self._is_epoch_over:
            self.on_replayed_epoch()
            self._replay.on_empty_epoch()
            if self.keeps_scores:
                self._state.scores.replay(self.epoch, with_totals=True)
        else:
            if self._records_scores:
                self._state.scores.record_start(self.epoch)
            pace.reset(self.epoch, share=self._paced_batches())

    def _begin(self) -> None:
        """Clean up after the previous pass, and determine this pass's epoch. A replayed epoch is over at once."""
        if self._in_flight.stopped:
            raise Stopped
        self._agree_within_worker("the start of an epoch")
        if self._current_pass is not None:  # The script still holds the iterator of the previous pass.
            self._leave()
        self._warn_unstepped_tail()

        # If the previous pass was a peek, the epoch stays the same, and this worker gets those batches again.
        is_new_epoch = self._is_epoch_over or self._has_trained_in_pass()
        self._consecutive_peeks = 0 if is_new_epoch else self._consecutive_peeks + 1
        unused_grants = self._in_flight.grants.release()
        self._give_back(unused_grants, skip=is_new_epoch or self._consecutive_peeks > MAX_PEEKS)

        self._start_pass_at(self.epoch + 1 if is_new_epoch else self.epoch)
        self._record_initial_state()
        if self._is_epoch_over:
            self._skip_replayed_epoch()
        elif is_new_epoch and self.epoch == 0:
            # A state that cannot be saved should fail now, and not at the first checkpoint.
            self._state.checkpointer.check_serializable()

    def _start_pass_at(self, epoch: int) -> None:
        """Stand before the first batch of `epoch`, and find out whether a replay must skip it."""
        self._in_flight.begin_pass()  # From here on, `_has_trained_in_pass` is about the new pass.
        self.epoch = epoch
        self.is_evaluating = False
        # The run may have gone on during a replay, so its position is updated before it is compared with `epoch`.
        self._entry.before_pass(epoch)
        self._is_epoch_over = self._is_completed(epoch)
        self._reader.begin_pass(epoch)  # This sets `read`, its count of the pass's batches, to 0.

    def _record_initial_state(self) -> None:
        """Note the first values of the script's variables, because checkpoints save only those that the loop changes.

        A peek before training has noted them too early. The code since then was still setup, so they are noted anew.
        """
        follows_early_peek = self._consecutive_peeks > 0 and self.epoch == 0
        if follows_early_peek and self._has_started_with_run:
            self._state.forget_peek()
        self._state.begin_pass()

    def _skip_replayed_epoch(self) -> None:
        """Prepare for a pass without batches."""
        self.source.skip_epoch(self.epoch)  # The source may still shuffle, as later epochs depend on its random state.
        self._state.skip_epoch()  # PyTorch must not warn that the script steps its schedulers but not its optimizers.

    def _is_completed(self, epoch: int) -> bool:
        """Return whether the script is replaying, and the run is already past this epoch."""
        return self._state.is_replaying and bool(epoch < self._replay.position["epoch"])

    def _wait_for_epoch_end(self) -> None:
        """Wait until all workers have finished the epoch, or a batch is reassigned to this one."""
        self._flush()
        self._reader.report(self.epoch, self._reader.read, is_exhausted=True)
        if self._in_flight.has_unused_gradients:
            self._unstepped_tail = UnsteppedTail(steps=self._in_flight.steps, read=self._reader.read)
            self._reader.delay_checkpoints_until_next_step()
        self._is_epoch_over = self._in_flight.stopped
        if not self._is_epoch_over:
            # The epoch cannot end while this worker holds a grant.
            self._give_back((*self._in_flight.grants.release(), *self.source.pop_unread_grants()), skip=True)
            with self._meter.loading():
                granted = self._client.run(self._client.protocol.wait_for_batch(self.epoch))
            if granted is not None:
                self.source.add_reassigned(granted)
                return
            self._is_epoch_over = True
            pace.finish_epoch()
            if self._reader.read:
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
        if not self._is_epoch_over and self._has_trained_in_pass():
            self._is_epoch_over = True
            self._client.send(m.LeaveEpoch(self.epoch))

    def _give_back(self, grants: tuple[int, ...], skip: bool) -> None:
        """Return batches to the dispatcher. It gives them to this worker again, unless it is to `skip` them."""
        if grants:
            self._client.send(m.ReturnBatches(grants, skip=skip))

    def _paced_batches(self) -> int:
        """Return the number of batches by which schedulers advance in an epoch, or 0 if they are not paced."""
        return self._length() if self.paces_schedulers else 0

    def _length(self) -> int:
        """Return this worker's number of batches in an epoch, or 0 if the source has no length."""
        with contextlib.suppress(TypeError):
            return len(self.source)
        return 0

    # Batches ----------------------------------------------------------------------------------------------------------

    def _yield_batches(self) -> Iterator[Any]:
        """Record and yield each batch that the source has for now."""
        reads_ahead = self._marks_last_batch or bool(self.prefetchers)
        length = 0
        with contextlib.suppress(TypeError):  # The source may have no length.
            length = self.source.unsharded_len()
        batches = self._reader.open(reads_ahead)
        batch = self._reader.draw_first(batches)
        while batch is not NOTHING and not self._in_flight.stopped:
            ahead = self._reader.draw_ahead(batches) if reads_ahead else NOTHING
            is_filler = isinstance(batch, Filler)
            grant, examples = (None, 0) if is_filler else self.source.pop_grant()
            # If this worker has timed out and rejoined, the batches that it had drawn before belong to others.
            if self._client.protocol.owns_batch(grant):
                self._in_flight.is_last = self._marks_last_batch and ahead is NOTHING
                batch = self._in_flight.receive(_unmarked(batch), examples, grant, self.source.order_digest)
                self._in_flight.weigher.is_filler = is_filler
                self._before_batch(batch, ahead, length=length, is_filler=is_filler)
                yield batch
                self._after_batch()
            self._reader.read += 1
            batch = ahead if reads_ahead else self._reader.draw(batches)

    def _before_batch(self, batch: Any, ahead: Any, length: int, is_filler: bool) -> None:
        """Announce the batch that the loop is about to get. `length` is that of the unsharded loader, or 0."""
        for observe in self.observers:
            observe(batch)
        share_of_epoch = self.source.share_read(self._reader.read + 1, length) if length else None
        is_dispatched = isinstance(self.source, DispatchedSource)
        self.on_progress(self.epoch, share_of_epoch, is_dispatched)
        if ahead is not NOTHING:
            for prefetch in self.prefetchers:
                prefetch(_unmarked(ahead))
        # If one of two workers has left, an epoch has twice as many steps. `speed` is then 0.5, so that a schedule
        # still ends with the data.
        pace.on_batch(self.source.speed if self._uses_worker_epochs else 1.0)
        self._collectives.before_batch(is_filler)

    def _after_batch(self) -> None:
        """Record that the loop has run its body, and asks for another batch."""
        self._collectives.after_batch(self._has_trained_in_pass)
        self._replay.after_batch()
        self._in_flight.after_batch()
        self._client.raise_if_interrupted()
        self._give_back(self._in_flight.grants.pop_skipped(), skip=True)

    def _script_position(self) -> dict[str, Any]:
        """Return the lines at which the script has peeked, and the counters of its own loops."""
        return {"peeks": self._peeking_lines.sites} | self.loop_position(self._in_flight.has_unused_gradients)

    # For `worker.epochs` and `worker.steps` ---------------------------------------------------------------------------

    def between_epochs(self) -> None:
        """Enter the run or report progress, before each epoch of `worker.epochs` and after its last."""
        self._uses_worker_epochs = True
        if self._is_epoch_over and not self._in_flight.stopped:
            self._entry.before_epoch(self.epoch + 1)
            if self.epoch >= 0:
                self._reader.report(self.epoch + 1, BEFORE_EPOCH)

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
        if tail.steps == 0 and self._has_started_with_run:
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
