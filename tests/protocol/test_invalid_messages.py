"""An invalid message closes its sender's link and leaves the run intact."""

import copy
import random
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
import torch
from torch.utils.data import DataLoader

import paceline
from paceline.errors import FrameError
from paceline.launching.cluster.invitation import Invitation
from paceline.links import transport
from paceline.links.transport import Link, encode_head
from paceline.protocol import messages as m
from paceline.protocol.coordinator.coordinator import Coordinator
from paceline.run.launcher.threads import launch_threads
from tests.protocol.test_random_schedules import random_setting
from tests.scripts.trains import dataset
from tests.support.invalid_messages import nonsense
from tests.support.models import HANGS_S, mse, small_model, wait_for
from tests.support.policy_world import POLICIES
from tests.support.protocol_world import Spy, World
from tests.support.raw_events import read

TO_COORDINATOR = (
    m.Register | m.WeightsDigest | m.EpochOrder | m.RequestBatch | m.ReturnBatches | m.LeaveEpoch | m.AllReduceStarted
    | m.GroupBroken | m.Announce | m.ModelEdited | m.FetchOptimizerState | m.FetchWeights | m.CaughtUp | m.StateCaptured
    | m.CheckpointSaved | m.Failed | m.Finished | m.WeightsSaved | m.AwaitingRelease
)  # fmt: skip

WITH_BYTES = m.WriteFile | m.Push | m.InitialChunk | m.EditWeights | m.EditOptimizerState | m.PullRows

SENSELESS = (
    m.Register | m.WeightsDigest | m.EpochOrder | m.ReturnBatches | m.AllReduceStarted | m.GroupBroken | m.Announce
    | m.ModelEdited | m.FetchOptimizerState | m.FetchWeights | m.StateCaptured | m.CheckpointSaved | m.WeightsSaved
    | m.SetUpShard | m.Update | m.Staged | m.PartialNorm | m.Shutdown | m.SaveTables | m.Release | m.Weights
    | m.OfferSegment | m.ReadFile | m.AwaitingRelease | WITH_BYTES
)  # fmt: skip
"""What a worker could mean is not among them: to leave, to fail, to end or save the run."""


def unwatched(coordinator: Coordinator) -> Coordinator:
    """A copy that has the policy itself, which nobody watches."""
    copied = copy.deepcopy(coordinator)
    if isinstance(copied.run.policy, Spy):
        copied.run.policy = copied.run.policy.policy
    for rounds in copied.run.training.updates.rounds if copied.run.training is not None else []:
        rounds.policy = copied.run.policy
    return copied


def test_invalid_messages_raise_only_frame_errors() -> None:
    heard: Counter[str] = Counter()
    for seed in range(25):
        rng = random.Random(seed)
        world = World(random_setting(rng, policy=rng.choice(POLICIES)))
        for _ in range(rng.choice([10, 30, 150])):
            if links := world.busy():
                world.deliver(rng.choice(links))
            elif world.computing:
                world.compute(min(world.computing, key=lambda worker: worker.rank))
        members = [member for member in sorted(world.coordinator.run.membership.seen_s) if member[0] == "worker"]
        for _ in range(20 if members else 0):
            member, message, coordinator = (
                rng.choice(members),
                nonsense(rng, TO_COORDINATOR),
                unwatched(world.coordinator),
            )
            try:
                coordinator.receive(member, coordinator.run.membership.incarnations[member], message, world.now_s)
                heard["taken"] += 1
            except FrameError:
                heard["refused"] += 1
            except Exception as error:
                raise AssertionError(f"seed {seed}: {message}") from error
    assert min(heard["taken"], heard["refused"]) > 30


class Guest:
    """Takes the second place of a run, again and again, and says what makes no sense; first, where `register` is given,
    that it takes part."""

    def __init__(self, invitation: str, rng: random.Random) -> None:
        self.register: m.Register | None = None
        self._invited = Invitation.read(invitation)
        self._rng = rng

    def visit(self) -> None:
        rng, sock = self._rng, wait_for(self._enter)
        messages = [nonsense(rng, SENSELESS) for _ in range(5)]
        with sock:
            try:
                for message in [self.register, *messages] if self.register is not None else messages:
                    payload = bytes(rng.choice([0, 8, 64, 280, 616, 4000])) if isinstance(message, WITH_BYTES) else b""
                    sock.sendall(encode_head(msgspec.msgpack.encode(message), len(payload)) + payload)
            except OSError:
                return  # it was thrown out

    def _enter(self) -> Any:
        sock = transport.connect(self._invited.address, self._invited.token, HANGS_S)
        answer = transport.ask(
            sock, m.Hello("worker", -1, -1, protocol=m.PROTOCOL), m.DECODER, (m.Welcome, m.Abort), HANGS_S
        )
        if isinstance(answer, m.Welcome):
            return sock
        sock.close()  # its last visit is not over yet
        return None


def train(worker: Any, before_step: Callable[[], object] = int) -> None:
    model = small_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    model, optimizer, loader = worker.prepare(model, optimizer, DataLoader(dataset(), batch_size=8, shuffle=True))
    for x, y in loader:
        before_step()
        mse(model, x, y).backward()
        optimizer.step()
        optimizer.zero_grad()


@pytest.mark.parametrize("takes_part", [False, True])
def test_invalid_messages_from_a_joiner_leave_the_run_intact(
    takes_part: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It visits before each step of the only other worker, which is this process."""
    settings: dict[str, Any] = {"runs": str(tmp_path), "threads": 1, "lease_s": 1000, "progress": False}
    with paceline.serve(workers="1:2", tls="on", **settings) as served:
        guest, send = Guest(served.invitation, random.Random(7)), Link.send

        def note(link: Link, message: Any, *args: Any) -> None:
            if takes_part and isinstance(message, m.Register):
                guest.register = message
            send(link, message, *args)

        monkeypatch.setattr(Link, "send", note)
        with paceline.join(served.invitation) as worker:
            train(worker, before_step=guest.visit)
        run = served.wait()
    (epoch,) = [event for event in read(run.folder / "events" / "server-0.jsonl") if event["kind"] == "epoch"]
    assert epoch["used"] == 96
    if not takes_part:
        weights, alone = run.weights(), launch_threads(train, workers=1, runs=str(tmp_path)).weights()
        assert all(torch.equal(weights[name], alone[name]) for name in alone)
