"""A client's durable state, which never leaves its site."""

import hashlib
import os
from pathlib import Path
from typing import Any, Protocol

from safetensors import SafetensorError

from paceline.errors import SaveError
from paceline.federated.messages import Task, Train
from paceline.model.serialization import state_dicts
from paceline.utils.atomic_files import atomic_write, sync
from paceline.utils.log import notice

State = dict[str, dict[str, Any]]
"""A client's "local" layers, "kept" objects, "algorithm" state and compression "residuals", each by name."""


class Store(Protocol):
    """Holds one client's records of tensors and plain data. A dict is a store."""

    def get(self, key: str, /) -> Any:
        """Return a record, or None. The caller must not modify it."""

    def __setitem__(self, key: str, record: Any, /) -> None:
        """Replace a record atomically."""


class FileStore:
    """Stores each record as a safetensors file in a private folder. With `synced`, a write survives a power failure."""

    def __init__(self, folder: str | os.PathLike[str], synced: bool = True) -> None:
        self._folder = folder
        self._synced = synced

    def get(self, key: str) -> Any:
        path = f"{os.fspath(self._folder)}/{key}.safetensors"
        try:
            os.stat(path)
            return state_dicts.read(Path(path))
        except FileNotFoundError:
            return None
        except (OSError, SafetensorError, ValueError, KeyError) as error:
            raise SaveError(f"cannot read the client's state in {path}: {error}", "restore it from a backup") from None

    def __setitem__(self, key: str, record: Any) -> None:
        folder = Path(self._folder)
        folder.mkdir(0o700, parents=True, exist_ok=True)
        with atomic_write(folder / f"{key}.safetensors", self._synced) as temporary:
            state_dicts.EncodedState(record, key).write(temporary)
        if self._synced:
            sync(folder)


class StateHistory:
    """The state after a client's last accepted update, and the state after the update that it has sent since.

    A client cannot know whether an update will count, so it saves both before sending. The next task names the accepted
    round. A dropped update therefore leaves no trace, whichever side restarts in between.
    """

    def __init__(self, store: Store, task: Task) -> None:
        self._store = store
        self._task = task
        self._key = _key_of(task.run)
        self._states: dict[int, State] = store.get(self._key) or {}
        self.accepted: State = {}
        if task.local_from is not None and not isinstance(task, Train):
            run, round = task.local_from
            self.accepted = {"local": (store.get(_key_of(run)) or {}).get(round, {}).get("local", {})}
        elif self._states and task.accepted:
            closest = min(self._states, key=lambda round: abs(round - task.accepted))
            self.accepted = self._states[closest]
            if closest != task.accepted:
                notice(f"this site has no state from round {task.accepted}, so it continues from round {closest}")

    @property
    def at_best(self) -> State:
        """The accepted state after the run's best round."""
        return self._states.get(self._task.accepted_at_best, {})

    def propose(self, state: State) -> None:
        """Save the state that applies if the server accepts this round's update. A stateless client writes nothing."""
        if self._task.accepted and not self._states and (state.get("local") or state.get("algorithm")):
            notice("this site has no state from its earlier rounds, so it starts afresh. Was its folder moved?")
        if self._states or any(state.values()):
            task = self._task
            local = self.at_best.get("local")
            best = {task.accepted_at_best: {"local": local}} if local else {}
            self._store[self._key] = best | {task.accepted: self.accepted, task.round: state}


def _key_of(run: str) -> str:
    return f"run-{hashlib.sha256(run.encode()).hexdigest()[:16]}"  # The server chooses no file name.
