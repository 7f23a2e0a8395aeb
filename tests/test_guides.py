"""Follow the guides that need no optional library, and check that no guide has untested code without a reason."""

import pytest

from tests.support.guides import GUIDES, README, ROOT, TUTORIAL, blocks, follow, runnable_guides


@pytest.mark.parametrize("page", [README, TUTORIAL, *GUIDES], ids=lambda page: page.stem)
def test_each_block_is_run_or_says_why_not(page):
    found = blocks(page)
    assert page.read_text("utf-8").count("```") == 2 * len(found), "an indented block would not run"
    for block in found:
        if block.mark == "run by":
            assert (ROOT / block.argument).exists()
        else:
            assert block.is_run or block.language == "text" or (block.mark == "not run" and block.argument), block.text
        assert not (page == README and block.is_run), "no test follows the README, so its blocks need a mark"


@pytest.mark.parametrize("page", runnable_guides(with_extras=False), ids=lambda page: page.stem)
def test_a_guide_runs(page, tmp_path):
    follow(page, tmp_path)
