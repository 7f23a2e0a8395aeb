"""Attributes of layers that the loop has changed survive a resume and a restart."""

from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader

import paceline
from paceline.train.resume.layer_attributes import LayerAttributes
from tests.train.test_entering import die_once, step


def prepared(p: float = 0.5) -> tuple[Any, LayerAttributes]:
    model = nn.Sequential(nn.Dropout(p), nn.BatchNorm1d(2), nn.Upsample(size=(2, 2)))
    return model, LayerAttributes(model)


def test_only_changed_attributes_are_restored() -> None:
    (model, saved), (resumed, restored) = prepared(), prepared(p=0.25)
    saved.observe()
    model[1].momentum, model[2].size, model.phase = None, (4, 4), "fine"
    restored.load_state_dict(saved.state_dict())
    assert (resumed[0].p, resumed[1].momentum, resumed[2].size, resumed.phase) == (0.25, None, (4, 4), "fine")
    assert restored.state_dict() == saved.state_dict()


def test_a_change_that_the_loop_has_undone_is_undone_after_a_replay() -> None:
    (model, saved), (resumed, restored) = prepared(), prepared()
    for layers, attributes in (model, saved), (resumed, restored):
        attributes.observe()
        layers[0].p = 0.0
        attributes.observe()
    model[0].p = 0.5
    restored.load_state_dict(saved.state_dict())
    assert resumed[0].p == 0.5


def test_a_workers_own_setup_is_kept() -> None:
    (model, saved), (joined, restored) = prepared(), prepared()
    model.rank, joined.rank, model[0].p = 0, 1, 0.0
    restored.load_state_dict(saved.state_dict())
    assert (joined.rank, joined[0].p) == (1, 0.0)


def test_the_size_of_a_cache_is_not_restored_without_the_cache() -> None:
    (model, saved), (resumed, restored) = prepared(), prepared()
    saved.observe()
    model[0].cache, model[0].cached, model[0].p = torch.ones(8), 8, 0.0
    restored.load_state_dict(saved.state_dict())
    assert (hasattr(resumed[0], "cached"), resumed[0].p) == (False, 0.0)


def switches_dropout_off(worker: Any) -> None:
    model = nn.Sequential(nn.Dropout(1.0), nn.Linear(1, 1, bias=False))
    nn.init.zeros_(model[1].weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    model, optimizer, loader = worker.prepare(model, optimizer, DataLoader(torch.ones(8, 1)))
    steps = 0
    for x in loader:
        if steps == 2:
            model[0].p = 0.0
        die_once(worker, f"step {steps}")
        step(model, optimizer, x)
        steps += 1  # noqa: SIM113


def test_a_restarted_worker_keeps_dropout_off(tmp_path: Path) -> None:
    args = {"folder": str(tmp_path), "deaths": ["step 5"]}
    run = paceline.launch(
        switches_dropout_off, workers=1, on_failure="restart", args=args, runs=tmp_path, progress=False
    )
    assert (tmp_path / "step 5").exists()
    assert run.weights()["1.weight"].item() == -6
