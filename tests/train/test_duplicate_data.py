"""Warnings about identical data, unequal slices and unprepared models."""

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from paceline.run.launcher.threads import launch_threads
from paceline.utils.log import notice
from tests.support.models import mse, regression, small_model
from tests.support.raw_events import read

DATA = torch.arange(600.0).reshape(200, 3) / 600


def notices(place: Path, part: Any, **settings: Any) -> list[str]:
    """What is said of a loop over a script's own tensors, with dropout, and without a loader."""

    def train(worker: Any) -> None:
        model = nn.Sequential(nn.Linear(3, 16), nn.Dropout(0.5), nn.Linear(16, 1))
        model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.01))
        for x in part(worker).split(4)[:20]:
            (model(x) ** 2).mean().backward()
            optimizer.step()
            optimizer.zero_grad()

    run = launch_threads(train, workers=2, runs=str(place), **settings)
    return [event["text"] for event in read(run.folder / "events" / "server-0.jsonl") if event["kind"] == "notice"]


@pytest.mark.parametrize("settings", [{"when": "bsp"}, {"when": "asp"}, {"via": "shared"}, {"every": 2}], ids=str)
def test_duplicate_data_warns_despite_dropout(tmp_path: Path, settings: dict[str, Any]) -> None:
    (text,) = notices(tmp_path, lambda worker: DATA, **settings)
    assert "train on the same data" in text
    assert not notices(tmp_path, lambda worker: DATA[worker.rank :: worker.world], **settings)


@pytest.mark.parametrize("via", ["servers", "allreduce"])
@pytest.mark.parametrize(("rows", "is_weighted"), [(6, False), (7, True), (7, False)])
def test_slices_give_the_result_of_one_process_or_a_warning(tmp_path, via, rows, is_weighted):
    def fit(worker=None):
        model, x = nn.Linear(3, 1), DATA[: 25 * rows : 25]
        for parameter in model.parameters():
            nn.init.ones_(parameter)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        if worker:
            (model, optimizer), x = worker.prepare(model, optimizer), x[worker.rank :: worker.world]
        for _ in range(3):
            model(x).square().mean().backward()
            if worker and is_weighted:
                worker.weight(len(x))
            optimizer.step()
            optimizer.zero_grad()
        return model.state_dict()

    run = launch_threads(fit, workers=3, via=via, runs=str(tmp_path))
    warned = [event["text"] for event in read(run.folder / "events" / "server-0.jsonl") if event["kind"] == "mismatch"]
    is_equal = all(torch.allclose(run.weights()[name], value, atol=1e-6) for name, value in fit().items())
    assert is_equal == (is_weighted or rows == 6)
    assert ["3 and 2 rows" in text and "worker.weight" in text for text in warned] == [True] * (not is_equal)


def test_training_an_unprepared_model_warns(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    def train(worker: Any) -> None:
        model, other = small_model(), small_model()
        alone = torch.optim.SGD(other.parameters(), lr=0.1)
        model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
        for step in (optimizer, alone) if worker.args["both"] else (optimizer,):
            mse(other, *regression()).backward()
            step.step()

    for both in (False, True):
        notice.cache_clear()
        launch_threads(train, workers=1, runs=str(tmp_path), args={"both": both})
        assert ("parameters that prepare() was not given" in capfd.readouterr().err) is both
