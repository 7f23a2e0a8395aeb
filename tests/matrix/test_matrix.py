"""Each cell equals one plain process, or says what is declared for it."""

import re

import pytest

from paceline.errors import PacelineError
from tests.matrix.cell import TOLERANCE, differences, distance, one_process
from tests.matrix.refusals import PIPELINES, REFUSALS, RETURNING, declared
from tests.matrix.script import IDIOMS, runnable_idioms
from tests.matrix.settings import SETTINGS
from tests.matrix.true_warnings import undeclared


@pytest.mark.timeout(120)
def test_cell(cell, tmp_path, capfd, record_property):
    name, *idioms = cell
    refusals = declared(name, idioms)
    try:
        expected = one_process(SETTINGS[name], idioms, tmp_path / "one")
        assert all(each.isfinite().all() for each in expected[0].values()), "the training diverges"
    except Exception as error:
        if len(idioms) == 1:
            raise
        pytest.skip(f"these idioms do not combine in one process: {error}")
    try:
        found = differences(SETTINGS[name], idioms, tmp_path / "run", expected)
    except PacelineError as error:
        if not any(type(error) is each.error and not each.warns and each.says in str(error) for each in refusals):
            raise
        record_property("outcome", "refused")
        return
    output = "".join(capfd.readouterr())
    print(output)
    assert "KeepGradients" in idioms or "has not reset it" not in output
    if found:
        assert any(each.warns and each.says in output for each in refusals), f"silently wrong: {found[:3]}"
        if len(idioms) == 1 and (error := refusals[0].error) is not None:
            with pytest.raises(error, match=re.escape(refusals[0].says)):
                differences(SETTINGS[name], idioms, tmp_path / "strict", expected, on_mismatch="stop")
    elif len(idioms) == 1:
        warnings = undeclared(name, idioms[0], output)
        if idioms[0] in RETURNING and name in PIPELINES.split():
            warnings = [line for line in warnings if "From now on, no batch is divided; restarting" not in line]
        assert not warnings, "remove this warning, or list it in TRUE_WARNINGS"
        assert not refusals, "this cell equals one process now, so remove its refusal"
    record_property("outcome", "warned" if found else "equal")


def test_every_idiom_changes_the_result(tmp_path):
    """Otherwise its cells would pass even if paceline ignored what it does."""
    weights, observations = one_process(SETTINGS["servers"], [], tmp_path / "none")
    without_effect = set()
    for name in runnable_idioms():
        own_weights, own_observations = one_process(SETTINGS["servers"], [name], tmp_path / name)
        is_same = all(distance(own_weights.get(key, []), weights[key]) < 20 * TOLERANCE for key in weights)
        if is_same and own_weights.keys() == weights.keys() and own_observations.keys() == observations.keys():
            without_effect.add(name)
    assert without_effect == {name for name, idiom in IDIOMS.items() if idiom.is_rewording}


def test_refusals_name_cells():
    for refusal in REFUSALS:
        settings = [SETTINGS[name] for name in refusal.settings.split()]
        for name in refusal.idioms.split():
            assert any(setting.applies_to(IDIOMS[name]) for setting in settings), name
