"""Each recipe gives one process's result on two machines, and does what the manual's table says."""

import pytest

from tests.corpus import outcomes, results
from tests.corpus.recipes.common import RECIPES

STORED = results.load()
OUTDATED = "if this change is intended, run `python -m tests.corpus --write {}` and `make docs`"


def assert_as_stored(recipe, way, found):
    """Which way wins, and each machine's exact share, depend on timing, so those are not compared."""
    stored = STORED[recipe].outcomes[way]
    assert found.result == stored.result, f"{found}; {OUTDATED.format(recipe)}"
    if way == "chosen" and stored.uses_both:
        assert found.uses_both, f"{found}; {OUTDATED.format(recipe)}"


@pytest.mark.parametrize("recipe", RECIPES)
def test_the_machines_own_choice_equals_one_process(recipe, tmp_path):
    assert outcomes.effect_of_data(recipe) > 30 * results.TOLERANCE
    found = outcomes.run(recipe, "chosen", tmp_path)
    assert found.result == "equal", found
    assert_as_stored(recipe, "chosen", found)


def test_a_given_way_equals_one_process_or_is_refused(given, tmp_path):
    found = outcomes.run(*given, tmp_path)
    assert found.result in ("equal", "refused"), found
    assert_as_stored(*given, found)


def test_every_recipe_and_way_is_stored():
    stored = {name: (row.description, tuple(row.outcomes)) for name, row in STORED.items()}
    assert stored == {name: (each.__doc__, each.ways) for name, each in RECIPES.items()}, OUTDATED.format("RECIPE")
