"""Draw the prepared loader's batches so that another process can continue from the same one.

When the script asks for a batch, its previous step is complete, with its schedulers and counters. So `draw` is where a
worker's state is captured for a checkpoint, and sent to the run's coordinator as a *progress report* for workers that
join later. Both include the loop's *position*: the epoch, the batches read, and what it takes to repeat their order.

A worker that enters a run *replays* its script, with empty epochs up to the one of that position. There `open` skips
the batches that were read, and `draw_first` loads the state.

For each `for batch in loader`, `EpochIterator` calls `begin_pass`, `open` and `draw_first`, and then `draw` for each
further batch. A loop that must know its next batch early calls `draw_ahead` instead.
"""

from collections.abc import Callable, Iterator
from typing import Any

from paceline.client.interrupts import runs_script
from paceline.errors import PacelineError
from paceline.store.events.time_breakdown import Meter
from paceline.train import rng_state
from paceline.train.data.batch_sources import BatchSource
from paceline.train.data.dispatched_source import DispatchedSource
from paceline.train.data.in_flight_batches import InFlightBatches
from paceline.train.data.run_entry import BEFORE_EPOCH, RunEntry
from paceline.train.data.script_collectives import ScriptCollectives
from paceline.train.resume import script_loops
from paceline.train.resume.checkpointer import keep_nothing
from paceline.train.resume.worker_state import WorkerState
from paceline.train.scheduler_pace import pace
from paceline.utils.log import notice

NOTHING = object()
"""Stands for no batch, since a loader may yield None."""


