"""A training loop that reports its progress and captures its state at the same points as `ResumableReader`."""

from __future__ import annotations

import contextlib
import dataclasses
from typing import TYPE_CHECKING, ClassVar

from paceline.errors import PacelineError, SaveError
from paceline.model.layout import lay_out
from paceline.protocol import messages as m
from paceline.protocol.worker.requests import Await, Coroutine, Send
from paceline.simulate.allreduce_worker import AllReduceWorker
from paceline.simulate.worker import Action, Compute, SimWorker
from tests.schedules.folder import FULL, Example, Files, ModelSlice, Weights, WorkerState
from tests.support.protocol_world import SPEC

if TYPE_CHECKING:
    from tests.schedules.worker import Worker


class Busy(Compute):
    """The main thread reads no message for up to `seconds`. Only the user's own code can be interrupted, or hang."""

    seconds: float = 0.0
    is_users_code: bool = False


class Script(SimWorker):
    """The main thread of a worker that uses parameter servers. `gradients` has the examples of each of its steps."""

    holds_model: ClassVar[bool] = False
    reports_steps: ClassVar[bool] = False

    def __init__(self, process: Worker, rank: int, incarnation: int, saved: WorkerState | None) -> None:
        self.process, self.world, self.scenario = process, process.world, process.world.scenario
        job, data = self.scenario.job, m.DataSpec(self.scenario.examples, 1)
        register = m.Register(SPEC, data, reconnect_s=process.reconnect_s, reports_steps=self.reports_steps)
        layout = lay_out(SPEC, job.shards, job.piece_bytes)
        layout = dataclasses.replace(layout, chunks=()) if self.holds_model else layout
        super().__init__(rank, incarnation, register, layout, self.scenario.epochs, self.scenario.window)
        self.gradients: dict[int, tuple[Example, ...]] = {}
        self.is_prepared = self.has_ended = False
        self.error: PacelineError | None = None
        self._saved = saved
        self._sends_reports = job.reports_progress(servers_step=not self.holds_model)
        self._unstepped: list[m.Batch] = []
        self._carried: list[Example] = []

    @property
    def weights(self) -> Weights:
        return self.process.primary.weights(self.arrived.versions[0])

    @property
    def is_interruptible(self) -> bool:
        blocked = self.blocked_on
        return blocked.is_users_code if isinstance(blocked, Busy) else isinstance(blocked, Await) and blocked.others

    def throw(self, error: BaseException) -> list[Action]:
        return self._advance(error)

    def reconnect(self) -> None:
        """Become the next incarnation, which has none of the earlier one's batches."""
        vars(self).update(vars(self.next_incarnation()))
        self._unstepped, self._carried = [], []

    # The session ------------------------------------------------------------------------------------------------------

    def _run(self) -> Coroutine[None]:
        try:
            with contextlib.suppress(KeyboardInterrupt, SystemExit):
                yield from self._train()
            yield from self._finish(m.Finished(self.process.leaves_early))
        except PacelineError as error:
            self.error = error
            with contextlib.suppress(SaveError):
                yield from self._finish(m.Failed(type(error).__name__, error.what, error.fix))

    def _finish(self, last: m.Finished | m.Failed) -> Coroutine[None]:
        self.has_ended = True
        self.process.on_script_ended()
        while self.process.writes:
            yield Busy(0, self.scenario.write_s)
        while (yield from self.protocol.finish(last)).save:
            if (yield from self.protocol.attempt(self._save_weights, is_stale=False)):
                return

    def _save_weights(self) -> Coroutine[None]:
        yield Busy(0, self.scenario.write_s)
        if self.world.folder.is_full:
            raise SaveError(FULL)
        if self.process.primary is self.world.launcher.primary:
            self.world.folder.final_weights = self.weights
        yield Send(m.WeightsSaved())
        if self.process.reconnect_s:
            yield Await((m.Goodbye,))

    # The loop ---------------------------------------------------------------------------------------------------------

    def _train(self) -> Coroutine[None]:
        yield self._users_code()
        self.protocol.weights = self._weights
        release = yield from self._weights.join()
        self.is_prepared, first = True, 0
        if self._saved is not None:
            first = self._saved.epoch
            yield from self.protocol.finish_replay()
        elif release.in_progress:
            run = yield from self.protocol.with_rejoin(self._fetch_progress)
            first = max(0, (run.report or run).epoch)
        for epoch in range(first, self._epochs):
            if not self.protocol.stopped:
                yield from self._epoch(m.EpochOrder(epoch, self.scenario.examples))
                yield self._users_code()

    def _users_code(self) -> Busy:
        return Busy(0, self.scenario.batch_s, is_users_code=True)

    def _fetch_progress(self) -> Coroutine[m.RunProgress]:
        yield Send(m.FetchProgress())
        return (yield Await((m.RunProgress,)))

    def _epoch(self, order: m.EpochOrder) -> Coroutine[None]:
        protocol, reassigned = self.protocol, None
        looks_ahead = self._accumulate > 1 and not self.scenario.carries
        while True:
            batch = yield from self._draw(order, reassigned)
            while batch is not None and not protocol.stopped:
                ahead = (yield from self._draw(order)) if looks_ahead else None
                if protocol.owns_batch(batch.grant):
                    yield from self._train_on(batch, ends_window=looks_ahead and ahead is None)
                batch = ahead if looks_ahead else (yield from self._draw(order))
            yield from self._report(order.epoch)
            if protocol.stopped:
                return
            yield from self._carry_over()
            if (reassigned := (yield from protocol.wait_for_batch(order.epoch))) is None:
                return

    def _train_on(self, batch: m.Batch, ends_window: bool) -> Coroutine[None]:
        self._unstepped.append(batch)
        yield self._users_code()
        if ends_window or len(self._unstepped) + len(self._carried) >= self._accumulate:
            window, self.gradients[self.step] = self._unstepped, (*self._carried, *_examples(self._unstepped))
            self._unstepped, self._carried = [], []
            yield from self.protocol.attempt(lambda: self._contribute(0, window), is_stale=False)
            self.steps[0] += 1

    def _carry_over(self) -> Coroutine[None]:
        """Let the epoch end without the batches whose gradients wait for the next step."""
        if batches := self._unstepped:
            self._unstepped, self._carried = [], self._carried + _examples(batches)
            self.world.carriers.update(dict.fromkeys(self._carried, (self, self.incarnation)))
            yield Send(m.ReturnBatches(tuple(batch.grant for batch in batches), skip=True))

    def _report(self, epoch: int) -> Coroutine[None]:
        if self._sends_reports:
            yield Send(m.Progress(epoch, self.step, {"place": b"any"}))

    # Captures ---------------------------------------------------------------------------------------------------------

    def _draw(self, order: m.EpochOrder, reassigned: m.Batch | None = None) -> Coroutine[m.Batch | None]:
        """Return the next batch. If a checkpoint is due, offer the state from before the draw."""
        captures, state = self.process.captures, None
        if not self._unstepped:
            yield from self._report(order.epoch)
            if captures.due is not None and not self.process.can_capture:
                yield Send(m.CannotCheckpoint("its state cannot be serialized"))
            elif captures.due is not None and not self._carried:
                state = WorkerState(order.epoch, self.step, (self, self.incarnation))
        batch = reassigned or (yield from self.protocol.next_batch(order))
        if state is not None and batch is not None and (due := captures.due) is not None:
            stages = yield from self._save_stages(due.number, order.epoch)
            capture = {f"worker-{self.rank}.safetensors": state, **self._replica()}, stages
            yield Busy(0, self.scenario.batch_s)
            if captures.offer(due.number, capture):
                yield Send(m.StateCaptured(due.number))
        return batch

    def _replica(self) -> Files:
        return {}

    def _save_stages(self, number: int, epoch: int) -> Coroutine[tuple[m.CheckpointFile, ...]]:
        yield from ()
        return ()


class AllReduceScript(Script, AllReduceWorker):
    """Each member of the group saves a slice of its replica."""

    holds_model = True

    @property
    def is_interruptible(self) -> bool:
        return self._in_flight is None and not self._in_broadcast and super().is_interruptible

    def _replica(self) -> Files:
        ranks = [member.rank for member in self.group.members]
        return {f"replica-{self.rank}.safetensors": ModelSlice(self.weights, ranks.index(self.rank), len(ranks))}


def _examples(batches: list[m.Batch]) -> list[Example]:
    return [(batch.epoch, position) for batch in batches for span in batch.ranges for position in range(*span)]
