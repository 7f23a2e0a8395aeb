"""Follow the guides that need Hugging Face's libraries or Lightning."""

import pytest

from tests.support.guides import follow, runnable_guides


@pytest.mark.parametrize("page", runnable_guides(with_extras=True), ids=lambda page: page.stem)
def test_a_guide_runs(page, tmp_path):
    follow(page, tmp_path)
