"""Decide where a restarted or late worker enters the run, and report this worker's position for others that will.

Such a worker *replays* its script from the start: its loader yields no batches until it reaches a target position,
where the run's state is loaded. A resumed worker has that target from its checkpoint. This one takes it from the
*progress reports* that the other workers send to the run's coordinator after their steps. The target moves while they
train, so it is fetched again before each epoch that the worker might enter.

The prepared loader's `EpochIterator` makes all calls: `before_epoch` if the script loops over `worker.epochs`, then
`before_pass` when the loop opens the loader, and `report` after steps and between epochs.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

from paceline.exchange.client.connection import Client
from paceline.log import notice
from paceline.model.serialization import state_dicts
from paceline.protocol import messages as m
from paceline.train.data.batch_sources import BatchSource
from paceline.train.data.dispatched_source import DispatchedSource
from paceline.train.resume.progress_reports import POSITION
from paceline.train.resume.worker_state import WorkerState
from paceline.train.scheduler_pace import pace

BEFORE_EPOCH = -1
"""A report's `read` is the number of batches read in its epoch, or this if the epoch's code has not begun."""


class RunEntry:
    """Moves the replay's target for one prepared loader, and sends that loader's reports.

    It also serves a worker that has lost its connection and rejoined, because the run has gone on without it.

    Args:
        source: Yields this worker's batches. A `DispatchedSource` gets them from the coordinator's dispatcher, which
            gives an absent worker's batches to the others. Other sources have a fixed share of the data.
        batches_per_epoch: Returns the steps that `pace` gives a per-batch scheduler in each epoch, however many batches
            this worker takes.
    """

    def __init__(
        self, client: Client, state: WorkerState, source: BatchSource, batches_per_epoch: Callable[[], int]
    ) -> None:
        self._client = client
        self._state = state
        self._replay = state.replay
        self._source = source
        self._batches_per_epoch = batches_per_epoch
        self._incarnation = client.protocol.incarnation
        """The last value seen of a counter that increases whenever this process rejoins."""
        self._was_away = False
        """Whether this process has rejoined since the last `before_epoch`, and so may have missed whole epochs."""

    def report(self, position: dict[str, Any], is_exhausted: bool = False) -> None:
        """Report the loop's position, and whether this worker has run out of batches in that epoch."""
        self._catch_up_after_rejoin(position["epoch"])
        extras: dict[str, Any] = {
            "began": {},
            "ahead": None,
            "exhausted": is_exhausted,
            "paced": [pace.batches, pace.position],
        }
        # "began" and "ahead" hold random states in a checkpoint. Here the states from the epoch's start go separately,
        # because only this worker's replacement may use them.
        self._state.reports.send(position | extras, epoch_start=self._source.start.to_bytes())

    def before_pass(self, epoch: int) -> None:
        """Update the target if the loop's pass over `epoch` may be the one to enter."""
        if self._may_enter(epoch):
            self._replay.aim_at(self._state.reports.fetch(epoch))

    def _may_enter(self, epoch: int) -> bool:
        """Return whether the replay has caught up with its last target. The run may have moved on meanwhile."""
        return self._replay.is_joining and bool(self._replay.position["epoch"] <= epoch)

    def before_epoch(self, epoch: int) -> None:
        """Update the target before `worker.epochs` yields `epoch`, and enter the run if it is between two epochs.

        If the epoch has no batch left for this worker, the target moves to the next one. `worker.epochs` then skips it,
        so that the script's code after the epoch does not run without a batch.
        """
        self._catch_up_after_rejoin(epoch)
        was_away = self._was_away and not self._state.is_replaying
        self._was_away = False
        if was_away:
            run = self._state.reports.fetch()
            if run.epoch < epoch:  # The run has not begun this epoch, so the worker simply continues.
                return
        elif self._may_enter(epoch):
            run = self._state.reports.fetch(epoch)
        else:
            return

        self._replay.aim_at(run)
        target_epoch = self._replay.position["epoch"]
        if target_epoch < epoch:
            self._enter_after(target_epoch)
        elif target_epoch == epoch:
            if run.report is not None and run.report.read == BEFORE_EPOCH:
                self._state.restore()  # The report precedes the code at the top of the epoch, as the script does now.
            elif not self._gets_batch(epoch, run):
                self._replay.position["epoch"] += 1

    def _enter_after(self, epoch: int) -> None:
        """Enter with a report from within an epoch that the replay has already skipped, since no later one exists."""
        pace.reset(epoch, share=self._batches_per_epoch())
        self._state.restore()
        self._state.components.schedules.finish_epoch(epoch)
        notice(
            f"no worker is known to have completed the code after the last batch of epoch {epoch}, and it is "
            "not repeated. Schedulers that need no metric were advanced"
        )

    def _gets_batch(self, epoch: int, run: m.RunProgress) -> bool:
        """Return whether this worker will get a batch of the epoch. If that is in doubt, wait for one or the end."""
        if self._is_sure_of_batch(epoch, run):
            return True
        batch = self._client.run(self._client.protocol.wait_for_batch(epoch))
        if batch is None:
            return False
        # The dispatcher keeps a returned batch for the same worker, so this reserves it for the coming pass.
        self._client.send(m.ReturnBatches(grants=(batch.grant,)))
        return True

    def _is_sure_of_batch(self, epoch: int, run: m.RunProgress) -> bool:
        if isinstance(self._source, DispatchedSource):
            return run.epoch < epoch  # The dispatcher has yet to open the epoch, and then gives every worker a batch.
        position = self._replay.position
        with contextlib.suppress(TypeError):  # The source may have no length.
            return self._source.has_batch_after(position["read"])
        return not position.get("exhausted")

    def _catch_up_after_rejoin(self, epoch: int) -> None:
        """Advance the schedulers by the batches that others took over while this process was disconnected."""
        if self._incarnation == self._client.protocol.incarnation:
            return
        self._incarnation = self._client.protocol.incarnation
        if not (self._state.sends_reports and isinstance(self._source, DispatchedSource)):
            return
        self._was_away = True
        report = self._state.reports.fetch(epoch=0).report  # This waits for an up-to-date report of any epoch.
        are_schedulers_paced = bool(pace.share)
        if report is None or report.epoch != epoch or not are_schedulers_paced:
            return
        peers_batches, peers_position = state_dicts.from_bytes(report.components[POSITION])["paced"]
        missed = peers_batches - pace.batches
        if missed > 0:
            # A batch advances the schedule by other than one step if the number of workers has changed.
            pace.skip_batches(missed, speed=(peers_position - pace.position) / missed)
