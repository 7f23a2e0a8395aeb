"""Capture the checkpoints of a split worker, whose model is divided among several processes, called ranks.

All ranks must take their snapshots at the same batch. But only rank 0, the *leader*, hears from the coordinator that a
checkpoint is due, so it decides for the *followers*. They send it their states, and it writes them into one file.
`lead(function, type, name)` runs a function on the leader while the followers serve it, and is a collective.
"""

import functools
from typing import Any

import torch

from paceline.client.run_files import RunFolder
from paceline.errors import SaveError
from paceline.model.serialization.state_dicts import EncodedState
from paceline.model.tensor_bytes import from_bytes
from paceline.split.loop.client import SplitClient
from paceline.split.mesh import RankMesh
from paceline.store.events.event_log import EventLog
from paceline.train.resume import rank_states
from paceline.train.resume.checkpointer import Checkpointer
from paceline.train.resume.components import Components
from paceline.train.resume.replay import Replay

SNAPSHOT = "a snapshot of the worker state"
"""Names the collectives of a snapshot, for the error if a rank is elsewhere."""


def rank_layout(mesh: RankMesh) -> rank_states.RankLayout:
    """Return this process's rank, and how its worker is split."""
    parallel = mesh.parallel
    return rank_states.RankLayout(mesh.rank, pipeline=parallel.pipeline, fsdp=parallel.fsdp, tensor=parallel.tensor)


class SplitCheckpointer(Checkpointer):
    """All ranks must use `is_due`, `flush_if_final`, `snapshot` and `submit` together."""

    def __init__(
        self,
        rank: int,
        client: SplitClient,
        log: EventLog,
        folder: RunFolder,
        components: Components,
        replay: Replay,
        saves: bool,
    ) -> None:
        self._mesh = client.mesh
        self._lead = client.commands.lead
        self._layout = rank_layout(client.mesh)
        self._may_be_due = False
        """Whether a checkpoint was due at the end of the last `lead`. Other batches need no collective."""
        super().__init__(rank, client, log, folder, components, replay, saves)
        client.commands.share("checkpoint", read=self._publish_due, write=self._adopt_due)

    # Deciding together ------------------------------------------------------------------------------------------------

    def _publish_due(self) -> bool:
        """Run on the leader after each `lead`. The followers' `_adopt_due` gets the result."""
        self._may_be_due = self._due is not None
        return self._may_be_due

    def _adopt_due(self, is_due: bool) -> None:
        self._may_be_due = is_due

    @property
    def is_due(self) -> bool:
        return self._may_be_due and bool(self._mesh.broadcast(super().is_due, name="a checkpoint"))

    def flush_if_final(self) -> None:
        if self._may_be_due:
            self._lead(super().flush_if_final, None, "a checkpoint")

    def submit(self, state: EncodedState) -> None:
        self._lead(functools.partial(super().submit, state), None, "a checkpoint")

    # Collecting the ranks' states -------------------------------------------------------------------------------------

    def _state_dict(self, position: Any) -> dict[str, Any]:
        """Return the states of all ranks on the leader, and nothing on the followers."""
        mesh = self._mesh
        mesh.closing_audits.run()  # A resumed run would know nothing of the passes that have had no audit.
        state = self._without_leaders_tensors(self._components.state_dict(position))
        encoded = b""
        problem: list[str] = []
        if not mesh.is_leader:
            try:
                encoded = EncodedState(state, "state").to_bytes()
            except SaveError as error:
                problem = [error.what, error.fix]

        sizes = []
        for size, rank_problem in mesh.all_gather(SNAPSHOT, [len(encoded), problem]):
            if rank_problem:  # All ranks raise it, so that they stay in step if checkpoints are optional.
                raise SaveError(*rank_problem)
            sizes.append(size)

        if not mesh.is_leader:
            mesh.send(from_bytes(encoded, torch.uint8, [len(encoded)]), 0)
            return {}
        followers = [torch.empty(size, dtype=torch.uint8, device="cpu") for size in sizes[1:]]
        for rank, buffer in enumerate(followers, start=1):
            mesh.receive(buffer, rank)
        return rank_states.combine(state, followers, self._layout._replace(pipeline=mesh.parallel.pipeline))

    def _without_leaders_tensors(self, state: dict[str, Any]) -> dict[str, Any]:
        """Keep what all ranks have, such as an EMA of the whole model, from crossing the link while training waits."""
        mesh = self._mesh
        own_digests = dict(rank_states.digests(state)) if mesh.size > 1 else {}
        leaders_digests = mesh.broadcast(own_digests, name=SNAPSHOT)
        shared = {path for path, digest in own_digests.items() if leaders_digests.get(path) == digest}
        if mesh.is_leader or not shared:
            return state
        return rank_states.without(state, shared)
