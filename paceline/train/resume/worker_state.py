"""What a worker needs to enter a run in progress: the loop position, schedulers, kept objects and script variables."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterator, Sequence, Sized
from typing import Any, NamedTuple, Protocol

import torch

from paceline.artifacts.checkpoints import checkpoint_folder
from paceline.artifacts.checkpoints.checkpoint_folder import Checkpoint
from paceline.artifacts.events.event_log import EventLog
from paceline.errors import DataError, ModelError, SaveError
from paceline.exchange.client.connection import Client
from paceline.exchange.client.run_files import RunFolder
from paceline.exchange.interfaces import Exchange
from paceline.job import Job
from paceline.log import notice
from paceline.model.serialization import state_dicts
from paceline.model.serialization.state_dicts import EncodedState
from paceline.protocol import messages as m
from paceline.protocol.worker.captures import CaptureSlot
from paceline.train import rng_state
from paceline.train.resume import object_registry, rank_states
from paceline.train.resume.frozen_layers import FrozenLayers
from paceline.train.resume.hyperparameters import Hyperparameters
from paceline.train.resume.layer_attributes import LayerAttributes
from paceline.train.resume.obstacles import ResumeObstacles
from paceline.train.resume.progress_reports import EPOCH_START, POSITION, ProgressReports
from paceline.train.resume.pruned_weights import PrunedWeights
from paceline.train.resume.schedules import Schedules
from paceline.train.resume.variable_capture import ScriptVariables
from paceline.train.scheduler_pace import pace

REPLAY_FIX = (
    "on resume, restart or late joining, completed epochs yield no batches, but the code after each one runs again: "
    "skip them with `for epoch in worker.epochs(10)` in place of range(10), or with `for step in worker.steps(1000)`"
)

SAVED_ALONE = (
    "the servers saved this checkpoint without the workers, so random states and script variables other than numbers "
    "start afresh"
)

OWN_DATA = (
    "worker {rank} has its own data, and a checkpoint can send its last batch to the server; to allow that, give an "
    "interval such as --save-every 10min"
)

ERROR_FEEDBACK = {"codec", "gradient sum"}
"""The components with a worker's own rounding errors. A new worker drops them, as does a run with another exchange."""


class Stateful(Protocol):
    """An object that can be saved in a checkpoint."""

    def state_dict(self) -> Any: ...

    def load_state_dict(self, state: Any, /) -> Any: ...


def _load_all(components: dict[str, Stateful], saved: dict[str, Any]) -> None:
    for name, thing in components.items():
        if saved.get(name):
            thing.load_state_dict(saved[name])


def keep_nothing() -> None:
    """The result of `copy_step_start` if there is no copy."""


class RngState:
    """The random states of this process."""

    def state_dict(self) -> rng_state.States:
        return rng_state.states()

    def load_state_dict(self, state: rng_state.States) -> None:
        rng_state.restore(state)


class DictState:
    """Adapts a dict to `Stateful`."""

    def __init__(self, entries: dict[Any, Any]) -> None:
        self._entries = entries

    def state_dict(self) -> dict[Any, Any]:
        return dict(self._entries)

    def load_state_dict(self, state: dict[Any, Any]) -> None:
        self._entries.clear()
        self._entries.update(state)


class LoopNumbers:
    """The script variables in a progress report. Other variables may hold training data, which must not be sent."""

    def __init__(self, variables: ScriptVariables) -> None:
        self.state_dict, self.load_state_dict = variables.numbers, variables.load_numbers


class Capture(NamedTuple):
    """A worker's share of a checkpoint: the files to write, and those that its machines have already written."""

    files: dict[str, checkpoint_folder.Writer]
    stages: m.CheckpointSaved


