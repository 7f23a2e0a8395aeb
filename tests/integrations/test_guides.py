"""Follow the tutorial, and the guides that need Hugging Face's libraries or Lightning."""

import pytest
import torch
from safetensors.torch import load_file

from tests.support.guides import TUTORIAL, follow, runnable_guides


@pytest.mark.parametrize("page", runnable_guides(with_extras=True), ids=lambda page: page.stem)
def test_a_guide_runs(page, tmp_path):
    follow(page, tmp_path)


@pytest.mark.timeout(900)
def test_the_tutorials_two_runs_give_the_same_adapter(tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HUB_OFFLINE", "0")
    follow(TUTORIAL, tmp_path)
    alone, together = (load_file(tmp_path / name / "adapter_model.safetensors") for name in ("alone", "together"))
    assert all(weight.abs().max() > 1e-2 for weight in alone.values())  # Half of them start at zero.
    torch.testing.assert_close(together, alone, rtol=0, atol=1e-3)
