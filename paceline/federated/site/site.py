"""`Site`, one client of a federation. Simulation and deployment both drive it through `handle`."""

from __future__ import annotations

import functools
import math
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import msgspec
import torch
from torch import nn

from paceline.artifacts.events.event_log import EventLog
from paceline.errors import Interrupted, SaveError, ScriptError
from paceline.federated import boundary, compression
from paceline.federated import messages as m
from paceline.federated.settings import Settings
from paceline.federated.site import garbage, seeds
from paceline.federated.site.masking import Masking
from paceline.federated.site.privacy_budget import Charge
from paceline.federated.site.session import Session
from paceline.federated.site.state import FileStore, State, StateHistory, Store
from paceline.federated.site.worker import FederatedWorker
from paceline.log import notice

NO_BATCHES = (
    "the train function ended with {} after a loop without batches. The loader is empty while the global model is "
    "evaluated, so handle `worker.evaluating` before the loop and return"
)


class Site:
    """A named owner of private data. Between rounds, all of its state is in `store`.

    It reseeds the global random number generators, so sites are reproducible only if they take turns in a process.

    Args:
        train: The function to call with a `FederatedWorker` for each task.
        name: The client's name.
        data: The value of `worker.data`.
        args: The values of `worker.args`.
        folder: The place for `state/`, `events.jsonl` and the final `model.safetensors`. None writes no files.
        store: Holds the durable state; by default `folder/state`, or memory if there is no folder.
        limits: The client's conditions for taking part.
        seed: Makes training reproducible. By default the seeds are secret.
        local_rank: The index of this process on its host, which selects `worker.device`.

    Attributes:
        error: The exception behind the last answer, if that was a `Failure`.
        epsilon: The total ε after the last update that this object has sent, or infinity.

    Raises:
        SaveError: The folder cannot be created.
    """

    def __init__(
        self,
        train: Callable[[Any], Any],
        name: str,
        *,
        data: Any = None,
        args: Mapping[str, Any] | None = None,
        folder: str | os.PathLike[str] | None = None,
        store: Store | None = None,
        limits: boundary.Limits | None = None,
        seed: int | None = None,
        local_rank: int = 0,
    ) -> None:
        self.name, self.limits, self._local_rank = name, limits or boundary.Limits(), local_rank
        self.folder = None if folder is None else Path(folder).absolute()
        self.store: Store = store if store is not None else FileStore(self.folder / "state") if self.folder else {}
        self.error: Exception | None = None
        self.epsilon = math.inf
        self._train, self._data, self._args, self._seed = train, data, args or {}, seed
        self._masking = Masking()
        self._log: EventLog | None = None
        try:
            if self.folder is not None:
                self.folder.mkdir(0o700, parents=True, exist_ok=True)
        except OSError as error:
            raise SaveError(f"cannot create {folder}: {error.strerror}", "give the site a writable folder") from None

    def handle(self, message: Any) -> list[m.Message]:
        """Carry out one of the server's messages, and return the answers. An error or refusal becomes a `Failure`."""
        self.error = None
        log = self._log = EventLog(self.folder / "events.jsonl") if self.folder else None
        try:
            answers = self._answer(message)
        except Interrupted:
            raise
        except Exception as error:
            self.error, answers = error, [boundary.failure(message.round, error)]
            if log is not None:
                log.write_error(error)
        if log is not None:
            for answer in answers:
                fields = {key: getattr(answer, key) for key in ("weight", "metrics", "error") if hasattr(answer, key)}
                log.write("sent", round=message.round, message=type(answer).__name__, **fields)
            log.close()
        return answers

    def model(self, task: m.Task) -> nn.Module:
        """Return the script's model with the task's global weights and this client's local layers."""
        finish = m.Finish(*(getattr(task, field) for field in m.Task.__struct_fields__))
        return self._run(finish, _settings_of(task), StateHistory(self.store, task).accepted).tensors.model

    def _answer(self, task: m.Task | m.SecureRequest) -> list[m.Message]:
        if not isinstance(task, m.Task):
            boundary.admit_secure(task, self.limits)
            return [boundary.release(task, self._masking.answer(task), self.limits)]
        settings = _settings_of(task)
        boundary.admit(task, settings, self.limits)
        if isinstance(task, m.Initialize):
            return [boundary.release(task, self._run(task, settings, {}).tensors.initial(), self.limits)]
        history = StateHistory(self.store, task)
        if isinstance(task, m.Train):
            return [self._update(task, settings, history)]
        if isinstance(task, m.Evaluate):
            metrics = self._run(task, settings, history.accepted).metrics
            return [boundary.release(task, m.Evaluation(task.round, metrics), self.limits)]
        if self.folder is not None and task.weights:
            self._run(task, settings, history.accepted).save(self.folder / "model.safetensors")
        return []

    def _update(self, task: m.Train, settings: Settings, history: StateHistory) -> m.Message:
        session = self._run(task, settings, history.accepted)
        update, state = session.result()
        charge = Charge(session, update, self.limits, self.store, self.folder is not None)
        update = charge.update
        if settings.codec != "none":
            residuals = history.accepted.get("residuals", {}).get(settings.codec, {})
            delta, residuals = compression.compress(settings.codec, update.delta, residuals)
            update = msgspec.structs.replace(update, delta=delta)
            state["residuals"] = {settings.codec: residuals} if residuals else {}
        sent = self._masking.mask(task, settings, update) if settings.secure_aggregation else update
        answer = boundary.release(task, sent, self.limits, charge.epsilon)
        charge.commit()
        self.epsilon = charge.epsilon
        if self._log is not None and self.epsilon < math.inf:
            self._log.write("privacy", round=task.round, epsilon=self.epsilon, delta=self.limits.delta)
        history.propose(state if update.weight else history.accepted)  # A secure sum also accepts empty updates.
        return answer

    def _run(self, task: m.Task, settings: Settings, state: State) -> Session:
        """Call the train function once."""
        garbage.collect()
        session = Session(task, settings, state, seeds.choose(task, self._seed, settings.seed, self.store), self._log)
        seeds.apply(session.seeds.setup)
        try:
            with session.cleanup, torch.enable_grad():
                self._train(FederatedWorker(session, self.name, self._data, dict(self._args), self._local_rank))
        except SystemExit as exit:
            if exit.code:
                raise ScriptError(f"the train function called sys.exit({exit.code!r})") from exit
        except (ZeroDivisionError, UnboundLocalError, StopIteration) as error:
            # An ordinary script may print an epoch's mean loss. That must not make each evaluation a failure.
            if session.loop.is_training or not session.loop.empty_passes:
                raise
            notice(NO_BATCHES.format(repr(error)))
        return session


def _settings_of(task: m.Task) -> Settings:
    return _parse_settings(msgspec.msgpack.encode(task.settings))


@functools.lru_cache(maxsize=4)
def _parse_settings(encoded: bytes) -> Settings:
    """Validating the settings takes about as long as a small client's training, so it is done once."""
    return Settings.from_table(msgspec.msgpack.decode(encoded))
