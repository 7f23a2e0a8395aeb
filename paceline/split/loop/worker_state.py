"""The worker state of a split worker, whose model is divided among several processes, called ranks.

Every rank runs the script and has its own state, but only rank 0, the *leader*, talks to the coordinator. So the leader
decides when to report progress, and fetches what the *followers* need to enter a run. `lead(function, type, name)` runs
a function on the leader and returns its result on every rank. All ranks must therefore make the same calls.
"""

import functools
from collections.abc import Callable
from typing import Any

from paceline.client.run_files import RunFolder
from paceline.model.serialization import state_dicts
from paceline.model.serialization.state_dicts import EncodedState
from paceline.split.loop.checkpointer import SplitCheckpointer, rank_layout
from paceline.split.loop.client import SplitClient
from paceline.store.checkpoints.checkpoint_folder import Checkpoint
from paceline.store.events.event_log import EventLog
from paceline.train.resume.components import Components
from paceline.train.resume.progress_reports import ProgressReports
from paceline.train.resume.replay import Replay
from paceline.train.resume.worker_state import WorkerState


class SplitReplay(Replay):
    """Restores each rank's own part of a checkpoint, and passes on what only the leader can get."""

    def __init__(
        self, rank: int, client: SplitClient, folder: RunFolder, components: Components, checkpoint: Checkpoint | None
    ) -> None:
        self._lead = client.commands.lead
        self._layout = rank_layout(client.mesh)  # The base class needs it to read the checkpoint.
        super().__init__(rank, client, folder, components, checkpoint)

    def _large_components(self, reports: ProgressReports) -> dict[str, bytes]:
        pop = functools.partial(super()._large_components, reports)
        return self._lead(pop, dict[str, bytes], "entering the run")

    def _from_latest_checkpoint(self, names: set[str]) -> dict[str, Any]:
        def read() -> bytes:
            return EncodedState(Replay._from_latest_checkpoint(self, names), "state").to_bytes()  # noqa: SLF001

        encoded = self._lead(read, bytes, "entering the run")  # A follower may have no access to the run folder.
        return dict(state_dicts.from_bytes(encoded, self._device))


class SplitWorkerState(WorkerState):
    """Makes all ranks save, report and restore at the same batch."""

    _replay_class = SplitReplay
    _checkpointer_class = SplitCheckpointer

    def __init__(
        self,
        rank: int,
        client: SplitClient,
        log: EventLog,
        folder: RunFolder,
        saves: bool,
        checkpoint: Checkpoint | None,
    ) -> None:
        self._mesh = client.mesh
        self._lead = client.commands.lead
        super().__init__(rank, client, log, folder, saves, checkpoint)

    @property
    def can_report(self) -> bool:
        """The leader's answer. Reading it is a collective."""
        return self.sends_reports and bool(self._mesh.broadcast(super().can_report, name="a progress report"))

    def _on_leader(self, function: Callable[[], None]) -> None:
        self._lead(function, None, "a progress report")
