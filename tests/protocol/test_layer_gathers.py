"""When a worker may join a run whose layers exchange statistics."""

from paceline.policies import BSP
from paceline.protocol import messages as m
from tests.protocol.test_late_joining import Served


def joined_during_a_pass():
    run = Served(BSP())
    for rank in range(2):
        run.coordinator.receive(("worker", rank), 0, m.Gather("a layer", order=(1,)), 0.0)
    run.join()
    assert 2 not in run.read
    return run


def test_a_newcomer_enters_after_the_current_step():
    run = joined_during_a_pass()
    assert (run.step(0), run.step(1)) == ([], [(0, 0), (1, 0)])
    assert run.read[2] == 1


def test_a_newcomer_enters_if_that_step_never_comes():
    run = joined_during_a_pass()
    run.follow(run.coordinator.tick(11.0))
    assert run.read[2] == 0
