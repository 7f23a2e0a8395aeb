"""Only the routine messages of short steps are held back, and their order never changes."""

import pytest

from paceline.client.outbox import HOLD_S, SHORT_STEP_S, Outbox
from paceline.protocol import messages as m

STEP, PREFETCH = m.Announce(0, 0, 1.0, (), ()), m.RequestBatch(0, wait=False)


def frames_of(timed: list[tuple[float, m.Message]], may_hold: bool = True) -> list:
    frames, times_s = [], []
    outbox = Outbox(frames.append, lambda: times_s[-1])
    outbox.may_hold = may_hold
    for now_s, message in timed:
        times_s.append(now_s)
        outbox.put(message)
    return frames


@pytest.mark.parametrize("last", [(0, m.Stop()), (0, m.RequestBatch(0, wait=True)), (HOLD_S, PREFETCH)])
def test_held_messages_leave_before_an_urgent_or_a_late_one(last: tuple[float, m.Message]) -> None:
    assert frames_of([(0, STEP), (0, STEP), (0, PREFETCH), last]) == [STEP, [STEP, PREFETCH, last[1]]]


@pytest.mark.parametrize(("step_s", "may_hold"), [(SHORT_STEP_S, True), (0, False)])
def test_longer_steps_and_other_backends_send_at_once(step_s: float, may_hold: bool) -> None:
    assert frames_of([(0, STEP), (step_s, STEP), (step_s, PREFETCH)], may_hold) == [STEP, STEP, PREFETCH]
