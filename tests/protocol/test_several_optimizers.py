"""Several optimizers: each has rounds of its own."""

from typing import Any

from paceline.model.spec import ModelSpec, OptimizerSpec, TensorSpec
from paceline.policies import ASP, BSP, Policy, Quorum
from paceline.protocol import messages as m
from paceline.protocol.actions import Action, EndRun, LogEvent, SendTo, SetTimer
from paceline.protocol.coordinator.coordinator import Coordinator
from paceline.protocol.coordinator.state import RunState

SGD = OptimizerSpec("torch.optim.sgd:SGD", ({},), elementwise=True)
SPEC = ModelSpec(
    (TensorSpec("a", (4,), "uint8", 0), TensorSpec("b", (4,), "uint8", 0, optimizer_index=1)), (), (SGD, SGD)
)


class Run:
    """Workers of a model with two optimizers, and its one server."""

    def __init__(self, policy: Policy, examples: int = 0, workers: int = 2) -> None:
        state = RunState(workers, 1, policy, "fixed", lease_s=10.0, start_s=60.0, on_failure="stop", piece_bytes=4)
        self.coordinator = Coordinator(state)
        self.coordinator.connect(("server", 0), 0, 0.0)
        self.began: list[Action] = []
        for rank in range(workers):
            self.coordinator.connect(("worker", rank), 0, 0.0)
            self.say(rank, m.Register(SPEC, m.DataSpec(examples, 1)))
        for message in (m.ShardReady(), m.ShardInitialised()):
            self.began = self.coordinator.receive(("server", 0), 0, message, 0.0)

    def say(self, rank: int, message: m.Message) -> list[Action]:
        return self.coordinator.receive(("worker", rank), 0, message, 0.0)

    def step(self, rank: int, optimizer_index: int, step: int, *grants: int) -> list[Action]:
        """A worker's contribution, whole on the server."""
        version = self.coordinator.run.versions[optimizer_index]
        outs = self.say(rank, m.Announce(step, version, 1.0, grants, ({},), optimizer_index=optimizer_index))
        return outs + self.coordinator.receive(
            ("server", 0), 0, m.Staged((((rank, 0, optimizer_index, step), 0),)), 0.0
        )


def sent(outs: list[Action], kind: type[m.Message]) -> list[Any]:
    return [out.message for out in outs if isinstance(out, SendTo) and isinstance(out.message, kind)]


def test_each_optimizer_has_its_own_versions() -> None:
    run = Run(BSP())
    assert [go.versions for go in sent(run.began, m.Release)] == [(0, 0)] * 2
    for step in (0, 1):
        assert not sent(run.step(0, 1, step), m.Release)
        outs = run.step(1, 1, step)
        assert [(go.optimizer_index, go.step, go.version) for go in sent(outs, m.Release)] == [(1, step, step + 1)] * 2
        assert [(update.optimizer_index, update.to) for update in sent(outs, m.Update)] == [(1, (0, 1))]
    run.step(0, 0, 0)
    outs = run.step(1, 0, 0)
    assert [(go.optimizer_index, go.version) for go in sent(outs, m.Release)] == [(0, 1)] * 2
    (record,) = [out.fields for out in outs if isinstance(out, LogEvent)]
    assert record["part"] == 0
    (now,) = sent(run.say(0, m.FetchWeights()), m.WeightsSent)
    assert now.versions == (1, 2), "one checkpoint of all optimizers"


def test_the_grace_of_an_optimizer_is_its_own() -> None:
    run = Run(Quorum(1, grace_s=0.5))
    run.step(0, 0, 0)
    assert turns(run.step(1, 0, 0)) == [(0, 0), (1, 0)], "all are here"
    (later,) = [out for out in run.step(0, 1, 0) if isinstance(out, SetTimer)]
    assert later == SetTimer(0.5, m.GraceExpired(1, 0))
    assert not run.coordinator.receive(("server", 0), 0, m.GraceExpired(0, 0), 0.0), "that round is over"
    assert turns(run.coordinator.receive(("server", 0), 0, later.message, 0.5)) == [(0, 1)]


