"""`simulate`: resolve the arguments, open the run folder and start the driver."""

import contextlib
import dataclasses
import functools
import glob
import json
import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from torch import nn

from paceline.errors import DataError, JobError, PacelineError, nearest
from paceline.federated import checkpoint
from paceline.federated.boundary import Limits
from paceline.federated.messages import Finish
from paceline.federated.report import FederatedRun, Progress
from paceline.federated.run_folder import CHECKPOINT, SIMULATION, RunFolder, stored_settings
from paceline.federated.settings import Settings
from paceline.federated.simulation import pool, ray_pool
from paceline.federated.simulation.clients import Clients
from paceline.federated.simulation.driver import Driver
from paceline.federated.simulation.options import PLACEMENT, Options
from paceline.launching.script import loading
from paceline.utils.atomic_files import write_file
from paceline.utils.log import notice
from paceline.utils.user_input import canonical, read_json


class SimulatedRun(FederatedRun):
    """The result of `simulate`: a `FederatedRun` that can also build each client's model."""

    def __init__(self, folder: Path, clients: Clients) -> None:
        super().__init__(folder)
        self._clients = clients

    def model(self, client: int | str = 0) -> nn.Module:
        """Build the script's model with the global weights, its frozen layers and one client's local layers.

        Args:
            client: The client's index or name.

        Returns:
            The model that the train function passes to `prepare`.

        Raises:
            JobError: There is no such client.
        """
        names = self._clients.names
        state = checkpoint.load(self.folder / CHECKPOINT)
        name = names[int(client)] if client in range(len(names)) else client
        if not isinstance(name, str) or name not in state.clients:
            raise JobError(f"no client {client!r}", f"give an index below {len(names)}, or a name like {names[0]!r}")
        index = state.clients[name]
        accepted = state.accepted.get(name, 0)
        fields = state.round, index, state.weights, accepted, state.run, state.frozen
        task = Finish(self.settings.for_clients(), *fields, statistics=state.statistics)
        with self._clients.loaded():
            return self._clients.site(index).model(task)


def simulate(
    train: Callable[[Any], Any] | str | os.PathLike[str] | None = None,
    data: Any = None,
    *,
    resume: str | os.PathLike[str] | None = None,
    limits: Limits | None = None,
    progress: bool = True,
    **settings: Any,
) -> SimulatedRun:
    """Simulate a federation. Without differential privacy, the same seed gives bitwise identical weights.

    Args:
        train: The train function, or "script.py:function". The default is the `script` setting.
        data: Each client's `worker.data`: a list, a dict by client name, a function of the client's index, or a file
            pattern such as "sites/*.csv". All but the function also set `clients`.
        resume: A run folder to continue, with its settings. Pass a function and in-memory data again.
        limits: The conditions on which each client takes part.
        progress: Print rounds, metrics and ε to stderr.
        **settings: Fields of `Settings`, such as `rounds`, and of `Options`, such as `processes` and `dropout`.

    Returns:
        The finished run.

    Raises:
        JobError: A setting is invalid, or does not fit the resumed run.
        DataError: `data` has none of the forms above.
        ScriptError: The train function cannot be loaded.
        TrainError: The run has paused, because the check has failed or a round cannot be applied. If a client's
            script has raised a paceline error, that error's class is used. The run can be resumed.
        WorkerLost: One of the processes died. The run can be resumed.
        TimedOut: One of the processes exceeded `process_timeout_s`. The run can be resumed.

    Example:
        `simulate(train, partitions.dirichlet(labels, 1000, alpha=0.5), rounds=100, clients_per_round=20)`
    """
    loading.stop_loading()
    changes, given_options = _split_keywords(settings)
    before, saved = (Settings(), {}) if resume is None else _read_saved(Path(resume).expanduser())
    options = Options(**saved.get("options", {}) | given_options)
    data = (saved.get("paths") or None) if data is None else data
    names, data_of = _resolve_data(data)
    if train is None or isinstance(train, str | os.PathLike):
        script: Any = loading.parse(os.fspath(train or changes.get("script", before.script)))
        changes["script"] = str(script)
    else:
        loading.check(script := train)
    changes = {"clients": len(names) or before.clients} | changes
    resolved = before.replace(**changes)
    names = names or [str(index) for index in range(resolved.clients)]
    if len(names) != resolved.clients:
        raise JobError(f"clients = {resolved.clients}, but data has {len(names)} entries", "leave `clients` out")
    if not isinstance(limits, Limits | None):
        raise JobError(f"limits = {limits!r}", "give a paceline.federated.Limits, such as Limits(max_epsilon=8)")
    limits = limits or Limits(**saved.get("limits", {}))
    record = {
        "options": {name: value for name, value in vars(options).items() if name not in PLACEMENT},
        "limits": dataclasses.asdict(limits),
        "paths": _as_paths(data),
        "inputs": ["data"] * (data is not None) + [f"args[{key!r}]" for key in resolved.args],
        "names": names,
    }
    if saved:
        _check_resumable(saved, record)
    clients = Clients(script, names, data_of, resolved, options, limits)
    opened = RunFolder.create(resolved, False) if resume is None else RunFolder.reopen(resume, False, **changes)
    with clients.loaded(), opened as folder:
        write_file(folder.path / SIMULATION, json.dumps(record).encode(), synced=False)
        if progress:
            folder.listeners.append(Progress(resolved))
        try:
            _drive(folder, clients)
        except KeyboardInterrupt, PacelineError:
            notice(f"any applied rounds are saved: resume {folder.path} to continue")
            raise
    return SimulatedRun(folder.path, clients)


