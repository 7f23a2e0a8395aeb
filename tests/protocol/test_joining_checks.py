"""The coordinator compares workers as they register, and does not start a served run without a failed one."""

import math
from typing import Any

import pytest

from paceline.policies import BSP
from paceline.protocol import messages as m
from paceline.protocol.actions import Action, EndRun, LogEvent, SendTo
from paceline.protocol.coordinator.coordinator import Coordinator
from paceline.protocol.coordinator.state import RunState
from paceline.protocol.membership.admission import Admission
from tests.support.protocol_world import SPEC


def data(value: float) -> m.DataSample:
    return m.DataSample(100, {"[0]": ([(value, value)] * 16, [(value, value)] * 16)})


class Served:
    """A coordinator whose workers bring their own slots."""

    def __init__(self, workers: int = 2, launched: int = 0, on_mismatch: str = "auto") -> None:
        admission = Admission(launched, 4, math.inf)
        self.run = RunState(workers, 1, BSP(), "fixed", 1e9, 100.0, "restart", 4, "summed", admission=admission)
        self.run.on_mismatch = on_mismatch
        self.coordinator = Coordinator(self.run)
        self.coordinator.connect(("server", 0), 0, 0.0)

    def connect(self, rank: int) -> None:
        self.coordinator.connect(("worker", rank), self.run.membership.incarnations.get(("worker", rank), -1) + 1, 0.0)

    def send(self, rank: int, message: m.Message) -> list[Action]:
        if rank not in self.run.connected:
            self.connect(rank)
        return self.coordinator.receive(("worker", rank), self.run.membership.incarnations["worker", rank], message, 0)

    def register(self, rank: int, value: float = 1.0, **setup: Any) -> list[Action]:
        return self.send(rank, m.Register(SPEC, m.DataSpec(100), setup=m.Setup(data=data(value), **setup)))

    def wait(self, seconds: float) -> list[EndRun]:
        actions = self.coordinator.tick(0.0) + self.coordinator.tick(seconds)
        return [each for each in actions if isinstance(each, EndRun)]


def refusals(actions: list[Action]) -> dict[int, m.Abort]:
    sent = [each for each in actions if isinstance(each, SendTo) and each.member[0] == "worker"]
    return {each.member[1]: each.message for each in sent if isinstance(each.message, m.Abort)}


def warnings(actions: list[Action]) -> list[str]:
    return [each.fields["text"] for each in actions if isinstance(each, LogEvent) and each.kind == "mismatch"]


def test_other_data_is_refused_before_and_during_training() -> None:
    served = Served()
    served.register(0)
    ((rank, abort),) = refusals(served.register(1, 2.0, string_hash=7)).items()
    assert (rank, abort.error, served.run.phase) == (1, "DataError", "gathering")
    assert "worker 1's training data differs from worker 0's: see dataset[0][0]" in abort.what
    assert "PYTHONHASHSEED" in abort.fix
    assert not refusals(served.register(1, 1.0 + 1e-7))
    assert refusals(served.register(2, 2.0)).keys() == {2}
    assert (served.run.phase, set(served.run.registered)) == ("running", {0, 1})


def test_a_guest_that_comes_first_does_not_define_the_data() -> None:
    served = Served(workers=1, launched=1)
    served.register(1, 2.0)
    assert refusals(served.register(0)).keys() == {1}
    assert (served.run.phase, set(served.run.registered)) == ("running", {0})


def test_the_override_turns_a_refusal_into_a_warning() -> None:
    served = Served(on_mismatch="warn")
    served.register(0)
    assert "training data differs" in warnings(served.register(1, 2.0))[0]
    assert served.run.phase == "running"


@pytest.mark.parametrize("on_mismatch", ["auto", "stop"])
def test_code_arguments_and_versions_are_named(on_mismatch: str) -> None:
    served = Served(on_mismatch=on_mismatch)
    files = {"__main__": ("train.py", "a"), "nets.unet": ("nets/unet.py", "b")}
    served.register(0, files=files, arguments=["--epochs", "3"], versions={"torch": "2.5", "numpy": "2.0"})
    files = files | {"nets.unet": ("nets/unet.py", "c"), "plots": ("plots.py", "d")}
    actions = served.register(1, files=files, arguments=["--epochs", "4"], versions={"torch": "2.6", "PIL": "11"})
    if on_mismatch == "stop":
        assert refusals(actions)[1].error == "ScriptError"
        return
    assert [text.partition(";")[0] for text in warnings(actions)] == [
        "worker 1's code differs from worker 0's: nets/unet.py",
        "worker 1's arguments differ from worker 0's: '--epochs 4', not '--epochs 3'",
        "worker 1's library versions differ from worker 0's: torch 2.6 (not 2.5)",
    ]
    assert served.run.phase == "running"


@pytest.mark.parametrize("failure", [m.Failed("TrainError", "no such file", ""), m.Finished(), None])
@pytest.mark.parametrize("fails_first", [False, True])
def test_the_start_waits_for_a_failed_worker(failure: m.Message | None, fails_first: bool) -> None:
    served = Served()
    served.connect(1)
    if not fails_first:
        served.register(0)
    if failure is None:
        served.coordinator.disconnect(("worker", 1), 0, "killed", 0.0)
    else:
        served.send(1, failure)
    if fails_first:
        served.register(0)
    assert (served.wait(99.0), served.run.phase) == ([], "gathering")
    served.register(1)
    assert (served.wait(1000.0), served.run.phase) == ([], "running")


def test_the_wait_ends_once_only_the_failed_worker_is_missing() -> None:
    served = Served(workers=3)
    served.register(0)
    served.send(1, m.Failed("TrainError", "no such file", ""))
    assert not served.wait(1000.0)  # The third has yet to come.
    served.register(2)
    (end,) = served.wait(101.0)
    assert end.error == "TimedOut"
    assert "needs 3 workers, but worker 1 left before training began (worker 1: no such file)" in end.what


def test_a_replacement_that_the_others_cannot_meet_ends_the_run() -> None:
    served = Served()
    served.send(0, m.Gather("start", None))
    served.send(1, m.Gather("start", None))
    served.register(0)
    served.send(1, m.Failed("TrainError", "no such file", ""))
    served.send(1, m.Gather("start", None))
    assert "the others are past its 'start'" in served.wait(1.0)[0].what
