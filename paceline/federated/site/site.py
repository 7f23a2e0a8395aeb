"""`Site`, one client of a federation. Simulation and deployment both drive it through `handle`."""

import functools
import logging
import math
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import msgspec
import torch
from torch import nn

from paceline.errors import Interrupted, SaveError, ScriptError
from paceline.federated import adapter, boundary, compression, partitions, repetition
from paceline.federated import messages as m
from paceline.federated.declaration import Declaration
from paceline.federated.model_tensors import ModelTensors
from paceline.federated.settings import Settings
from paceline.federated.site import garbage, privacy_budget, script_hash, seeds, study_folder
from paceline.federated.site.data_calls import CheckWanted
from paceline.federated.site.known_folders import KnownFolders
from paceline.federated.site.ledger_store import LedgerStore
from paceline.federated.site.masking import Masking
from paceline.federated.site.privacy_budget import Charge
from paceline.federated.site.session import Session
from paceline.federated.site.state import FileStore, State, StateHistory, Store
from paceline.federated.site.worker import FederatedWorker
from paceline.federated.statistics import result as statistics
from paceline.federated.statistics import sums
from paceline.store.events.event_log import EventLog
from paceline.utils.atomic_files import link
from paceline.utils.log import notice

logger = logging.getLogger(__name__)

