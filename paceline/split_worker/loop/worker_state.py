"""Snapshot and restore the worker state on all ranks at the same batch. Only the leader writes a file."""

from __future__ import annotations

import contextlib
import functools
import time
from collections.abc import Callable, Sequence, Sized
from typing import Any

import torch

from paceline.artifacts.checkpoints.checkpoint_folder import Checkpoint
from paceline.artifacts.events.event_log import EventLog
from paceline.errors import SaveError
from paceline.exchange.client.run_files import RunFolder
from paceline.exchange.interfaces import Exchange
from paceline.job import Job
from paceline.model.serialization import state_dicts
from paceline.model.serialization.state_dicts import EncodedState
from paceline.model.tensor_bytes import from_bytes
from paceline.protocol import messages as m
from paceline.split_worker.exchange.worker import SplitExchange
from paceline.split_worker.loop.client import SplitClient
from paceline.split_worker.loop.step_start import StepStarts
from paceline.train.resume import rank_states
from paceline.train.resume.worker_state import ERROR_FEEDBACK, Stateful, WorkerState, keep_nothing


class SplitWorkerState(WorkerState):
    """The leader alone hears that a checkpoint is due, so it decides for all ranks."""

    def __init__(
        self,
        rank: int,
        client: SplitClient,
        log: EventLog,
        folder: RunFolder,
        saves: bool,
        checkpoint: Checkpoint | None,
    ) -> None:
        mesh = self._mesh = client.mesh
        self._lead = client.commands.lead
        self._may_be_due = False
        """Whether a checkpoint was due at the leader's last request. Other batches need no collective."""
        self.layout = rank_states.RankLayout(
            mesh.rank, mesh.parallel.pipeline, mesh.parallel.fsdp, mesh.parallel.tensor
        )
        super().__init__(rank, client, log, folder, saves, checkpoint)
        client.commands.share("checkpoint", lambda: self._set_due(self._due is not None), self._set_due)
        self._step_starts: StepStarts | None = None
        """Only a range of `machines` has them."""
        self._split_client = client

    def attach(
        self,
        exchange: Exchange,
        model: torch.nn.Module,
        optimizers: Sequence[torch.optim.Optimizer],
        loader: Any,
        steps: Stateful,
        job: Job,
    ) -> None:
        super().attach(exchange, model, optimizers, loader, steps, job)
        if job.has_elastic_machines:
            assert isinstance(exchange, SplitExchange)
            self._step_starts = self._step_starts or StepStarts(self._split_client, self._offer_step_start)
            self._step_starts.attach(exchange)

    def _set_due(self, is_due: bool) -> bool:
        self._may_be_due = is_due
        return is_due

    @property
    def is_due(self) -> bool:
        return self._may_be_due and bool(self._mesh.broadcast(super().is_due, name="a checkpoint"))

    @property
    def can_report(self) -> bool:
        return self.sends_reports and bool(self._mesh.broadcast(super().can_report, name="a progress report"))

    def flush_if_final(self) -> None:
        if self._may_be_due:
            self._lead(super().flush_if_final, None, "a checkpoint")

    def submit(self, state: EncodedState) -> None:
        self._lead(lambda: WorkerState.submit(self, state), None, "a checkpoint")

    def copy_step_start(self, position: Callable[[], Any], loader: Sized, drawn: int) -> Callable[[], None]:
        step_starts = self._step_starts
        if step_starts is None or self._mesh.size == 1 or self.is_replaying or self.refusal:
            return keep_nothing
        start = step_starts.copy(lambda: self._own_state_dict(position()))
        if start is None:
            return keep_nothing
        with contextlib.suppress(TypeError):  # no len()
            if drawn < len(loader):  # It counts at once, because a due snapshot would wait for a lost machine.
                step_starts.keep(start)
                return keep_nothing
        return functools.partial(step_starts.keep, start)

    def _own_state_dict(self, position: Any) -> dict[str, Any]:
        """Return this rank's state. It leaves out the error feedback, which is as large as the gradients."""
        state = super()._state_dict(position)
        for name in ERROR_FEEDBACK:
            state["parts"].pop(name, None)
        return state

    def _on_due(self, server: int, message: m.CheckpointDue, payload: memoryview) -> None:
        super()._on_due(server, message, payload)
        if message.alone and self._step_starts is not None:
            self._capture_began_s = time.monotonic()
            self._step_starts.save_alone(message.number)

    def _offer_step_start(self, state: EncodedState, stages: m.CheckpointSaved) -> None:
        self._offer(self._capture(state, stages), 0.0)

    def _state_dict(self, position: Any) -> dict[str, Any]:
        """Add the followers' states to the leader's."""
        mesh, state, data, problem = self._mesh, super()._state_dict(position), b"", []
        state = self._without_leaders_tensors(state)
        try:
            data = b"" if mesh.is_leader else EncodedState(state, "state").to_bytes()
        except SaveError as error:  # All ranks raise it, so that they stay in step if checkpoints are optional.
            problem = [error.what, error.fix]
        sizes, problems = zip(*mesh.all_gather("a snapshot of the worker state", [len(data), problem]), strict=True)
        if any(problems):
            raise SaveError(*next(filter(None, problems)))
        if not mesh.is_leader:
            mesh.send(from_bytes(data, torch.uint8, [len(data)]), 0)
            return {}
        followers = [torch.empty(size, dtype=torch.uint8, device="cpu") for size in sizes[1:]]
        for rank, buffer in enumerate(followers, 1):
            mesh.receive(buffer, rank)
        return rank_states.combine(state, followers, self.layout._replace(pipeline=mesh.parallel.pipeline))

    def _without_leaders_tensors(self, state: dict[str, Any]) -> dict[str, Any]:
        """Keep what all ranks have, such as an EMA of the whole model, from crossing the link while training waits."""
        mesh = self._mesh
        own = dict(rank_states.digests(state)) if mesh.size > 1 else {}
        of_leader = mesh.broadcast(own, name="a snapshot of the worker state")
        shared = {path for path, digest in own.items() if of_leader.get(path) == digest}
        return state if mesh.is_leader or not shared else rank_states.without(state, shared)

    def _on_leader(self, function: Callable[[], None]) -> None:
        self._lead(function, None, "a progress report")

    def _large_components(self) -> dict[str, bytes]:
        return self._lead(super()._large_components, dict[str, bytes], "entering the run")

    def _last_saved(self, names: set[str]) -> dict[str, Any]:
        def read() -> bytes:  # a follower may have no access to the run folder
            return EncodedState(WorkerState._last_saved(self, names), "state").to_bytes()

        return dict(state_dicts.from_bytes(self._lead(read, bytes, "entering the run"), self._device))
