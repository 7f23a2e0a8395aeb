"""Workers that join a run which others have begun."""

from paceline.model.spec import ModelSpec, OptimizerSpec, TensorSpec
from paceline.policies import Quorum
from paceline.protocol import messages as m
from paceline.protocol.actions import Action, LogEvent, SendTo
from paceline.protocol.coordinator.coordinator import Coordinator
from paceline.protocol.coordinator.state import RunState
from paceline.protocol.membership.admission import Admission

SGD = OptimizerSpec("torch.optim.sgd:SGD", ({},), elementwise=True)
SPEC = ModelSpec((TensorSpec("weight", (4,), "uint8", 0),), (), (SGD,))


class Served:
    """A run with one server, which begins with two workers and takes up to four."""

    def __init__(self, policy: Quorum) -> None:
        door = Admission(launched=0, slots=4, wait_s=60.0)
        state = RunState(2, 1, policy, "dynamic", 10.0, 60.0, "continue", 4, admission=door)
        self.coordinator = Coordinator(state)
        self.coordinator.connect(("server", 0), 0, 0.0)
        self.read: dict[int, int] = {}
        self.steps = [0] * 4
        for _ in range(2):
            self.join()
        for message in (m.ShardReady(), m.ShardInitialised()):
            self.follow(self.coordinator.receive(("server", 0), 0, message, 0.0))

    def join(self) -> list[Action]:
        rank, incarnation = self.coordinator.assign_slot()
        self.coordinator.connect(("worker", rank), incarnation, 0.0)
        return self.follow(self.coordinator.receive(("worker", rank), incarnation, m.Register(SPEC, m.DataSpec()), 0.0))

    def step(self, rank: int) -> list[tuple[int, int]]:
        """A worker contributes what it has computed from the values that it went on from: whose contributions, and how
        late, are in the update that follows."""
        step, incarnation = self.steps[rank], self.coordinator.run.membership.incarnations["worker", rank]
        self.steps[rank] += 1
        said = m.Announce(step, self.read.pop(rank), 1.0, (), ({},))
        outs = self.coordinator.receive(("worker", rank), incarnation, said, 0.0)
        staged = m.Staged((((rank, incarnation, 0, step), 0),))
        outs += self.follow(self.coordinator.receive(("server", 0), 0, staged, 0.0))
        rows = [out.fields["parts"] for out in outs if isinstance(out, LogEvent) and out.kind == "update"]
        return [(worker, staleness) for worker, _, _, staleness in rows[0]] if rows else []

    def follow(self, outs: list[Action]) -> list[Action]:
        for out in outs:
            match out:
                case SendTo(("worker", rank), m.Release(version=version)):
                    self.read[rank] = version
        return outs


def test_a_quorum_does_not_wait_for_a_newcomer() -> None:
    run = Served(Quorum(2, late="inverse"))
    assert run.step(0) == []
    assert run.step(1) == [(0, 0), (1, 0)]
    assert run.step(0) == []
    run.join()
    for _ in range(3):
        assert run.step(1) == [(0, 0), (1, 0)]
        assert run.step(0) == []
    assert run.step(2) == [], "its first contribution comes late"
    assert run.step(2) == [(0, 0), (2, 3), (2, 0)]
    assert run.read.keys() == {0, 1, 2}, "all go on"