class ResumableReader:
    """Draws a source's batches, and saves or restores the worker's state between two of them.

    Ctrl-C can interrupt the script's dataset only if a method with `@runs_script` calls it.

    Args:
        source: Yields this worker's batches of an epoch.
        in_flight: Counts the optimizer `steps`, and knows whether one is unfinished.
        meter: Measures the time spent loading.
        state: Captures, reports and restores everything but the position.
        entry: Updates the schedulers after a lost connection.
        collectives: Provides a batch without weight, if the source has run out and the others need this worker.
        batches_per_epoch: Returns the steps that the global `pace` gives a per-batch scheduler in each epoch.
        script_position: Returns the part of the position that describes the script's own loops.
    """

    def __init__(
        self,
        source: BatchSource,
        *,
        in_flight: InFlightBatches,
        meter: Meter,
        state: WorkerState,
        entry: RunEntry,
        collectives: ScriptCollectives,
        batches_per_epoch: Callable[[], int],
        script_position: Callable[[], dict[str, Any]],
    ) -> None:
        self.read = 0
        """The batches of the epoch that the loop is done with. The caller counts them."""
        self._source = source
        self._in_flight = in_flight
        self._meter = meter
        self._state = state
        self._replay = state.replay
        self._entry = entry
        self._collectives = collectives
        self._batches_per_epoch = batches_per_epoch
        self._script_position = script_position
        self._epoch = -1
        self._reads_ahead = False
        self._rng_before_draw: rng_state.States = {}
        """The random states from before the latest draw. They are kept only to read ahead in a run that saves."""
        self._last_report: tuple[int, int] | None = None
        """The epoch and step count of the last progress report."""
        self._no_checkpoint_at_step: int | None = None

        # The loader's own state and its sampler's are followed only if they may be saved or restored.
        source.bookmarks.is_recording = state.saves
        position = self._replay.position
        if state.saves or position is not None:
            source.sampler_state.track((position or {}).get("sampler"))
        if position is not None:
            source.draws.load_state_dict(position.get("draws"))

    def begin_pass(self, epoch: int) -> None:
        """Move to the start of an epoch."""
        self._epoch = epoch
        self.read = 0

    @runs_script
    def open(self, reads_ahead: bool) -> Iterator[Any]:
        """Return the batches for the `draw` methods. At the end of a replay, they start at the saved position."""
        self._reads_ahead = reads_ahead
        with self._meter.loading():
            if self._state.is_replaying:
                position = self._replay.position
                self._source.start.rewind(self._epoch, position)  # The epoch's shuffle must repeat.
                self._source.start.must_repeat = bool(position["read"]) and not self._replay.is_joining
                self._source.bookmarks.resume_from(position.get("bookmark"))
                self.read = position["read"]
                pace.reset(self._epoch, share=self._batches_per_epoch(), read=self.read)
                return self._source.resume(self._epoch, position["read"], position["source"])
            # Whoever continues this epoch after an interruption needs the random states from before its shuffle.
            may_be_continued = self._state.is_tracked or self._replay.position is not None
            if self.read == 0 and may_be_continued:
                self._source.start.record(self._epoch, self._source.is_open(self._epoch))
            return self._source.draw(self._epoch)

    # Drawing ----------------------------------------------------------------------------------------------------------

    def draw_first(self, batches: Iterator[Any]) -> Any:
        """Return the first batch after `open`, or NOTHING. A replay ends here, and the run's state is loaded."""
        if not self._state.is_replaying:
            return self.draw(batches)
        self._check_loop_counters()
        ahead_rng = self._replay.position["ahead"]
        if ahead_rng is None:
            self._state.restore()
            return self.draw(batches)
        # The saved run had already drawn this batch when it captured its state; see `draw_ahead`. So the draw is
        # repeated with the random states that it had, and the state is restored afterwards.
        rng_state.restore(ahead_rng)
        batch = self.draw(batches)
        self._state.restore()
        return batch

    def _check_loop_counters(self) -> None:
        """Raise ResumeError if one of the script's `for` loops would repeat iterations that the run has made."""
        try:
            script_loops.check_counters(self._replay.position.get("loops", {}))
        except PacelineError as error:
            if not self._replay.is_joining:
                raise
            notice(str(error))  # This worker joins a run in progress, which an error would end for the others too.

    def draw_ahead(self, batches: Iterator[Any]) -> Any:
        """Like `draw`, while the loop has yet to receive the batch that was drawn last.

        For example, batch 6 is drawn after the step on batch 4, while batch 5 waits. A run that resumes here must draw
        batch 5 again, with the same random augmentation. So the position keeps the random states from before that draw.
        """
        return self.draw(batches, ahead_rng=self._rng_before_draw)

    @runs_script
    def draw(self, batches: Iterator[Any], ahead_rng: rng_state.States | None = None) -> Any:
        """Return a batch or NOTHING. Between two steps, first report the progress and capture a due checkpoint."""
        checkpointer = self._state.checkpointer
        checkpointer.flush_if_final()
        drawn = self.read if ahead_rng is None else self.read + 1
        snapshot = None
        keep_step_start: Callable[[], None] = keep_nothing
        # An unfinished step is repeated after a resume or a failure, so the state must not have counted its batches.
        if self._in_flight.is_between_steps:
            self._report_step()
            if self._in_flight.steps != self._no_checkpoint_at_step:
                # With this copy, a worker of several machines can still save if it loses one in the coming step.
                keep_step_start = checkpointer.copy_step_start(lambda: self._position(ahead_rng), self._source, drawn)
                if checkpointer.is_due:
                    snapshot = checkpointer.snapshot(self._position(ahead_rng))

        if self._reads_ahead:
            self._rng_before_draw = rng_state.states() if self._state.saves else {}
        with self._meter.loading():
            batch = next(batches, NOTHING)
            if batch is NOTHING:
                batch = self._collectives.draw_filler(self._source, drawn) or NOTHING
        self._meter.dispatch_s = self._source.dispatch_s

        # Without a batch, both copies are dropped, and the checkpoint moves to the next epoch. If a run resumed here,
        # the script's code after the epoch would lack the variables of the last batch.
        if batch is NOTHING:
            return NOTHING
        keep_step_start()
        if snapshot is not None:
            checkpointer.submit(snapshot)
        return batch

    # Checkpoints ------------------------------------------------------------------------------------------------------

    def delay_checkpoints_until_next_step(self) -> None:
        """Record that an epoch has ended with gradients that no step has used. A checkpoint would lose them."""
        self._no_checkpoint_at_step = self._in_flight.steps

    def _position(self, ahead_rng: rng_state.States | None) -> dict[str, Any]:
        """Return the loop's position, as checkpoints store it."""
        position = {
            "epoch": self._epoch,
            "read": self.read,
            "source": self._source.position(),
            "ahead": ahead_rng,
            "bookmark": self._source.bookmark(self._epoch, self.read),  # The loader's own state, if it has one.
            "sampler": self._source.sampler_state.state_dict(),
            "draws": self._source.draws.state_dict(),
            "history": self._state.scores.state_dict(),
            "began": self._source.start.random,  # The global random states from before the epoch's shuffle.
            "start": self._source.start.state_dict(),  # The loader's own random states from then.
        }
        return position | self._script_position()

    # Progress reports -------------------------------------------------------------------------------------------------

    def _report_step(self) -> None:
        """Report the step that has just ended, at most once."""
        is_reported = self._last_report == (self._epoch, self._in_flight.steps)
        if not is_reported and self._state.needs_step_report():
            self.report(self._epoch, self.read)

    def report(self, epoch: int, read: int, is_exhausted: bool = False) -> None:
        """Send a progress report. `is_exhausted` says that this worker has run out of batches in the epoch."""
        if not self._state.can_report:
            return
        # A report from between two epochs does not replace the one before the first batch, at the same step count.
        self._last_report = None if read == BEFORE_EPOCH else (epoch, self._in_flight.steps)
        # The coordinator itself knows which batches remain, if it dispatches them.
        source_position = None if isinstance(self._source, DispatchedSource) else self._source.position()
        position = {"epoch": epoch, "read": read, "source": source_position} | self._script_position()

        self._entry.reconnects.catch_up(epoch)
        # Any worker may enter with this position, so it has no random states. Those from the epoch's start go
        # separately, because only this worker's replacement may use them.
        position |= {"began": {}, "ahead": None, "exhausted": is_exhausted, "paced": [pace.batches, pace.position]}
        self._state.reports.send(position, epoch_start=self._source.start.to_bytes())