def _drive(folder: RunFolder, clients: Clients) -> None:
    clients.folder = str(folder.path / "clients")
    if earlier := folder.evaluated_run():
        indices = checkpoint.load(earlier / CHECKPOINT).clients
        clients.earlier_states = {
            name: f"{earlier.absolute()}/clients/{index}/state" for name, index in indices.items()
        }
    run: Any = clients.run
    with contextlib.ExitStack() as stack:
        if clients.options.ray or clients.options.processes > 1:
            start = ray_pool.actors if clients.options.ray else pool.forked
            run = functools.partial(pool.run, clients, stack.enter_context(start(clients)))
        Driver(folder.server(), clients, run).run()


def _split_keywords(keywords: dict[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the settings and the options under their canonical names."""
    settings, options = ([each.name for each in dataclasses.fields(kind)] for kind in (Settings, Options))
    known = settings + options
    given = {key if key in known else canonical(key, known): value for key, value in keywords.items()}
    if unknown := [key for key in given if key not in known]:
        raise JobError(f"unknown setting {unknown[0]!r}", nearest(unknown[0], known))
    return {key: given[key] for key in settings if key in given}, {key: given[key] for key in options if key in given}


def _read_saved(folder: Path) -> tuple[Settings, dict[str, Any]]:
    if not (folder / SIMULATION).is_file():
        raise JobError(f"{folder} has no {SIMULATION}", "resume the run folder of a federated simulation")
    return stored_settings(folder), read_json(folder / SIMULATION, "simulation record")


def _check_resumable(saved: dict[str, Any], now: dict[str, Any]) -> None:
    if missing := [name for name in saved["inputs"] if name not in now["inputs"]]:
        raise JobError(f"the run was started with {missing[0]}, which is now missing", "pass it again to resume")
    if saved["names"] != now["names"]:
        what = f"the {len(now['names'])} clients differ from the {len(saved['names'])} that the run was started with"
        raise JobError(what, "give the same names in the same order, or start a new run with `initial_weights`")


def _resolve_data(data: Any) -> tuple[list[str], Callable[[int], Any]]:
    """Return the names, or no names if `data` leaves the number of clients open. Raises DataError."""
    if data is None or callable(data):
        return [], data or (lambda _: None)
    if isinstance(data, str | os.PathLike):
        paths = sorted(glob.glob(pattern := os.path.abspath(os.path.expanduser(data))))
        if not paths:
            raise DataError(f"no file matches data = {pattern!r}", 'give a pattern such as "sites/*.csv"')
        names = [Path(path).stem for path in paths]
        if len(set(names)) < len(names):
            common = os.path.commonpath(paths)
            names = [os.path.relpath(path, common) for path in paths]
        return names, paths.__getitem__
    if not isinstance(data, Mapping | Sequence) or not data:
        what = "data is empty" if isinstance(data, Mapping | Sequence) else f"data is a {type(data).__name__}"
        raise DataError(what, "give a list or dict with one entry for each client; `partitions` splits a data set")
    keys = list(data if isinstance(data, Mapping) else range(len(data)))
    names = [str(key) for key in keys]
    if len(set(names)) < len(names):
        raise DataError("two keys of data are the same as text", "give each client a unique name")
    return names, lambda index: data[keys[index]]


def _as_paths(data: Any) -> Any:
    """Return `data` if it names files, which a resumed run can read again. Other data is never stored."""
    if isinstance(data, str | os.PathLike):
        return os.path.abspath(os.path.expanduser(data))
    entries = data.items() if isinstance(data, dict) else list(enumerate(data)) if isinstance(data, list) else []
    if all(isinstance(value, str) and os.path.exists(value) for _, value in entries):
        return {str(key): value for key, value in entries}
    return None
