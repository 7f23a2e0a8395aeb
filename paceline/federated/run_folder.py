"""The server's run folder: settings, events, the checkpoint and the final weights."""

import contextlib
import itertools
import os
import time
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import tomlkit
import torch
from safetensors import SafetensorError
from tomlkit.exceptions import ConvertError

from paceline.config import migration
from paceline.errors import JobError, SaveError
from paceline.federated import adapter, checkpoint
from paceline.federated.messages import Tensors
from paceline.federated.server import Journal, Server, State, best
from paceline.federated.server.private_mechanism import check_first_round
from paceline.federated.settings import Settings
from paceline.federated.statistics import result as statistics
from paceline.model.serialization.tensor_file import save_tensors
from paceline.model.serialization.weights_file import encode_header, load_weights
from paceline.monitor.trackers.process import tracking
from paceline.store import folder_lock
from paceline.store.events.event_log import EventLog
from paceline.utils.atomic_files import atomic_write, sync
from paceline.utils.log import notice
from paceline.utils.user_input import read_toml
from paceline.utils.utf8 import to_utf8

SETTINGS = "federation.toml"
EVENTS = "events/server.jsonl"
CHECKPOINT = "checkpoint.safetensors"
WEIGHTS = "model.safetensors"
BEST = "best.safetensors"
ADAPTERS = {WEIGHTS: "adapter", BEST: "best-adapter"}
SIMULATION = "simulation.json"


class RunFolder(Journal):
    """An open, locked run folder. Use `create` or `reopen` in a `with` statement.

    With `synced`, checkpoints survive a power failure and each event is flushed at once. Simulations need neither.
    """

    def __init__(self, path: Path, settings: Settings, synced: bool) -> None:
        self.path = path
        self.settings = settings
        self._synced = synced
        self._events = EventLog(path / EVENTS)
        self.listeners: list[Callable[[str, dict[str, Any]], None]] = []
        """Each is called with the kind and the fields of every event."""

    @classmethod
    @contextlib.contextmanager
    def create(cls, settings: Settings, synced: bool = True) -> Iterator[RunFolder]:
        """Create `runs/NAME`. Raises JobError if it exists or cannot be written, or `initial_weights` is unreadable."""
        _read_initial_weights(settings)  # Fail before the folder exists.
        if (earlier := _evaluated_run(settings)) and not settings.local_layers:
            settings = settings.replace(local_layers=Settings.load(earlier / SETTINGS).local_layers)
        text = _to_toml(settings)
        check_first_round(settings)
        with cls._open(_make_folder(settings), settings, text, synced) as folder:
            folder.save(State(run=uuid.uuid4().hex))
            folder.write("start", rounds=settings.rounds, clients=settings.clients)
            yield folder

    @classmethod
    @contextlib.contextmanager
    def reopen(cls, path: str | os.PathLike[str], synced: bool = True, **changes: Any) -> Iterator[RunFolder]:
        """Open a folder to resume its run. Raises JobError if it is in use, or `changes` do not fit its checkpoint."""
        path = Path(path).expanduser().absolute()
        if not (path / SETTINGS).is_file():
            raise JobError(f"{path} has no {SETTINGS}", "give the run folder of a federation")
        before = stored_settings(path)
        settings = before.replace(**changes)
        _check_resumable(before, settings)
        _warn_of_dropped_entries(before, settings)
        pause_s = time.time() - (path / EVENTS).stat().st_mtime if (path / EVENTS).exists() else 0.0
        with cls._open(path, settings, _to_toml(settings), synced) as folder:
            folder.write("resume", round=folder.load().round, rounds=settings.rounds, pause_s=max(pause_s, 0.0))
            yield folder

    @classmethod
    @contextlib.contextmanager
    def _open(cls, path: Path, settings: Settings, text: str, synced: bool) -> Iterator[RunFolder]:
        with folder_lock.locked(path):
            with atomic_write(path / SETTINGS, synced) as temporary:
                temporary.write_text(text, "utf-8")
                (path / EVENTS).parent.mkdir(exist_ok=True)
            folder = cls(path, settings, synced)
            with tracking(settings.log_with, path / SETTINGS), contextlib.closing(folder._events):
                yield folder

    def server(self, deployed: bool = False) -> Server:
        """Return a server that continues from this folder's checkpoint and writes to this folder."""
        state = self.load()
        weights = None
        inherited = None
        if self.settings.initial_weights and not state.weights:
            weights = _read_initial_weights(self.settings)
            inherited = statistics.inherited_by(_initial_file(self.settings))
        local_from = _local_from(self.settings)
        return Server(self.settings, self, state, weights, inherited, local_from, self.path.name, deployed)

    def evaluated_run(self) -> Path | None:
        """Return the folder of the run whose model this run only evaluates."""
        return _evaluated_run(self.settings)

    def load(self) -> State:
        """Read the checkpoint. Raises SaveError."""
        return checkpoint.load(self.path / CHECKPOINT)

    def write(self, kind: str, **fields: Any) -> None:
        self._events.write(kind, **fields)
        if self._synced or "client" not in fields:
            self._events.flush()
        for listener in self.listeners:
            listener(kind, fields)

    def save(self, state: State) -> None:
        checkpoint.save(state, self.path / CHECKPOINT, self._synced)
        if self._synced:
            with contextlib.suppress(OSError):  # Some file systems cannot sync a folder.
                sync(self.path)

    def export(self, state: State) -> None:
        self._export(state, state.weights, state.round, WEIGHTS)
        if found := best.current(state, self.settings):
            self._export(state, state.best_weights, found.round, BEST)

    def export_statistics(self, state: State) -> None:
        statistics.write(self.path, state.run, state.declaration, state.statistics)

    def _export(self, state: State, weights: Tensors, round: int, file: str) -> None:
        tensors = weights | {alias: weights[name] for alias, name in state.aliases.items()}
        pairs = [name for name, value in tensors.items() if value.dtype == torch.complex128]
        header = encode_header({"version": round, "aliases": state.aliases, "plain": {}, "complex128": pairs})
        header |= statistics.header(state.run, state.declaration, state.statistics)
        save_tensors(tensors, self.path / file, header)
        if state.adapter:
            try:
                adapter.write(self.path / ADAPTERS[file], state.adapter, tensors)
            except SaveError as error:
                notice(f"the server has written no PEFT adapter: {error}")


