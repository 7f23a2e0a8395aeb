"""Decide where a restarted or late worker enters the run, and report this worker's position for others that will.

Such a worker replays its script like a resumed one. But its target comes from progress reports instead of a checkpoint,
and moves while the others train, so it is fetched again before each epoch that the worker might enter.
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
"""The `read` of a report from `worker.epochs`, which precedes the code at the top of the epoch."""


class RunEntry:
    """Serves one prepared loader. `share` returns the batches per epoch by which schedulers are paced."""

    def __init__(self, client: Client, state: WorkerState, source: BatchSource, share: Callable[[], int]) -> None:
        self._client, self._state, self._source, self._share = client, state, source, share
        self._incarnation = client.protocol.incarnation
        self._was_away = False

    def report(self, position: dict[str, Any], is_exhausted: bool = False) -> None:
        """Report a position. Its random states go separately, because only this rank's replacement may use them."""
        self._catch_up_after_rejoin(position["epoch"])
        extras: dict[str, Any] = {"began": {}, "ahead": None, "exhausted": is_exhausted}
        paced = {"paced": [pace.batches, pace.position]}
        self._state.reports.send(position | extras | paced, self._source.start.to_bytes())

    def before_pass(self, epoch: int) -> None:
        """Update the target if this pass may be the one to enter."""
        if self._state.replay.is_joining and self._state.replay.position["epoch"] <= epoch:
            self._state.replay.aim_at(self._state.reports.fetch(epoch))

    def before_epoch(self, epoch: int) -> None:
        """Like `before_pass`, but for `worker.epochs`: move the target past an epoch that would yield no batch."""
        state = self._state
        self._catch_up_after_rejoin(epoch)
        was_away, self._was_away = self._was_away and not state.is_replaying, False
        if not (was_away or (state.replay.is_joining and state.replay.position["epoch"] <= epoch)):
            return
        run = state.reports.fetch(None if was_away else epoch)
        if was_away and run.epoch < epoch:
            return
        state.replay.aim_at(run)
        reported = state.replay.position["epoch"]
        if reported < epoch:
            pace.reset(reported, self._share())
            state.restore()
            state.components.schedules.finish_epoch(reported)
            notice(
                f"no worker is known to have completed the code after the last batch of epoch {reported}, and it is "
                "not repeated. Schedulers that need no metric were advanced"
            )
        elif reported == epoch and run.report is not None and run.report.read == BEFORE_EPOCH:
            state.restore()
        elif reported == epoch and not self._has_batch(epoch, run):
            state.replay.position["epoch"] += 1

    def _has_batch(self, epoch: int, run: m.RunProgress) -> bool:
        """Reserve a batch of the epoch, or wait for the epoch's end and return False."""
        position = self._state.replay.position
        if isinstance(self._source, DispatchedSource):
            has_batch = run.epoch < epoch  # every worker gets one when the epoch opens
        else:
            has_batch = not position.get("exhausted")
            with contextlib.suppress(TypeError):  # no len()
                has_batch = self._source.has_batch_after(position["read"])
        if not has_batch and (batch := self._client.run(self._client.protocol.wait_for_batch(epoch))) is not None:
            self._client.send(m.ReturnBatches((batch.grant,)))
            return True
        return has_batch

    def _catch_up_after_rejoin(self, epoch: int) -> None:
        """Advance the schedulers by the batches that others took over while this process was disconnected."""
        if self._incarnation == self._client.protocol.incarnation:
            return
        self._incarnation = self._client.protocol.incarnation
        if not (self._state.sends_reports and isinstance(self._source, DispatchedSource)):
            return
        self._was_away = True
        report = self._state.reports.fetch(0).report
        if report is not None and report.epoch == epoch and pace.share:
            batches, position = state_dicts.from_bytes(report.components[POSITION])["paced"]
            if (missed := batches - pace.batches) > 0:
                pace.skip_batches(missed, (position - pace.position) / missed)
