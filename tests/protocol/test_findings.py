"""The decision on a failed check."""

import itertools

import pytest

from paceline.protocol.findings import Circumstances, Decision, Finding, Outcome, Precaution, decide


def finding(precaution, last_right_step=3):
    return Finding("a cause", "a fix", last_right_step, precaution)


def test_a_check_that_has_come_in_time_needs_no_restart():
    assert decide(finding(Precaution.ALONE, None), Circumstances(fits_alone=False)) == Decision(Outcome.REPAIR)


@pytest.mark.parametrize("precaution", Precaution)
def test_a_suspect_step_returns_with_the_findings_precaution(precaution):
    assert decide(finding(precaution, 0), Circumstances(may_restart=True)) == Decision(Outcome.RETURN, precaution)


@pytest.mark.parametrize(
    ("precaution", "run"),
    [
        (None, Circumstances(may_restart=True)),
        (Precaution.ALONE, Circumstances(may_restart=True, fits_alone=False)),
        (Precaution.NO_SHORTCUTS, Circumstances(frozenset({Precaution.NO_SHORTCUTS}), True, fits_alone=False)),
    ],
)
def test_a_run_without_a_right_way_stops(precaution, run):
    assert decide(finding(precaution), run) == Decision(Outcome.STOP)


def test_a_run_that_cannot_restart_stops_with_the_precaution_for_its_resume():
    decision = decide(finding(Precaution.WHOLE_BATCHES), Circumstances(may_restart=False))
    assert decision == Decision(Outcome.STOP, Precaution.WHOLE_BATCHES)


@pytest.mark.parametrize("fits_alone", [False, True])
def test_no_series_of_findings_returns_for_ever(fits_alone):
    for series in itertools.product(Precaution, repeat=len(Precaution) + 1):
        run = Circumstances(may_restart=True, fits_alone=fits_alone)
        for precaution in series:
            decision = decide(finding(precaution), run)
            if decision.outcome is Outcome.STOP:
                break
            run.precautions |= {decision.precaution}
        assert decision.outcome is Outcome.STOP