def stored_settings(folder: Path) -> Settings:
    """Return the settings with which a run resumes as its release meant it. Raises JobError."""
    table = read_toml(folder / SETTINGS, "federation file")
    return Settings.load(folder / SETTINGS, **migration.federation_changes(table))


def _make_folder(settings: Settings) -> Path:
    base = Path(settings.runs).expanduser().absolute()
    stem = settings.name or f"{time.strftime('%Y%m%d-%H%M%S')}-{settings.method.kind}"
    numbered = () if settings.name else (f"{stem}-{number}" for number in range(2, 1000))
    try:
        base.mkdir(parents=True, exist_ok=True)
        for name in itertools.chain([stem], numbered):
            with contextlib.suppress(FileExistsError):
                (base / name).mkdir()
                return base / name
    except (OSError, ValueError) as error:
        raise JobError(f"cannot make the run folder: {error}", "set `runs` to a folder you may write to") from None
    raise JobError(f"the run folder {base / stem} exists", "choose another name, or resume that run")


def _to_toml(settings: Settings) -> str:
    """Return the settings without the values that TOML cannot hold, such as None or a data set in `args`."""
    args = {}
    for key, value in settings.args.items():
        with contextlib.suppress(ConvertError):
            args[key] = tomlkit.item(value)
    table = settings.to_table() | {"args": args}
    return to_utf8(tomlkit.dumps({key: value for key, value in table.items() if value is not None}))


def _initial_file(settings: Settings) -> Path:
    path = Path(settings.initial_weights).expanduser()
    return path / WEIGHTS if path.is_dir() else path


def _read_initial_weights(settings: Settings) -> Tensors | None:
    if not settings.initial_weights:
        return None
    try:
        return load_weights(_initial_file(settings))
    except (OSError, SafetensorError) as error:
        what = f"cannot read initial_weights = {settings.initial_weights!r}: {error}"
        raise JobError(what, "give a safetensors file, or the folder of a finished run") from None


def _evaluated_run(settings: Settings) -> Path | None:
    if settings.rounds or not settings.initial_weights or (file := _initial_file(settings)).name not in (WEIGHTS, BEST):
        return None
    return file.parent if (file.parent / CHECKPOINT).is_file() and (file.parent / SETTINGS).is_file() else None


def _local_from(settings: Settings) -> Callable[[str], tuple[str, int] | None]:
    """Tell each client which of its stored local layers belong to the evaluated model."""
    if not (settings.local_layers and (earlier := _evaluated_run(settings))):
        return lambda _: None
    state = checkpoint.load(earlier / CHECKPOINT)
    accepted = state.best_accepted if Path(settings.initial_weights).name == BEST else state.accepted
    run = state.run
    return lambda client: (run, accepted.get(client, 0))


def _check_resumable(before: Settings, now: Settings) -> None:
    fixed = {
        "algorithm": (before.method.kind, now.method.kind),
        "local_layers": (before.local_layers, now.local_layers),
        "delta": (before.delta, now.delta),
    }
    if bool(before.noise_multiplier) != bool(now.noise_multiplier):  # One round without noise voids the guarantee.
        fixed["noise_multiplier"] = before.noise_multiplier, now.noise_multiplier
    for name, (saved, given) in fixed.items():
        if saved != given:
            what = f"the run was saved with {name} = {saved!r}, and cannot resume with {given!r}"
            raise JobError(what, "restore that setting, or start a new run with `initial_weights`")


def _warn_of_dropped_entries(before: Settings, now: Settings) -> None:
    """A table that is given on resume replaces the saved one, so the script's defaults may return unnoticed."""
    dropped = [f"args.{name}" for name in before.args if name not in now.args]
    dropped += [f"schedule.{name}" for name in before.schedule if name not in now.schedule]
    if dropped:
        notice(f"the run resumes without {', '.join(dropped)}, with which it was saved; give that again to keep it")