def test_no_grace_where_nobody_is_left_to_come() -> None:
    """Worker 2 has come to the other optimizer, where it is alone, and waits for the others."""
    run = Run(Quorum(2, grace_s=0.5), workers=3)
    for rank in range(3):
        run.step(rank, 0, 0)
    run.step(0, 1, 0)
    assert not turns(run.step(1, 1, 0))
    assert turns(run.step(2, 0, 1)) == [(0, 1), (1, 1)]
    assert turns(run.step(0, 0, 1)) == []
    assert turns(run.step(1, 0, 1)) == [(0, 0), (1, 0), (2, 0)]


def test_a_blocked_worker_ends_the_grace_period() -> None:
    run = Run(Quorum(1, grace_s=0.5))
    run.say(0, m.AwaitingRelease(0, 0))
    assert turns(run.step(0, 0, 0)) == [(0, 0)], "it stands still before its contribution is here in whole"
    assert not turns(run.step(1, 0, 0))
    assert not turns(run.say(0, m.AwaitingRelease(0, 0))), "that was answered"
    assert turns(run.say(1, m.AwaitingRelease(0, 1))) == [(1, 0)]


def test_an_edit_resends_all_optimizer_groups() -> None:
    run = Run(ASP())
    run.say(0, m.ModelEdited())
    (go,) = sent(run.step(1, 1, 0), m.Release)
    assert go.everything
    assert go.versions == (0, 1)


def test_workers_that_wait_for_each_other_in_different_optimizers_are_told() -> None:
    run = Run(BSP())
    run.step(0, 0, 0)
    (end,) = [out for out in run.step(1, 1, 0) if isinstance(out, EndRun)]
    assert end.error == "OptimizerError"
    assert "worker 0 stepped optimizer 0, worker 1 stepped optimizer 1" in end.what


def turns(outs: list[Action]) -> list[tuple[int, int]]:
    """Whose step was made, and of which optimizer."""
    return [
        (row[0], out.fields["part"])
        for out in outs
        if isinstance(out, LogEvent) and out.kind == "update"
        for row in out.fields["parts"]
    ]


def test_a_lagging_optimizer_group_updates_first() -> None:
    """A critic steps three times for one step of the other model; worker 1 has missed a batch."""
    run = Run(BSP())
    for step in (0, 1):
        run.step(0, 0, step)
        run.step(1, 0, step)
    run.say(1, m.RequestBatch(0, wait=True))
    assert turns(run.step(0, 0, 2)) == [(0, 0)]
    run.say(0, m.RequestBatch(0, wait=True))
    assert not turns(run.step(0, 1, 0))
    assert turns(run.step(1, 0, 2)) == [(1, 0)]
    assert turns(run.step(1, 1, 0)) == [(0, 1), (1, 1)]


def test_an_in_flight_batch_is_finished_first() -> None:
    """Worker 1 has left out the step of optimizer 1."""
    run = Run(BSP())
    for rank in (0, 1):
        run.step(rank, 0, 0, rank)
    run.step(1, 0, 1, 3)
    outs = run.step(0, 1, 0)
    assert turns(outs) == [(0, 1)]
    assert turns(run.step(0, 0, 1, 2)) == [(0, 0), (1, 0)]
    assert [out.kind for out in outs if isinstance(out, LogEvent)].count("notice") == 1


def test_an_epoch_goes_on_while_its_last_batch_is_stepped_on() -> None:
    run = Run(BSP(), examples=3)
    for rank in (0, 1):
        for _ in range(2 - rank):
            run.say(rank, m.RequestBatch(0, wait=False))
        run.step(rank, 0, 0, rank * 2)
    run.say(1, m.RequestBatch(0, wait=True))
    assert turns(run.step(0, 0, 1, 1)) == [(0, 0)]
    assert turns(run.step(0, 1, 0)) == [(0, 1)], "worker 1 is not waited for"
    outs = run.say(0, m.RequestBatch(0, wait=True))
    assert len(sent(outs, m.EpochOver)) == 2
