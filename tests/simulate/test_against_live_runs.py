"""The simulator against live runs: for the same schedule, the same decisions.

What a schedule fixes is the order in which the coordinator hears the workers. A live run hears them in the simulation's
order, however fast each of them is."""

import random
from collections import defaultdict, deque
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

from paceline.job import Job
from paceline.protocol import messages as m
from paceline.protocol.actions import Action
from paceline.protocol.backends.servers import ServerBackend
from paceline.protocol.coordinator.coordinator import Coordinator
from paceline.protocol.membership.leases import Member
from paceline.run.launcher.threads import launch_threads
from paceline.simulate import simulate
from tests.support.decisions import decisions, from_folder
from tests.support.models import mse, regression, small_model

WORKERS, EXAMPLES, BATCH, EPOCHS = 3, 54, 4, 2
DECIDES = (m.RequestBatch, m.ReturnBatches, m.Announce, m.FetchWeights, m.Finished)
"""What workers say that decisions depend on."""

Turn = tuple[int, type[m.Message]]


def listing(turns: deque[Turn]) -> type[Coordinator]:
    """A coordinator that notes whom it heard."""

    class Listing(Coordinator):
        def receive(self, member: Member, incarnation: int, message: m.Message, now_s: float) -> list[Action]:
            if isinstance(message, DECIDES):
                turns.append((member[1], type(message)))
            return super().receive(member, incarnation, message, now_s)

    return Listing


def in_turn(turns: deque[Turn]) -> type[Coordinator]:
    """A coordinator that hears each worker in its turn: who comes early waits, until the one before has been heard and
    what it announced is there in whole."""

    class InTurn(Coordinator):
        def receive(self, member: Member, incarnation: int, message: m.Message, now_s: float) -> list[Action]:
            outs: list[Action] = []
            if isinstance(message, DECIDES):
                early[member[1]].append((incarnation, message))
            else:
                outs += super().receive(member, incarnation, message, now_s)
            while turns and early[turns[0][0]] and not self._is_partial():
                rank, kind = turns.popleft()
                incarnation, message = early[rank].popleft()
                assert type(message) is kind, f"worker {rank} says {message}, and {kind.__name__} in the simulation"
                outs += super().receive(("worker", rank), incarnation, message, now_s)
            return outs

        def _is_partial(self) -> bool:
            backend = self.run.training.backend if self.run.training is not None else None
            return isinstance(backend, ServerBackend) and bool(backend.announced)

    early: defaultdict[int, deque[tuple[int, m.Message]]] = defaultdict(deque)
    return InTurn


def train(worker: Any) -> None:
    model = small_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    loader = DataLoader(TensorDataset(*regression(EXAMPLES)), batch_size=BATCH)
    model, optimizer, loader = worker.prepare(model, optimizer, loader)
    for _ in range(EPOCHS):
        for x, y in loader:
            mse(model, x, y).backward()
            optimizer.step()
            optimizer.zero_grad()


@pytest.mark.parametrize("assignment", ["fixed", "dynamic"])
@pytest.mark.parametrize("when", ["bsp", "quorum:2", "ssp:1", "asp:inverse"])
def test_the_live_run_decides_as_the_simulation_does(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, when: str, assignment: str
) -> None:
    compare(
        Job(workers=WORKERS, servers=2, when=when, assignment=assignment, piece_bytes=100, lease_s=100.0),
        tmp_path,
        monkeypatch,
    )  # type: ignore[arg-type]


@pytest.mark.parametrize("assignment", ["fixed", "dynamic"])
def test_live_allreduce_matches_the_simulation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, assignment: str
) -> None:
    compare(Job(workers=WORKERS, via="allreduce", assignment=assignment, lease_s=100.0), tmp_path, monkeypatch)  # type: ignore[arg-type]


def compare(job: Job, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A live run decides as the simulation does, for a few schedules."""
    for seed in range(3):
        rng, turns = random.Random(seed), deque[Turn]()
        monkeypatch.setattr("paceline.simulate.driver.Coordinator", listing(turns))
        expected = decisions(simulate(job, EXAMPLES, BATCH, EPOCHS, lambda *_, rng=rng: rng.expovariate(1.0)))
        monkeypatch.setattr("paceline.run.server.coordinator_driver.Coordinator", in_turn(turns))
        assert from_folder(launch_threads(train, job, runs=str(tmp_path)).folder) == expected
        assert not turns
