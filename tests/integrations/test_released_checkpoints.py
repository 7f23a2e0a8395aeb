"""Trainer, accelerate and Lightning runs that a release interrupted within an epoch reach its uninterrupted weights."""

from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

import paceline
from tests.compat import record, record_features
from tests.integrations import released_scripts

pytestmark = pytest.mark.parametrize("release", record.WITH_FEATURES)


@pytest.mark.parametrize("library", record_features.LIBRARIES)
def test_a_released_checkpoint_resumes(
    library: str, release: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)  # Trainer creates its output folder.
    runs = record.unpack(release, "features", tmp_path)
    run = paceline.launch(getattr(released_scripts, f"with_{library}"), resume=runs / library, accept_changes=True)
    torch.testing.assert_close(run.weights(), load_file(runs / f"{library}.safetensors"))