LOGGED = ("weight", "metrics", "error", "detail", "declaration", "query")
IGNORED = (
    "this site has no rule for the server's args {}, so its script does not get them. --allow args.NAME=RULE adds one"
)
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
        folder: The place for `state/`, `events.jsonl` and each study's results. None writes no files.
        store: Holds the durable state; by default `folder/state`, or memory if there is no folder.
        limits: The client's conditions for taking part.
        seed: Makes training reproducible. By default the seeds are secret.
        local_rank: The index of this process on its host, which selects `worker.device`.
        server: Names a real site's server in the log. Such a site also prints the server's notices.
        script_file: The file from which `train` was loaded.
        known_folders: Where a real site finds the privacy ledgers of its other folders.

    Attributes:
        error: The exception behind the last answer, if that was a `Failure`.
        epsilon: The total ε after the last update that this object has sent, or infinity.
        refusal: Why the server last left out one of the site's updates, or "".
        model_file: The final model, once a study has delivered one.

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
        server: str = "",
        script_file: str | os.PathLike[str] | None = None,
        known_folders: KnownFolders | None = None,
    ) -> None:
        self.name = name
        self.limits = limits or boundary.Limits()
        self._local_rank = local_rank
        self.folder = None if folder is None else Path(folder).absolute()
        self.store: Store = store if store is not None else FileStore(self.folder / "state") if self.folder else {}
        self.error: Exception | None = None
        self.epsilon = math.inf
        self._train = train
        self._data = data
        self._args = args or {}
        self._seed = seed
        self.refusal = ""
        self._server = server
        self._study = ""
        self.model_file: Path | None = None
        self._hashes = {
            "script": script_hash.file_hash(script_file) if script_file else "",
            "function": script_hash.function_hash(train) if server else "",
        }
        self._masking = Masking()
        self._log: EventLog | None = None
        try:
            if self.folder is not None:
                self.folder.mkdir(0o700, parents=True, exist_ok=True)
        except OSError as error:
            raise SaveError(f"cannot create {folder}: {error.strerror}", "give the site a writable folder") from None
        self._ledgers = LedgerStore(self.store, self.limits, known_folders)
        self._ledgers.register()

    def handle(self, message: Any) -> list[m.Message]:
        """Carry out one of the server's messages, and return the answers. An error or refusal becomes a `Failure`."""
        self.error = None
        log = self._log = EventLog(self.folder / "events.jsonl") if self.folder else None
        try:
            if isinstance(message, m.Task):
                self._note(message)
            answers = self._answer(message)
        except CheckWanted:
            answers = [m.WantsCheck(message.round)]
        except Interrupted:
            raise
        except Exception as error:
            self.error = error
            answers = [boundary.failure(message.round, error)]
            if log is not None:
                log.write_error(error)
        if log is not None:
            for answer in answers:
                fields = {key: getattr(answer, key) for key in LOGGED if hasattr(answer, key)}
                meta, payload = m.pack(answer)
                fields |= {"bytes": len(meta) + sum(part.nbytes for part in payload), "study": self._study}
                log.write("sent", round=message.round, message=type(answer).__name__, **fields)
            log.close()
        return answers

    def model(self, task: m.Task) -> nn.Module:
        """Return the script's model with the task's global weights and this client's local layers."""
        return self._run(_as(m.Finish, task), _settings_of(task), StateHistory(self.store, task).accepted).tensors.model

    def _note(self, task: m.Task) -> None:
        """Log the start of a study, and the server's notices."""
        if self._log is None and not self._server:
            return
        study = study_folder.name_of(task)
        is_new = study_folder.name_of(task) != self._study
        if is_new:
            self._study = study
            self.refusal = ""
            self.model_file = None
        if is_new and self._server and self._log is not None:
            chosen = {"settings": task.settings, "args": task.args}
            self._log.write("study", study=study, server=self._server, **self._hashes, **chosen)
        for each in task.notices:
            text = "".join(character if character.isprintable() else "?" for character in each.text)
            self.refusal = text if each.is_refusal else self.refusal
            if self._server:
                logger.warning("%s", text)
            if self._log is not None:
                self._log.write("notice", study=study, text=text)

    def _answer(self, task: m.Task | m.SecureRequest) -> list[m.Message]:
        if not isinstance(task, m.Task):
            boundary.admit_secure(task, self.limits)
            return [boundary.release(task, self._masking.answer(task), self.limits)]
        settings = _settings_of(task)
        if ignored := boundary.ignored_args(task, self.limits, self._args):
            notice(IGNORED.format(f"{list(ignored)!r:.200}"))
            task = msgspec.structs.replace(task, args={})
        boundary.admit(task, settings, self.limits, self._args)
        if isinstance(task, m.Finish):
            self._finish(task, settings)
            return []
        if isinstance(task, m.Check):
            return [boundary.release(task, self._describe(task, settings), self.limits)]
        if any(own and task.agreed.get(name, own) != own for name, own in self._hashes.items()):
            fix = "run the same script at all sites, or set same_script = false at the server"
            raise boundary.MismatchError("this site's script differs from the federation's", fix)
        if isinstance(task, m.Summarize):
            return [boundary.release(task, self._summarize(task, settings), self.limits)]
        if isinstance(task, m.Initialize):
            session = self._run(task, settings, {})
            initial = msgspec.structs.replace(session.tensors.initial(), adapter=session.adapter)
            return [boundary.release(task, initial, self.limits)]
        history = StateHistory(self.store, task)
        if isinstance(task, m.Train):
            return [self._update(task, settings, history, ignored)]
        reports = self._run(task, settings, history.accepted).reports
        if withheld := reports.arrays.withheld(self.limits.min_count):
            notice(f"this site does not send {', '.join(withheld)}, because it has fewer rows than its min_count")
        metrics = reports.with_given_names() if task.can_opt_in and not settings.best_metric else reports.metrics
        evaluation = m.Evaluation(task.round, metrics, reports.arrays.tensors(self.limits.min_count))
        return [boundary.release(task, evaluation, self.limits)]

    def _describe(self, task: m.Check, settings: Settings) -> m.Description:
        session = self._run(task, settings, StateHistory(self.store, task).accepted)
        calls = session.data_calls
        fields = dict[str, Any](self._hashes, has_budget=self._has_budget(session))
        if calls.query is not None:
            boundary.admit(m.Summarize(task.settings, cohort=settings.clients), settings, self.limits, self._args)
        elif settings.rounds or session.is_prepared or not task.statistics:
            fields |= session.description()
        if settings.rounds:
            privacy_budget.foresee(session, self.limits, self._ledgers)
        is_declared = calls.declaration != Declaration()  # In other scripts, a failed evaluation is only a dropout.
        if is_declared and settings.rounds and settings.evaluate_every and not (calls.query or task.weights):
            del session  # It holds a model.
            self._run(_as(m.Evaluate, task), settings, {}, is_logged=False)
        if calls.digests and task.weights and (sent := self.store.get(_shares_key(task))):
            fields["has_other_rows"] = any(sent.get(name, own) != own for name, own in calls.digests.items())
        own_args = tuple(name for name in (*task.args, *settings.schedule) if name in self._args)
        query = calls.query and sums.concealed(calls.query)
        return m.Description(task.round, calls.declaration, query=query, own_args=own_args, **fields)

    def _summarize(self, task: m.Summarize, settings: Settings) -> m.Sums:
        calls = self._run(task, settings, StateHistory(self.store, task).accepted).data_calls
        if calls.query is None or calls.words is None:
            raise boundary.MismatchError(
                "the script does not ask for these statistics", "make the same calls every time"
            )
        if self._server:  # Thousands of simulated clients would each write a file.
            self.store[_shares_key(task)] = (self.store.get(_shares_key(task)) or {}) | calls.digests
        words = self._masking.mask_words(task, calls.words) if settings.secure_aggregation else calls.words
        return m.Sums(task.round, torch.from_numpy(words), settings.secure_aggregation, calls.query.edges)

    def _finish(self, task: m.Finish, settings: Settings) -> None:
        """Write the study's results. Only a study that has trained replaces the model at the top of the folder."""
        if self.folder is None or task.paused or not (task.weights or task.statistics):
            return
        folder = study_folder.create(self.folder, task)
        history = StateHistory(self.store, task)
        if not task.weights:
            statistics.write(folder, task.run, Declaration(), task.statistics)
            self.model_file = folder / statistics.FILE
            return
        session = self._save(task, settings, history.accepted, folder / study_folder.MODEL, "adapter")
        statistics.write(folder, task.run, session.data_calls.declaration, task.statistics)
        if task.best:
            best = msgspec.structs.replace(task, weights=task.best, round=task.best_round)
            self._save(best, settings, history.at_best, folder / study_folder.BEST, "best-adapter")
        self.model_file = (self.folder if task.round else folder) / study_folder.MODEL
        if task.round:
            link(folder / study_folder.MODEL, self.model_file)

    def _save(self, task: m.Finish, settings: Settings, state: State, path: Path, adapter_name: str) -> Session:
        session = self._run(task, settings, state)
        session.save(path)
        if session.adapter:
            try:
                adapter.write(path.with_name(adapter_name), session.adapter, ModelTensors(session.tensors.model).all)
            except SaveError as error:
                notice(f"this site has written no PEFT adapter: {error}")
        return session

    def _update(self, task: m.Train, settings: Settings, history: StateHistory, ignored: tuple[str, ...]) -> m.Message:
        session = self._run(task, settings, history.accepted)
        repetition.check_seeds(task.run, task.index, task.round)
        update, state = session.result()
        charge = Charge(session, update, self.limits, self._ledgers, self.folder is not None)
        digests = session.digests() | self._hashes if task.can_opt_in else {}
        traits = m.Traits(self._has_budget(session), bool(state["kept"]), digests, ignored)
        update = msgspec.structs.replace(charge.update, traits=traits)
        if settings.codec != "none":
            residuals = history.accepted.get("residuals", {}).get(settings.codec, {})
            # A robust aggregator may leave out any value, and does not say which.
            unclipped_norm = (settings.clip_norm or math.inf) if settings.aggregator == "mean" else 0.0
            delta, residuals = compression.compress(settings.codec, update.delta, residuals, unclipped_norm)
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

    def _has_budget(self, session: Session) -> bool:
        return session.uses_opacus or self.limits.max_epsilon is not None

    def _run(self, task: m.Task, settings: Settings, state: State, is_logged: bool = True) -> Session:
        """Call the train function once."""
        garbage.collect()
        chosen = seeds.choose(task, self._seed, settings.seed, self.store)
        session = Session(task, settings, state, chosen, self._log if is_logged else None, self.limits.min_count)
        args = {**task.args, **settings.scheduled(task.round), **self._args}
        seeds.apply(session.seeds.setup)
        try:
            with session.cleanup, torch.enable_grad(), partitions.by_default(settings.dirichlet):
                self._train(FederatedWorker(session, self.name, self._data, args, self._local_rank))
        except SystemExit as exit:
            if exit.code:
                raise ScriptError(f"the train function called sys.exit({exit.code!r})") from exit
        except (ZeroDivisionError, UnboundLocalError, StopIteration) as error:
            # An ordinary script may print an epoch's mean loss. That must not make each evaluation a failure.
            if session.loop.is_training or not session.loop.empty_passes:
                raise
            notice(NO_BATCHES.format(repr(error)))
        return session


def _shares_key(task: m.Task) -> str:
    return f"statistics-{study_folder.name_of(task)}"


def _as(kind: type[m.Task], task: m.Task) -> m.Task:
    return kind(*(getattr(task, field) for field in m.Task.__struct_fields__))


def _settings_of(task: m.Task) -> Settings:
    return _parse_settings(msgspec.msgpack.encode(task.settings))


@functools.lru_cache(maxsize=4)
def _parse_settings(encoded: bytes) -> Settings:
    """Validating the settings takes about as long as a small client's training, so it is done once."""
    return Settings.from_table(msgspec.msgpack.decode(encoded))
