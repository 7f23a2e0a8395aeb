"""Presets: each is a valid job, and settings beside it win."""

from pathlib import Path
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

from paceline import job as jobs
from paceline.config.presets import PLAIN, PRESETS, settings
from paceline.errors import JobError
from paceline.run.launcher.threads import launch_threads
from tests.support.models import mse, regression, small_model


@pytest.mark.parametrize("name", PRESETS)
def test_each_preset_is_a_job_that_can_be_written_down(name: str, tmp_path: Path) -> None:
    for workers in (2, 5):
        job = jobs.job(preset=name, workers=workers)
        (tmp_path / "job.toml").write_text(jobs.to_toml(job))
        assert jobs.load(tmp_path / "job.toml") == job


def test_no_two_presets_are_the_same_algorithm() -> None:
    found = [str(sorted((PLAIN | preset.settings).items(), key=str)) for preset in PRESETS.values()]
    assert len(set(found)) == len(found)


def test_settings_beside_a_preset_win_and_it_wins_over_the_file(tmp_path: Path) -> None:
    assert jobs.job(preset="diloco", every=20).every == 20
    (tmp_path / "job.toml").write_text('when = "ssp:3"\nevery = 4\nworkers = 3\n')
    job = jobs.load(tmp_path / "job.toml", ("every=20", "preset=backup-workers"))
    assert (jobs.label(job.when), job.every, job.workers) == ("quorum:2", 20, 3)
    (tmp_path / "job.toml").write_text('preset = "diloco"\nevery = 4\n')
    assert (jobs.load(tmp_path / "job.toml").outer, jobs.load(tmp_path / "job.toml").every) == ("nesterov:0.7,0.9", 4)


def test_an_unknown_preset_offers_the_nearest() -> None:
    with pytest.raises(JobError, match="did you mean 'diloco'"):
        jobs.job(preset="dilocco")


@pytest.mark.parametrize("name", PRESETS)
def test_each_preset_learns(name: str, tmp_path: Path) -> None:
    """Rounds are shorter than in the papers, as the run is."""

    def train(worker: Any) -> None:
        model = small_model(torch.float32)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.02)
        loader: Any = DataLoader(TensorDataset(*regression(dtype=torch.float32)), batch_size=4)
        model, optimizer, loader = worker.prepare(model, optimizer, loader)
        for _ in worker.epochs(4):
            for x, y in loader:
                loss = mse(model, x, y)
                loss.backward()
                optimizer.step()
                optimizer.zero_grad()

    before = mse(small_model(torch.float32), *regression(dtype=torch.float32))
    shorter = {"every": 8, "delay": 1} if settings(name)["every"] in (50, 100, 500) else {}
    run = launch_threads(train, preset=name, workers=2, runs=tmp_path, **shorter)
    model = small_model(torch.float32)
    run.load_into(model)
    assert mse(model, *regression(dtype=torch.float32)) < 0.75 * before
