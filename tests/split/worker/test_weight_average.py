"""`worker.average_weights` equals PyTorch's AveragedModel, and `whole_parameters` edits as in one process."""

import contextlib
from pathlib import Path

import pytest
import torch
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.utils.data import DataLoader

from paceline.errors import ModelError, ScriptError, Suspended
from tests.split.worker import scripts


def build():
    model, optimizer, scheduler = scripts.build()
    model.blocks[1].register_buffer("ballast", torch.arange(10_000.0))  # Only the leader saves a large average.
    return model, optimizer, scheduler


def shrink(model, block):
    with block:
        model.blocks[1].mlp[0].weight.data[3] *= 0.9


def train(worker):
    loader = DataLoader(scripts.dataset(), scripts.BATCH // worker.data_world)
    model, optimizer, scheduler, loader = worker.prepare(*build(), loader)
    moving, mean = worker.average_weights(0.8), worker.average_weights(None)
    by_hand = worker.keep("by hand", {name: each.detach().clone() for name, each in model.named_parameters()})
    with pytest.raises(ModelError, match="decay=2"):
        worker.average_weights(2)
    with pytest.raises(ModelError, match="not part of the prepared model"):
        worker.whole_parameters(torch.nn.Linear(1, 1))
    for _ in worker.epochs(2):
        for batch in loader:
            if worker.version + 1 == worker.args.get("suspend"):
                worker._context.client.suspend()
            shrink(model, worker.whole_parameters(model.blocks[1]))
            scripts.step(worker, model, optimizer, scheduler, batch)
            for average in (moving, mean):
                average.update()
            for name, parameter in model.named_parameters():
                by_hand[name].lerp_(parameter.detach(), 0.5)
        with moving.applied(), worker.evaluate():
            loss = scripts.loss_of(model, scripts.dataset()[:])
            torch.testing.assert_close(dict(model.state_dict()), moving.state_dict(), atol=0, rtol=0)
    with mean.applied(), pytest.raises(ScriptError, match="applied"):
        optimizer.step()
    torch.save([moving.state_dict(), mean.state_dict(), by_hand, loss], Path(worker.args["folder"], "averages.pt"))


def assert_like_one_process(run, folder):
    model, optimizer, scheduler = build()
    moving, mean = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.8)), AveragedModel(model)
    by_hand = {name: each.detach().clone() for name, each in model.named_parameters()}
    for batch in list(DataLoader(scripts.dataset(), scripts.BATCH)) * 2:
        shrink(model, contextlib.nullcontext())
        scripts.loss_of(model, batch).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), scripts.MAX_NORM)
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
        for average in (moving, mean):
            average.update_parameters(model)
        for name, parameter in model.named_parameters():
            by_hand[name].lerp_(parameter.detach(), 0.5)
    states = [dict(each.module.state_dict()) for each in (moving, mean)]
    expected = [*states, by_hand, scripts.loss_of(moving, scripts.dataset()[:])]
    torch.testing.assert_close(torch.load(folder / "averages.pt"), expected, rtol=0, atol=1e-10)
    scripts.assert_weights(run.weights(), model)


def test_averages_resume_under_other_splits(tmp_path):
    resume = ""
    for split, version in (("pipeline=2", 2), ("fsdp=2", 6), ("", 8)):
        with pytest.raises(Suspended):
            scripts.launch(train, tmp_path, split, save_every=100, resume=resume, args={"suspend": version})
        resume = next(tmp_path.glob("*/cuts")).parent
    run = scripts.launch(train, tmp_path, "tensor=2", resume=resume, args={"suspend": -1})
    assert_like_one_process(run, tmp_path)


def test_applying_an_average_is_no_edit_for_the_servers(tmp_path):
    assert_like_one_process(scripts.launch(train, tmp_path, "", when="ssp:1"), tmp_path)
