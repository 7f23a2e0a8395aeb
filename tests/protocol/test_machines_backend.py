"""The leader of `machines` reports its steps to a real coordinator, and reads the receipts only when it must."""

import contextlib

import pytest

from paceline.policies import ASP, BSP, SSP, Policy, Quorum
from paceline.protocol import messages as m
from paceline.protocol.coordinator.coordinator import Coordinator
from paceline.protocol.coordinator.state import RunState
from paceline.protocol.membership.leases import INCARNATIONS_PER_PROCESS
from paceline.protocol.worker.machines import MAX_UNCONFIRMED, StepReports
from paceline.protocol.worker.requests import Send, WorkerProtocol
from tests.protocol.test_several_optimizers import SPEC, sent

LEADER, SERVER = ("worker", 0), ("server", 0)


class Run:
    """The coordinator's messages stay `in_flight` until the leader waits."""

    def __init__(self, policy: Policy | None = None, has_lease: bool = False, saves_every: int = 0) -> None:
        self.state = RunState(
            1, 1, policy or BSP(), "fixed", lease_s=10, start_s=20, on_failure="restart", piece_bytes=4
        )
        self.state.checkpoints.every_updates = saves_every
        self.coordinator, self.protocol = Coordinator(self.state), WorkerProtocol()
        self.reports, self.steps = StepReports(self.protocol, not has_lease, saves_every), 0
        self.coordinator.connect(SERVER, 0, 0.0)
        (admission,) = self.enter(0, has_lease)
        self.reports.on_release(admission)

    def enter(self, incarnation: int, has_lease: bool = False) -> list:
        self.protocol.incarnation = incarnation
        self.in_flight = sent(self.coordinator.connect(LEADER, incarnation, 0.0, has_lease), m.Message)
        self.send(m.Register(SPEC, m.DataSpec(), reports_steps=True))
        answers, self.in_flight = self.in_flight, []
        return answers

    def send(self, message: m.Message) -> None:
        self.in_flight += sent(self.coordinator.receive(LEADER, self.protocol.incarnation, message, 0.0), m.Message)

    def step(self, weight: float = 1.0) -> bool:
        """Report a step, and return whether the leader has waited."""
        report, answer, has_waited = self.reports.report(0, self.steps, weight, ()), None, False
        with contextlib.suppress(StopIteration):
            while True:
                if isinstance(command := report.send(answer), Send):
                    self.send(command.message)
                    continue
                has_waited = True
                while (answer := self.protocol.poll(command.kinds)) is None:
                    self.protocol.deliver(self.in_flight.pop(0))
        self.steps += 1
        return has_waited


@pytest.mark.parametrize("policy", [BSP(), ASP(), SSP(2), Quorum(1, grace_s=5.0)], ids=str)
def test_both_sides_count_the_same_updates(policy: Policy) -> None:
    run = Run(policy)
    assert [run.step(weight) for weight in (1, 2, 0, 1)] == [False, False, True, False]
    assert run.reports.versions[0] == run.state.versions[0] == 3


def test_a_leader_without_receipts_pauses() -> None:
    run = Run()
    assert not any(run.step() for _ in range(MAX_UNCONFIRMED))
    assert run.step()


def test_the_leader_hears_of_a_checkpoint_in_the_step_that_makes_it_due() -> None:
    run = Run(saves_every=3)
    assert [run.step() for _ in range(3)] == [False, False, True]
    assert run.protocol.poll((m.CheckpointDue,))
    run.reports.has_captured = True
    assert [run.step(), run.step()] == [True, False]


def test_a_stop_takes_effect_at_the_next_step() -> None:
    run = Run()
    run.step()
    run.send(m.Stop())
    run.protocol.has_asked_to_stop = True
    assert run.step()
    assert run.reports.is_stopped


@pytest.mark.parametrize("has_lease", [False, True])
def test_only_a_leader_with_a_lease_waits_and_can_time_out(has_lease: bool) -> None:
    run = Run(has_lease=has_lease)
    assert run.step() == has_lease
    for now_s in range(100):
        run.coordinator.receive(SERVER, 0, m.Heartbeat(), now_s)
        run.coordinator.tick(now_s)
    assert (0 not in run.state.connected) == has_lease


def test_only_the_process_that_has_the_weights_may_enter_again() -> None:
    run = Run()
    run.step()
    (admission,) = run.enter(1)
    assert admission.versions[0] == 1
    assert {abort.error for abort in run.enter(INCARNATIONS_PER_PROCESS)} == {"WorkerLost"}