class WorkerState:
    """Snapshots the worker state when a checkpoint is due, and writes it to the run folder.

    A resumed script replays from its start. The state is restored when its loop reaches the saved position. A
    restarted or late worker does the same, with a progress report in place of the checkpoint.
    """

    layout = rank_states.RankLayout()

    def __init__(
        self, rank: int, client: Client, log: EventLog, folder: RunFolder, saves: bool, checkpoint: Checkpoint | None
    ) -> None:
        self._captures: CaptureSlot[Capture] = CaptureSlot()
        self._saves = saves
        self.is_optional = False
        """Whether the checkpoints are automatic, so that a script that does not allow them trains without."""
        self.refusal = ""
        """Why it does so."""
        self._capture_began_s = 0.0
        self.position: Any = None
        """The loop position at which this worker enters the run."""
        self.sends_reports = False
        self._target: m.RunProgress | None = None
        self._has_trained = False
        self._has_loader = False
        self._device: torch.device | None = None
        self.data: Stateful = DictState({})
        """The fingerprint of the training data. Loading that of other data raises DataError."""
        self.on_replay_end: Callable[[], None] = lambda: None
        self._rank = rank
        self._client = client
        self._log = log
        self._folder = folder
        self._kept: dict[str, Stateful] = {}
        self._kept_objects: list[Any] = []
        self._optimizers: Sequence[torch.optim.Optimizer] = ()
        self._settings: dict[str, Stateful] = {}
        self.names: dict[str, str] = {}
        """The `spec_names` of the whole model."""
        self._checkpoint = checkpoint
        self._exchange: Exchange
        self._variables: ScriptVariables
        self._layers: LayerAttributes
        self._obstacles: ResumeObstacles
        self._pruned: PrunedWeights | None = None
        self._writer: threading.Thread | None = None
        self._to_restore: dict[str, Any] = {}
        if checkpoint is not None:
            self._load(checkpoint)
        client.route(m.CheckpointDue, self._on_due, self._captures.reset)
        client.route(m.SaveCheckpoint, self._on_save, self._captures.reset)

    def _load(self, checkpoint: Checkpoint) -> None:
        """Read this worker's state. A new worker or fsdp rank takes another's, but keeps its own random state."""
        self._folder.archived = checkpoint.manifest.archived
        if not checkpoint.workers:  # all had failed, so this worker enters like a restarted one
            notice(SAVED_ALONE)
            return
        state = state_dicts.read(checkpoint.folder / checkpoint.state_file_for(self._rank), self._device)
        state, is_own = rank_states.select(state, self.layout, self._device)
        self.position, self._to_restore = state["place"], state["parts"]
        if self._rank not in checkpoint.workers:
            for name in ERROR_FEEDBACK:
                self._to_restore.pop(name, None)
            if checkpoint.manifest.data.awaits(self._rank):
                notice(f"worker {self._rank} had failed when the checkpoint was saved, so it starts its epoch again")
                self.position |= {"read": 0, "source": None}
        if self._rank not in checkpoint.workers or not is_own:
            del self._to_restore["random"]
            if self._to_restore.get("data"):
                self._to_restore["data"]["is_of_other_rank"] = True
            self._to_restore["variables"]["drawn"] = {}
            self.position |= {"began": {}, "ahead": None}
            if not self.position.get("start", {}).get("shared"):
                self.position |= {"start": {}, "bookmark": None}

    @property
    def saves(self) -> bool:
        """Whether the run saves checkpoints."""
        return self._saves

    @property
    def saved_data(self) -> dict[str, Any]:
        """The data fingerprint of the checkpoint that is being resumed, if any."""
        saved: dict[str, Any] = self._to_restore.get("data", {})
        return saved

    @property
    def is_replaying(self) -> bool:
        """Whether the script has yet to reach the run's position."""
        return bool(self._to_restore) or self.is_joining

    @property
    def is_joining(self) -> bool:
        """Whether the script replays up to a progress report."""
        return self._target is not None

    @property
    def is_tracked(self) -> bool:
        """Whether the state is saved, reported or restored."""
        return self._saves or self.sends_reports or self.is_replaying

    @property
    def variables(self) -> ScriptVariables:
        return self._variables

    @property
    def _due(self) -> m.CheckpointDue | None:
        """The checkpoint that the loop must capture. One that the leader saves alone needs no further batch."""
        due = self._captures.due
        return None if due is None or due.alone else due

    @property
    def is_due(self) -> bool:
        """Whether to take a snapshot before the next batch."""
        return self._due is not None and not self.is_replaying and self._exchange.can_checkpoint

    @property
    def can_report(self) -> bool:
        """Whether another worker may need the current state. Local steps count only once they are exchanged."""
        return self.sends_reports and not self.is_replaying and self._exchange.can_checkpoint

    def needs_step_report(self) -> bool:
        """Return whether a replacement or a checkpoint's manifest can use a report of the step that has just ended."""
        if self._exchange.is_replaceable or not self.reports.has_entered:
            return self.sends_reports
        self._on_leader(lambda: None)  # All ranks learn of a checkpoint that has become due since the step.
        return self.is_due

    def flush_if_final(self) -> None:
        """Send pending local updates if the run ends with the due checkpoint: the next exchange may be far away."""
        due = self._due
        if due is not None and due.last and not (self.is_replaying or self._exchange.can_checkpoint):
            self._client.try_or_rejoin(self._exchange.flush)

    def rng_states(self) -> rng_state.States:
        """Return the current random states, or nothing if the run saves no checkpoints."""
        return rng_state.states() if self._saves else {}

    # Components -------------------------------------------------------------------------------------------------------

    def keep(self, name: str, thing: Any) -> None:
        """See `Worker.keep`."""
        self._kept_objects.append(thing)
        if isinstance(thing, dict):
            thing = DictState(thing)
        if not (hasattr(thing, "state_dict") and hasattr(thing, "load_state_dict")):
            raise ModelError(
                f"keep({name!r}): a {type(thing).__name__} has no state_dict()", "pass one that has, or a dict"
            )
        if name in self._kept:
            raise ModelError(f"keep({name!r}) was called before", "give each object a unique name")
        EncodedState(thing.state_dict(), name)
        self._kept[name] = thing

    def attach(
        self,
        exchange: Exchange,
        model: torch.nn.Module,
        optimizers: Sequence[torch.optim.Optimizer],
        loader: Any,
        steps: Stateful,
        job: Job,
    ) -> None:
        """Register the prepared objects and the step counters, before the worker joins training."""
        self._exchange, self._model, self._is_split = exchange, model, job.parallel.ranks > 1
        self._device = next((each.device for each in model.parameters() if not each.is_cpu), None)
        if self._checkpoint is not None:
            if self._device is not None:
                self._load(self._checkpoint)  # again, now that the device is known
            exchange.resume_from(self._checkpoint.model_files)
        self._optimizers = optimizers
        self._obstacles = ResumeObstacles(optimizers if self._saves else ())
        self._has_loader = loader is not None
        self._settings = {
            f"optimizer {index}": Hyperparameters(optimizer) for index, optimizer in enumerate(optimizers)
        }
        self.schedules = Schedules(optimizers, job.accumulate)
        self._settings |= {"steps": steps, "schedules": self.schedules, "frozen": FrozenLayers(model)}
        self.sends_reports = job.reports_progress(servers_step=exchange.optimizer_home == "servers")
        self.reports = ProgressReports(self._client, self._reported_components, job.start_s, self._on_leader)
        pace.forget()
        self._variables = ScriptVariables(model, loader)
        self._variables.kept = self._kept_objects
        self._layers = LayerAttributes(model)

    def begin_phase(self) -> None:
        """Forget the checkpoint and the position at which this worker entered an earlier training phase."""
        self._checkpoint = self.position = None
        self._captures.drop_capture()
        self._folder.archived, self.data = {}, DictState({})

    def begin_pass(self) -> None:
        if self.is_tracked:
            self.schedules.record_definitions()
            self._variables.begin_pass()
            self._layers.observe()
            self._obstacles.begin_pass(self._script_objects())

    def end_pass(self) -> None:
        if self._saves:
            self._obstacles.end_pass(self._script_objects())

    def forget_peek(self) -> None:
        """Treat the script's code since its look at a sample batch as setup."""
        self._variables.forget_initial()
        self._layers.forget_initial()

    def check_pruning(self) -> None:
        """Warn if the script has pruned between entering the run and its first step. Call this at each step."""
        if self._pruned is not None:
            self._pruned.check()
            self._pruned = None

    def after_batch(self) -> None:
        self._has_trained = True
        if self.position is not None and self.position["read"]:
            self._variables.warn_reset_counters(self.position["read"])

    def _script_objects(self) -> dict[str, Stateful]:
        """Return the components that the script creates."""
        kept = {f"kept {name}": thing for name, thing in self._kept.items()}
        return object_registry.find(self._optimizers) | kept

    def _components(self) -> dict[str, Stateful]:
        """Return the components of the state, in the order in which they are restored."""
        # Loading the step counts starts a new round of local steps, so the saved round must be loaded afterwards.
        exchange = {"steps": self._settings["steps"], **self._exchange.stateful()}
        components = {**self._script_objects(), **exchange, **self._settings}
        script: dict[str, Stateful] = {"variables": self._variables, "layer attributes": self._layers}
        return {"data": self.data, **components, **script, "random": RngState()}

    def _reported_components(self) -> dict[str, Any]:
        """Return the components that one worker can take from another."""
        private = {"data", "variables", "random", *self._exchange.stateful()}
        common = {name: thing for name, thing in self._components().items() if name not in private}
        return common | {"numbers": LoopNumbers(self._variables)}

    # Snapshots --------------------------------------------------------------------------------------------------------

    def snapshot(self, position: Any) -> EncodedState:
        """Copy the current state. Raises SaveError if it cannot be serialized, unless checkpoints are optional."""
        self._capture_began_s = time.monotonic()
        self._obstacles.warn(self._script_objects(), is_prepared_loop=self._has_loader)
        with self.needed_by_checkpoints():
            return EncodedState(self._state_dict(position), "state")
        return EncodedState({}, "state")

    @contextlib.contextmanager
    def needed_by_checkpoints(self) -> Iterator[None]:
        """Run a block that only checkpoints need. If they are optional, its error turns them off instead."""
        try:
            yield
        except (DataError, ModelError, SaveError) as error:
            if not self.is_optional or self.is_replaying:
                raise
            self._refuse(str(error))

    def protect_own_data(self) -> None:
        """Keep a worker's own examples from leaving its host in checkpoints that nobody has asked for."""
        if self.is_optional and not self._folder.is_local:
            self._refuse(OWN_DATA.format(rank=self._rank))

    def _refuse(self, reason: str) -> None:
        if not self.refusal:
            self.refusal = reason
            self._client.refuse_checkpoints(reason)

    def _state_dict(self, position: Any) -> dict[str, Any]:
        components = {name: thing.state_dict() for name, thing in self._components().items()}
        return {"place": position, "parts": components, "names": self.names}

    def skip_epoch(self) -> None:
        """Suppress PyTorch's warning that a scheduler steps before its optimizer, as it does in a replayed epoch."""
        for optimizer in self._optimizers:
            for schedule in object_registry.schedulers(optimizer):
                schedule.optimizer._opt_called = True

    def copy_step_start(self, position: Callable[[], Any], loader: Sized, drawn: int) -> Callable[[], None]:
        """Copy the state before a step's first batch, if a checkpoint may need it when a machine is lost in that step.

        Args:
            position: Returns the loop's position, as for `snapshot`.
            loader: The source of the batch. It need not have a length.
            drawn: The number of batches that it has yielded in this pass.

        Returns:
            A function to call if the loader then yields a batch. Otherwise the copy is dropped, as a snapshot is.
        """
        return keep_nothing

    def check_serializable(self) -> None:
        """Raise SaveError now if a later checkpoint would fail."""
        if self._saves:
            self.snapshot(None)

    def submit(self, state: EncodedState) -> None:
        """Offer a snapshot for the due checkpoint. A later one may replace it."""
        if (due := self._due) is None or self.refusal:
            return
        stages = self._exchange.save_stages(due.number)
        model, edits = self._client.retry(self._exchange.snapshot) if stages is None else (None, 0.0)
        capture = self._capture(state, stages or m.CheckpointSaved(due.number))
        if model is not None:
            capture.files[f"replica-{self._rank}.safetensors"] = model
        self._client.call(self._offer, capture, edits)

    def _capture(self, state: EncodedState, stages: m.CheckpointSaved) -> Capture:
        """Return this worker's share of a checkpoint, and mark its place in the log."""
        self._log.write("cut", cut=stages.number)
        return Capture({checkpoint_folder.worker_state_file(self._rank): state}, stages)

    # Restoring --------------------------------------------------------------------------------------------------------

    def aim_at(self, run: m.RunProgress) -> None:
        """Replay up to the position of a progress report."""
        self._target = run
        if run.report is not None:
            self.position = state_dicts.from_bytes(run.report.components[POSITION])
            self.position["read"] = max(0, run.report.read) + run.report.behind
            self.position["behind"] = run.report.behind
            # The report has only the leader's random states, and fsdp ranks need different ones.
            if run.is_own and self.layout.fsdp == 1 and (start := run.report.components.get(EPOCH_START)):
                self.position["start"] = state_dicts.from_bytes(start)
        else:
            self.position = {"epoch": max(0, run.epoch), "read": 0, "source": None, "began": {}, "ahead": None}

    def restore(self) -> None:
        """Restore the saved state. Raises ModelError if the script no longer has one of the saved objects."""
        self.skip_epoch()
        if self._target is not None:
            self._restore_report(self._target)
        else:
            self._restore_checkpoint()
        self._pruned = PrunedWeights(self._model, refresh=not self._is_split)

    def _restore_report(self, run: m.RunProgress) -> None:
        self.begin_pass()
        self._client.retry(self._exchange.finish_replay)
        if not run.has_peers and self._exchange.optimizer_home == "servers":
            self._client.send(m.CaughtUp())  # otherwise its edits stay ignored until its first step: peers make them
        self.on_replay_end()
        self._target = None
        components, report = self._reported_components(), run.report
        encoded = self._large_components() | (report.components if report else {})
        saved = {name: state_dicts.from_bytes(data, self._device) for name, data in encoded.items()}
        if not self._has_trained and (missing := components.keys() - saved.keys()):
            saved |= self._last_saved(missing)
        if unknown := sorted(saved.keys() - components.keys() - {POSITION, EPOCH_START}):
            notice(f"worker {self._rank} lacks the run's {', '.join(unknown)}. Create such objects before the loop")
        _load_all(components, saved)
        if report is not None and report.behind:
            pace.skip_batches(report.behind)
            notice(
                f"the state that worker {self._rank} took over misses the run's last {report.behind} batches. "
                "Schedulers were advanced, but kept objects and counters were not"
            )

    def _on_leader(self, function: Callable[[], None]) -> None:
        """Call a function that may need the other ranks of a split worker."""
        function()

    def _large_components(self) -> dict[str, bytes]:
        return self.reports.pop_large()

    def _last_saved(self, names: set[str]) -> dict[str, Any]:
        """Return what the latest checkpoint has of the components that no worker could provide, and warn."""
        saved = {}
        with contextlib.suppress(OSError):  # it may be pruned meanwhile
            if (checkpoint := checkpoint_folder.newest(self._folder.path)) is not None and checkpoint.workers:
                file = checkpoint.folder / checkpoint.state_file_for(self._rank)
                saved = state_dicts.read(file, self._device)["parts"]
        for name in sorted(names):
            source = "the latest checkpoint" if name in saved else "its initial state"
            notice(f"no other worker could provide {name}, so worker {self._rank} continues it from {source}")
        return {name: saved[name] for name in names & saved.keys()}

    def _restore_checkpoint(self) -> None:
        self._client.run(self._client.protocol.finish_replay())
        self.on_replay_end()
        saved, self._to_restore = self._to_restore, {}
        components = self._components()
        for name in ERROR_FEEDBACK - components.keys():
            saved.pop(name, None)
        if unknown := sorted(saved.keys() - components.keys()):
            raise ModelError(
                f"the run was saved with {', '.join(unknown)}, which the script no longer has",
                "create and keep the same objects as in the first run, before the first batch",
            )
        _load_all(components, saved)

    def check_resumed(self) -> None:
        """Raise DataError if the script has ended before it reached the saved position."""
        if self._to_restore:
            raise DataError(
                f"the script ended before it reached epoch {self.position['epoch']}, where the run was resumed",
                REPLAY_FIX,
            )

    # Under the event loop's lock --------------------------------------------------------------------------------------

    def _offer(self, capture: Capture, edits: float) -> None:
        if self._captures.offer(capture.stages.number, capture):
            self._client.send(m.StateCaptured(capture.stages.number, edits, time.monotonic() - self._capture_began_s))

    def _on_due(self, _: int, message: m.CheckpointDue, __: memoryview) -> None:
        self._captures.on_due(message)

    def _on_save(self, _: int, __: m.SaveCheckpoint, ___: memoryview) -> None:
        if (capture := self._captures.take()) is not None:
            writer = threading.Thread(target=self._write, args=capture, name="paceline-checkpoint")
            writer.start()
            self._writer = writer  # only now, because a thread cannot be joined before it starts

    # The writer's thread ----------------------------------------------------------------------------------------------

    def _write(self, files: dict[str, checkpoint_folder.Writer], stages: m.CheckpointSaved) -> None:
        self._log.flush()
        saved = checkpoint_folder.save(self._folder, stages.number, files)
        self._client.send(m.CheckpointSaved(saved.number, saved.parts + stages.parts, saved.problem or stages.problem))

    def wait_for_write(self) -> None:
        if self._writer is not None:
            self._writer.join()
