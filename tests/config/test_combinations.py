"""Every combination of what a job may say of its exchanges trains, or is refused with what to do instead."""

import itertools
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from paceline import job as jobs
from paceline.config import combinations
from paceline.errors import JobError
from paceline.run.launcher.threads import launch_threads
from tests.support.models import mse, regression
from tests.support.raw_events import read

WHEN = ["bsp", "quorum:1", "quorum:1,0.01,inverse", "ssp:1", "asp", "asp:compensate"]
VIA = ["servers", "allreduce", "gossip:ring", "shared"]
EVERY: list[dict[str, Any]] = [{}, {"every": 3}, {"every": 4, "parts": 2, "delay": 1, "mix": 0.5}]
CODEC: list[dict[str, Any]] = [{}, {"codec": "int8", "codec_down": "int4"}, {"codec": "topk:10%"}]


def train(worker: Any) -> None:
    """A regression by a matrix that codecs find large enough."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(5, 16), nn.Tanh(), nn.Linear(16, 16), nn.Tanh(), nn.Linear(16, 2))
    x, y = regression(dtype=torch.float32)
    loader: Any = DataLoader(TensorDataset(x, y), batch_size=8)
    before = mse(model, x, y).item()
    model, optimizer, loader = worker.prepare(model, torch.optim.Adam(model.parameters(), lr=0.01), loader)
    for _ in worker.epochs(2):
        for batch in loader:
            mse(model, *batch).backward()
            optimizer.step()
            optimizer.zero_grad()
    if worker.rank == 0:
        with worker.evaluate():
            worker.log(before=before, after=mse(model, x, y).item())


def refusal(settings: dict[str, Any]) -> str | None:
    """What to do in place of such a job, where it is refused."""
    try:
        jobs.job(workers=2, **settings)
    except JobError as error:
        return error.fix
    return None


@pytest.mark.parametrize("every", EVERY, ids=["gradients", "local steps", "parts"])
@pytest.mark.parametrize("via", VIA)
def test_a_combination_trains_or_is_refused(via: str, every: dict[str, Any], tmp_path: Path) -> None:
    for number, (when, codec) in enumerate(itertools.product(WHEN, CODEC)):
        settings = {"when": when, "via": via, **every, **codec}
        if refusal(settings) is not None:
            assert refusal(settings), settings
            continue
        run = launch_threads(train, workers=2, runs=tmp_path / str(number), **settings)
        events = {name: read(run.folder / "events" / f"{name}.jsonl") for name in ("server-0", "worker-0")}
        used = [event["used"] for event in events["server-0"] if event["kind"] == "epoch"]
        assert used == [96] * 2, settings
        (found,) = (event["values"] for event in events["worker-0"] if event["kind"] == "log")
        assert found["after"] < 0.95 * found["before"], (settings, found)


def test_every_name_in_the_table_is_defined_and_used() -> None:
    rows = combinations.EXCLUSIONS
    excluded = {name for row in rows.values() for name in row}
    assert excluded | {name for pair in combinations.LIMITS for name in pair} <= {*combinations.FEATURES, *rows}
    assert combinations.FEATURES.keys() <= {*excluded, *rows}
    assert all("{" not in feature.setting.format(j=jobs.Job()) for feature in combinations.FEATURES.values())
    assert not any(any(combinations.conflicts(pair)) for pair in combinations.LIMITS)


def test_require_gives_the_value_the_reason_and_the_fix() -> None:
    combinations.require("Spark", jobs.job(every=4))
    with pytest.raises(JobError) as caught:
        combinations.require("Spark", jobs.job(workers="2:4"))
    assert (
        caught.value.what == 'Spark does not support elastic joining (workers = "2:4"): each partition needs a worker'
    )
    assert caught.value.fix == "give one number of workers"
    with pytest.raises(JobError, match="Keras does not support split models"):
        combinations.require("Keras", jobs.job(machines=2))
    with pytest.raises(JobError, match="Spark does not support federation"):
        combinations.require("Spark", jobs.job(), "federation")
    with pytest.raises(KeyError, match="trainer"):
        combinations.require("trainer", jobs.job())
