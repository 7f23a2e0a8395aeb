"""Decide where a restarted, late or reconnected worker enters a run in progress.

Such a worker *replays* its script: its loader yields no batches until it reaches a *target*, an epoch and a batch.
There it loads the run's state. Target and state come from a *report*, which workers send to the run's coordinator
after their steps. The others keep training, so the target moves. For example, a worker with a target in epoch 2 skips
epochs 0 and 1. It then fetches a new report, finds the run in epoch 3, and skips epoch 2 as well.

The prepared loader makes these calls. A worker that resumes from a checkpoint has a fixed target, which neither moves.

    for epoch in worker.epochs(10):  # `before_epoch`, which a plain `range(10)` does not call
        for batch in loader:         # `before_pass`
"""

import contextlib
from collections.abc import Callable

from paceline.client.connection import Client
from paceline.protocol import messages as m
from paceline.train.data.batch_sources import BatchSource
from paceline.train.data.dispatched_source import DispatchedSource
from paceline.train.data.reconnects import Reconnects
from paceline.train.resume.worker_state import WorkerState
from paceline.train.scheduler_pace import pace
from paceline.utils.log import notice

BEFORE_EPOCH = -1
"""A report's `read` is the number of batches read in its epoch, or this if the epoch's code has not begun."""


class RunEntry:
    """Moves the target of one prepared loader, and ends the replay if the target lies between two epochs.

    Args:
        state: Its `replay` holds the target, and its `restore` ends the replay and loads the run's state.
        source: Yields this worker's batches. A `DispatchedSource` gets them from the coordinator's *dispatcher*.
            Other sources have a fixed share of the data.
        batches_per_epoch: Returns how many steps a per-batch learning rate scheduler takes in an epoch.
    """

    def __init__(
        self, client: Client, state: WorkerState, source: BatchSource, batches_per_epoch: Callable[[], int]
    ) -> None:
        self._client = client
        self._state = state
        self._replay = state.replay
        self._source = source
        self._batches_per_epoch = batches_per_epoch
        self.reconnects = Reconnects(client, state, source)

    def before_pass(self, epoch: int) -> None:
        """Move the target if the replay has reached it, because the run may have gone on meanwhile."""
        if self._replay.has_reached_moving_target(epoch):
            self._replay.aim_at(self._state.reports.wait_for_fresh(min_epoch=epoch))

    def before_epoch(self, epoch: int) -> None:
        """Move the target likewise, and act on it. If the script is about to begin epoch 5, the cases are:

        | The new target is | The worker                                                                     |
        |-------------------|--------------------------------------------------------------------------------|
        | after epoch 5     | goes on replaying.                                                             |
        | before epoch 5    | enters now. No later report came, as when all other workers have failed.       |
        | at the top of 5   | enters now.                                                                    |
        | inside epoch 5    | enters at its first batch of epoch 5, or skips that epoch if no batch is left. |
        """
        progress = self._fetch_if_target_may_move(epoch)
        if progress is None:
            return
        self._replay.aim_at(progress)  # The target becomes the position of `progress.report`.

        target_epoch = self._replay.target_epoch
        is_at_top_of_epoch = progress.report is not None and progress.report.read == BEFORE_EPOCH
        if target_epoch > epoch:
            return
        if target_epoch < epoch:
            self._enter_after_skipped_epoch(target_epoch)
        elif is_at_top_of_epoch:
            self._state.restore()
        else:
            self._reserve_batch_or_skip(epoch, dispatcher_epoch=progress.epoch)

    def _fetch_if_target_may_move(self, epoch: int) -> m.RunProgress | None:
        """Return the run's furthest report and the dispatcher's epoch, or None if this worker needs no new target."""
        self.reconnects.catch_up(epoch)
        has_reconnected = self.reconnects.pop_has_reconnected()
        if has_reconnected and not self._state.is_replaying:
            return self._fetch_if_left_behind(epoch)
        if self._replay.has_reached_moving_target(epoch):
            return self._state.reports.wait_for_fresh(min_epoch=epoch)  # It returns an older one if none comes.
        return None

    def _fetch_if_left_behind(self, epoch: int) -> m.RunProgress | None:
        """A worker that was training already starts a replay only if the others have begun `epoch` without it."""
        progress = self._state.reports.fetch()
        dispatcher_epoch = progress.epoch
        return progress if dispatcher_epoch >= epoch else None

    def _enter_after_skipped_epoch(self, epoch: int) -> None:
        """Load a report from within an epoch that the script has left, and step the schedulers to that epoch's end."""
        pace.reset(epoch, share=self._batches_per_epoch())  # The global `pace` counts an epoch's scheduler steps.
        self._state.restore()
        self._state.components.schedules.finish_epoch(epoch)
        notice(
            f"no worker is known to have completed the code after the last batch of epoch {epoch}, and it is "
            "not repeated. Schedulers that need no metric were advanced"
        )

    def _reserve_batch_or_skip(self, epoch: int, dispatcher_epoch: int) -> None:
        """Make sure of a batch, or skip the epoch, so that the code after its loop never runs without a batch."""
        if self._is_sure_of_batch(epoch, dispatcher_epoch):
            return
        batch = self._client.run(self._client.protocol.wait_for_batch(epoch))
        if batch is None:  # The epoch has ended.
            self._replay.postpone_by_one_epoch()
            return
        # The dispatcher keeps a returned batch for the same worker, so this reserves it for the coming pass.
        self._client.send(m.ReturnBatches(grants=(batch.grant,)))

    def _is_sure_of_batch(self, epoch: int, dispatcher_epoch: int) -> bool:
        """Return whether a batch is left for this worker, as far as it can tell without asking the coordinator."""
        if isinstance(self._source, DispatchedSource):
            # The dispatcher lags behind the scripts: it opens an epoch only when a worker asks for a batch of it.
            # It then gives every worker a batch.
            return dispatcher_epoch < epoch
        target = self._replay.position
        with contextlib.suppress(TypeError):  # The source may have no length.
            return self._source.has_batch_after(target["read"])
        return not target.get("exhausted")  # The worker that made the report had not run out of batches.
