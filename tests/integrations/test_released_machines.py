"""The fine-tuning runs on machines that `tests/compat/record_machines.py` recorded still open and resume."""

import json
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

import paceline
from tests.compat import record, record_machines
from tests.integrations import released_fine_tuning
from tests.support.terminals import execute


@pytest.fixture(params=record.WITH_MACHINES)
def runs(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)  # The pretrained model is found from the working directory.
    return record.unpack(request.param, "machines", tmp_path)


@pytest.mark.parametrize("name", record_machines.TRAINERS)
def test_a_checkpoint_that_refers_to_its_base_resumes(name: str, runs: Path) -> None:
    (manifest,) = runs.glob(f"{name}/cuts/*/manifest.json")
    assert json.loads(manifest.read_text())["format"] == 5
    run = paceline.launch(released_fine_tuning.train, resume=runs / name, accept_changes=True)
    torch.testing.assert_close(run.weights(), load_file(runs / f"{name}.safetensors"))


def test_an_unmodified_program_resumes(runs: Path) -> None:
    execute(
        runs.parent, "paceline run --resume runs/command --accept-changes", PYTHONPATH=str(Path(__file__).parents[2])
    )
    torch.testing.assert_close(paceline.Run(runs / "command").weights(), load_file(runs / "command.safetensors"))
