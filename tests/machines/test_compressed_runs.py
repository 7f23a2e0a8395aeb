"""Whole runs on machines with a compressed gradient sum: their results, resumes, loss scales and `auto`."""

import os
import signal

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import paceline
from paceline.errors import JobError
from paceline.job import job
from tests.machines import script
from tests.machines.pool import Pool, assert_weights
from tests.support.deployment import in_background, wait_for

STEPS, PASSES, WIDTH = 10, 2, 256


def fit(worker=None, **args):
    """With `scales`, a GradScaler doubles its scale at every step. A step in `overflows` is skipped."""
    args = worker.args if worker else args
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(32, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, 32))
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    inputs = torch.randn(STEPS * PASSES * 4, 32)
    loader = DataLoader(TensorDataset(inputs, inputs.roll(1, 1)), PASSES * 4)
    scaler = torch.amp.GradScaler("cpu", init_scale=8.0, growth_interval=1, enabled=args.get("scales", False))
    if worker:
        model, optimizer, loader = worker.prepare(model, optimizer, loader)
    for step, (inputs, targets) in enumerate(loader):
        if worker:
            script.pause(worker)
        if step == args.get("fails"):
            raise ValueError("the planted failure")
        if step in args.get("omits", ()):
            continue
        for x, y in zip(inputs.chunk(PASSES), targets.chunk(PASSES), strict=True):
            loss = nn.functional.mse_loss(model(x), y)
            scaler.scale(loss * (3e38 if step in args.get("overflows", ()) else 1)).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    return model


def launch(folder, args=None, **settings):
    settings = {"machines": 2, "threads": 1, "runs": folder} | settings
    return paceline.launch(f"{__file__}:fit", progress=False, args=args or {}, **settings)


def distance(weights, other):
    return torch.cat([(weights[name] - other[name]).flatten() for name in other]).norm()


@pytest.mark.parametrize(
    "settings", [{"turns": [1, 1], "codec": "4bit"}, {"machines": 3, "shares": [1, 1, 1], "codec": "2bit"}]
)
def test_a_kill_and_a_resume_give_the_same_bits_near_the_exact_result(tmp_path, settings):
    args = {"scales": True}
    uninterrupted = launch(tmp_path / "whole", args, **settings).weights()
    exact = fit().state_dict()
    assert 0 < distance(uninterrupted, exact) < 0.25 * distance(fit(omits=range(STEPS)).state_dict(), exact)

    pool = Pool(tmp_path, holds=[3, 5])
    args |= {"gates": str(tmp_path)}
    running = in_background(launch, tmp_path, args, name="run", save_every=2, on_failure="restart", **settings)
    pool.release_when_saved(3)
    pid = pool.wait_at(5)[1]
    wait_for(lambda: pool.saved_steps(is_complete=True) == 4)
    os.kill(pid, signal.SIGKILL)
    pool.release(5)
    assert_weights(running.result(120).weights(), uninterrupted)


@pytest.mark.parametrize("changes", [{"machines": 3, "shares": [1, 1, 1]}, {"codec": "none"}])
def test_a_compressed_run_resumes_on_other_machines_or_exactly(tmp_path, changes):
    with pytest.raises(paceline.errors.PacelineError, match="the planted failure"):
        launch(tmp_path, {"fails": 7}, shares=[1, 1], codec="8bit", save_every=2, name="run")
    run = paceline.launch(f"{__file__}:fit", resume=tmp_path / "run", args={"fails": None}, progress=False, **changes)
    assert_weights(run.weights(), fit().state_dict(), 1e-3)


def test_a_changing_loss_scale_and_a_skipped_step_change_no_bit(tmp_path):
    settings = {"shares": [1, 1], "codec": "2bit"}
    scaled = launch(tmp_path, {"scales": True, "overflows": [4]}, **settings)
    assert_weights(scaled.weights(), launch(tmp_path, {"omits": [4]}, **settings).weights())


def test_auto_is_exact_on_a_fast_link_and_compresses_on_a_slow_one(tmp_path, capfd):
    exact = launch(tmp_path, turns=[1, 1], network="4mbit").weights()
    assert capfd.readouterr().err.count("--preset auto should make it") == 1
    assert_weights(launch(tmp_path, turns=[1, 1], codec="auto").weights(), exact)
    assert "codec:" not in capfd.readouterr().err
    assert distance(launch(tmp_path, turns=[1, 1], codec="auto", network="4mbit").weights(), exact) > 0
    assert "codec: the gradient sum now takes" in capfd.readouterr().err


def test_a_codec_compresses_the_sum_wherever_machines_take_one():
    assert job(machines=2, cuts=[1], codec="8bit").sum_codec == "none"
    assert job(machines=2, workers=2, codec="int4").sum_codec == "none"
    assert job(machines=2, turns=[1, 1], codec="int8").sum_codec == "int8"
    names = {"16bit": "int16", "8bit": "int8", "4bit": "int4", "2-bit": "int2", "1bit": "sign", "auto": "auto"}
    assert {name: job(machines=2, codec=name).sum_codec for name in names} == names


def test_a_codec_without_meaning_for_machines_names_those_that_have_one():
    with pytest.raises(JobError, match=r'topk.*cannot compress a sum.*"4bit"'):
        job(machines=2, codec="topk:1%")
    with pytest.raises(JobError, match="did you mean 'auto'"):
        job(machines=2, codec="adaptive")
    with pytest.raises(JobError, match=r"sums no gradients.*let the machines choose"):
        job(machines=2, cuts=[1], codec="4bit")
