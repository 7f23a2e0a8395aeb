"""Decide where a restarted, late or reconnected worker enters a run in progress.

Such a worker *replays* its script: its loader yields no batches until it reaches a *target*, an epoch and a batch.
There it loads the run's state. Target and state come from the *progress reports* that workers send to the run's
coordinator after their steps. The others keep training, so the target moves. For example, a worker with a target in
epoch 2 skips epochs 0 and 1. It then fetches a new report, finds the run in epoch 3, and skips epoch 2 as well.

The prepared loader calls `before_epoch` if the script loops over `worker.epochs(n)` in place of `range(n)`, and then
`before_pass` when `for batch in loader` begins. A worker that resumes from a checkpoint has a fixed target, and neither
call moves it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable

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

ANY_EPOCH = 0
"""`fetch(epoch)` waits for an up-to-date report from that epoch or a later one, so with 0 any epoch will do."""


class RunEntry:
    """Moves the target of one prepared loader, and brings the learning rate schedulers up to date.

    The global `pace` makes a per-batch scheduler take `len(loader)` steps in each epoch, however many batches this
    worker gets. `pace.share` is that number, or 0 if schedulers are left alone.

    Args:
        state: Its `replay.position` is the target, and its `restore` ends the replay and loads the run's state.
        source: Yields this worker's batches. A `DispatchedSource` gets them from the coordinator's dispatcher, which
            gives an absent worker's batches to the others. Other sources have a fixed share of the data.
        batches_per_epoch: Returns the value for `pace.share`.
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
        """The last value seen of a counter that increases whenever this process reconnects."""
        self._has_reconnected = False
        """Whether it has done so since the last `before_epoch`, and so may have missed whole epochs."""

    def before_pass(self, epoch: int) -> None:
        """Update the target if the replay is about to reach it."""
        if self._has_reached_moving_target(epoch):
            self._replay.aim_at(self._state.reports.fetch(epoch))

    def before_epoch(self, epoch: int) -> None:
        """Update the target before `worker.epochs` yields `epoch`, and enter the run if it is between two epochs."""
        self.catch_up_after_reconnect(epoch)
        run = self._fetch_new_target(epoch)
        if run is None:
            return
        self._replay.aim_at(run)

        target_epoch = self._replay.position["epoch"]
        if target_epoch > epoch:  # The replay goes on.
            return
        if target_epoch < epoch:
            self._enter_after(target_epoch)
        elif run.report is not None and run.report.read == BEFORE_EPOCH:
            self._state.restore()  # The report precedes the code at the top of the epoch, as the script does now.
        elif not self._reserve_batch(epoch, run):
            # `worker.epochs` will skip this epoch, so that the code after its loop does not run without a batch.
            self._replay.position["epoch"] += 1
        # Otherwise the loader ends the replay, when the script asks for its first batch.

    def _has_reached_moving_target(self, epoch: int) -> bool:
        """Return whether the target comes from a report, and is not after `epoch`. The run may have moved on since."""
        is_target_from_report = self._replay.is_joining
        return is_target_from_report and bool(self._replay.position["epoch"] <= epoch)

    def _fetch_new_target(self, epoch: int) -> m.RunProgress | None:
        """Return the run's furthest report and its current epoch, or None if this worker needs no new target."""
        has_reconnected = self._has_reconnected
        self._has_reconnected = False
        if has_reconnected and not self._state.is_replaying:
            # This worker was training already. It starts a replay only if the others have begun `epoch` without it.
            run = self._state.reports.fetch()  # Without an epoch, this does not wait for a newer report.
            return run if run.epoch >= epoch else None
        if self._has_reached_moving_target(epoch):
            return self._state.reports.fetch(epoch)  # This waits for a report from `epoch` or later, if one can come.
        return None

    def _enter_after(self, epoch: int) -> None:
        """Enter with a report from within an epoch that the replay has already skipped, since no later one exists."""
        pace.reset(epoch, share=self._batches_per_epoch())
        self._state.restore()
        self._state.components.schedules.finish_epoch(epoch)
        notice(
            f"no worker is known to have completed the code after the last batch of epoch {epoch}, and it is "
            "not repeated. Schedulers that need no metric were advanced"
        )

    def _reserve_batch(self, epoch: int, run: m.RunProgress) -> bool:
        """Make sure that this worker will get a batch of the epoch. Return False if the epoch ends without one."""
        if self._is_sure_of_batch(epoch, run):
            return True
        batch = self._client.run(self._client.protocol.wait_for_batch(epoch))
        if batch is None:
            return False
        # The dispatcher keeps a returned batch for the same worker, so this reserves it for the coming pass.
        self._client.send(m.ReturnBatches(grants=(batch.grant,)))
        return True

    def _is_sure_of_batch(self, epoch: int, run: m.RunProgress) -> bool:
        """Return whether a batch is left for this worker, as far as it can tell without asking the coordinator."""
        if isinstance(self._source, DispatchedSource):
            return run.epoch < epoch  # The dispatcher has yet to open the epoch, and then gives every worker a batch.
        position = self._replay.position
        with contextlib.suppress(TypeError):  # The source may have no length.
            return self._source.has_batch_after(position["read"])
        return not position.get("exhausted")

    # After a lost connection ------------------------------------------------------------------------------------------

    def catch_up_after_reconnect(self, epoch: int) -> None:
        """Make up for the batches that others took over, if this process has reconnected since the last call."""
        if self._incarnation == self._client.protocol.incarnation:
            return
        self._incarnation = self._client.protocol.incarnation
        if self._state.sends_reports and isinstance(self._source, DispatchedSource):
            self._has_reconnected = True
            self._advance_schedulers_to_peers(epoch)

    def _advance_schedulers_to_peers(self, epoch: int) -> None:
        """Make the missed scheduler steps of `epoch`: 3 of them, if a peer has had 10 batches and this worker 7."""
        report = self._state.reports.fetch(ANY_EPOCH).report
        if report is None or report.epoch != epoch or not pace.share:
            return
        # `position` is how far the schedule has come. It equals `batches` unless the number of workers has changed.
        peer_batches, peer_position = state_dicts.from_bytes(report.components[POSITION])["paced"]
        missed = peer_batches - pace.batches
        if missed > 0:
            pace.skip_batches(missed, speed=(peer_position - pace.position) / missed)
