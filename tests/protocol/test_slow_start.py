"""A run waits for workers that send heartbeats while they load their data, and not for those that never connect."""

import pytest

from paceline.policies import BSP
from paceline.protocol import messages as m
from paceline.protocol.actions import Action, LogEvent
from paceline.protocol.coordinator.coordinator import Coordinator
from paceline.protocol.coordinator.state import RunState
from paceline.protocol.membership.admission import LOADING_S, Admission
from paceline.protocol.membership.leases import INCARNATIONS_PER_PROCESS
from tests.protocol.test_several_optimizers import SPEC, sent

START_S = 60.0


class Run:
    """Two workers on virtual time. All connected processes send heartbeats."""

    def __init__(self, *ranks: int, launched: int = 2) -> None:
        self.state = RunState(2, 1, BSP(), "fixed", lease_s=10.0, start_s=START_S, on_failure="restart", piece_bytes=4)
        self.state.admission = Admission(launched, 4, START_S)
        self.coordinator, self.now_s = Coordinator(self.state), 0.0
        self.coordinator.connect(("server", 0), 0, 0.0)
        for rank in ranks:
            self.coordinator.connect(("worker", rank), 0, 0.0)

    def prepare(self, rank: int, examples: int = 8, incarnation: int = 0) -> None:
        self.coordinator.receive(("worker", rank), incarnation, m.Register(SPEC, m.DataSpec(examples)), self.now_s)
        if self.state.phase == "setting up":
            for message in (m.ShardReady(), m.ShardInitialised()):
                self.coordinator.receive(("server", 0), 0, message, self.now_s)

    def wait(self, seconds: float) -> list[str]:
        """Return the notices and errors of this time."""
        actions: list[Action] = []
        for _ in range(20):
            for member in list(self.state.membership.seen_s):
                self.coordinator.receive(member, self.state.membership.incarnations[member], m.Heartbeat(), self.now_s)
            actions += self.coordinator.tick(self.now_s)
            self.now_s += seconds / 20
        notices = [each.fields["text"] for each in actions if isinstance(each, LogEvent) and each.kind == "notice"]
        return notices + sorted({abort.what for abort in sent(actions, m.Abort)})


def waits_for(ranks: str) -> list[str]:
    return [f"worker {ranks} is alive, but has not called prepare() yet. The run waits up to 24 h"]


@pytest.mark.parametrize(("slow", "launched"), [(1, 2), (3, 0)])
def test_a_loading_worker_is_named_once_and_awaited(slow: int, launched: int) -> None:
    run = Run(0, slow, launched=launched)
    run.prepare(0)
    assert run.wait(START_S) == []
    assert run.wait(100 * START_S) == waits_for(str(slow))
    run.prepare(slow)
    assert run.state.phase == "running"


@pytest.mark.parametrize("launched", [2, 0])
def test_a_worker_that_never_connects_times_out(launched: int) -> None:
    assert Run(0, launched=launched).wait(2 * START_S) == ["worker 1 did not connect within 60 s"]


def test_loading_has_a_final_limit() -> None:
    assert Run(0, 1).wait(2 * LOADING_S) == [*waits_for("0, 1"), "worker 0, 1 did not call prepare() within 86400 s"]


@pytest.mark.parametrize(("examples", "failed"), [(0, [1]), (8, [0, 1])], ids=["own data", "no workers"])
def test_a_loading_replacement_is_awaited(examples: int, failed: list[int]) -> None:
    run = Run(0, 1, launched=0)
    for rank in 0, 1:
        run.prepare(rank, examples)
    for rank in failed:
        run.coordinator.disconnect(("worker", rank), 0, "killed", 0.0)
    run.coordinator.connect(("worker", 1), INCARNATIONS_PER_PROCESS, 0.0)
    assert run.wait(100 * START_S) == waits_for("1")
    assert run.state.phase == "running"
    run.wait(2 * LOADING_S)
    assert run.state.phase != "running"
