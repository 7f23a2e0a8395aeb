"""Whole runs of loops that accumulate gradients: what the machines choose, and that a resumed run has the same bits."""

import itertools
import math
import os
import signal
import time
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import paceline
from paceline.errors import WorkerLost
from paceline.machines.choice import measurement, real_steps, step_watch, timed_pass
from paceline.machines.choice.ways import Layer, Machine, Profile
from paceline.store.checkpoints import failed_checks
from tests.machines import script
from tests.machines.pool import assert_weights
from tests.machines.test_automatic import arrangements
from tests.support.deployment import wait_for

PASSES = 4


class Sleep(torch.autograd.Function):
    """Stands for a large layer."""

    row_s = 0.0

    @staticmethod
    def forward(ctx, x):
        time.sleep(Sleep.row_s * len(x))
        return x.clone()

    @staticmethod
    def backward(ctx, gradient):
        time.sleep(Sleep.row_s * len(gradient))
        return gradient


class Large(nn.Linear):
    def forward(self, x):
        return Sleep.apply(super().forward(x))


def accumulating(worker=None, **args):
    args = worker.args if worker else args
    torch.manual_seed(0)
    model = Large(4, 4).double()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    loader = DataLoader(torch.randn(3 * PASSES, 4).double())
    if worker:
        Sleep.row_s = 0.15
        model, optimizer, loader = worker.prepare(model, optimizer, loader)
    for index, x in enumerate(loader, 1):
        loss = model(x).square().mean()
        if index >= args.get("penalty_from", math.inf):
            loss = loss + torch.autograd.grad(loss, model.weight, create_graph=True)[0].square().sum()
        loss.backward()
        if worker:
            worker.log(loss=loss)
        if index % PASSES == 0:
            optimizer.step()
            optimizer.zero_grad()
    return model


def choices(run):
    return [(event["step"], event["flags"]) for event in arrangements(run.folder) if "choosing_s" in event]


def launch(train, folder, **settings):
    return paceline.launch(train, machines=2, threads=1, runs=folder, progress=False, **settings)


def test_a_loop_of_single_rows_is_watched_for_a_step_and_then_computed_in_turn(tmp_path, capfd):
    run = launch(accumulating, tmp_path)
    assert_weights(run.weights(), accumulating().state_dict(), 1e-12)
    ((step, flags),) = choices(run)
    assert step == 1
    assert sum(map(int, flags.removeprefix("--machines 2 --turns ").split(","))) == PASSES
    assert "machines 0 and 1 take turns" in "".join(capfd.readouterr())


def test_a_late_second_derivative_through_a_custom_function_returns_to_one_machine(tmp_path):
    run = launch(accumulating, tmp_path, args={"penalty_from": 3 * PASSES - 1})
    assert_weights(run.weights(), accumulating(penalty_from=3 * PASSES - 1).state_dict(), 1e-12)
    (verdict,) = failed_checks.read_verdicts(run.folder)
    assert verdict.cause.startswith("create_graph=True would give Sleep.backward its gradient in two parts")
    assert verdict.right_updates == 2


def test_a_loop_that_only_one_machine_can_differentiate_stays_on_one(tmp_path, capfd):
    run = launch(accumulating, tmp_path, args={"penalty_from": 1})
    assert_weights(run.weights(), accumulating(penalty_from=1).state_dict(), 1e-12)
    assert choices(run) == [(1, "--workers 1")]
    assert "because the script calls torch.autograd.grad()" in "".join(capfd.readouterr())


class Block(Large):
    calls = itertools.count()  # Trials would restore a number.

    def forward(self, x):
        next(Block.calls)
        return super().forward(x)


def misjudged(worker=None):
    """Twelve equal blocks, on machines that are equal only during the trials."""
    torch.manual_seed(0)
    model = nn.Sequential(*(Block(4, 4) for _ in range(12))).double()
    optimizer, data = torch.optim.SGD(model.parameters(), 0.1), torch.randn(2, 8, 4).double()
    if worker:
        timed_pass.SKIP_AFTER_S, measurement.MAX_REPEATS, Sleep.row_s = 0, 1, 0.01
        measure, step_watch.can_correct_balance = measurement.Profiler.measure, lambda *_: True

        def equal_for_now(*args):
            Block.calls = itertools.count()  # The machines have already compared a pass.
            profile = measure(*args)
            calls = next(Block.calls)
            assert 0 < calls <= 4 * (1 + timed_pass.SAMPLED_UNITS)  # The first block's input needs no gradient.
            assert profile.machines[0].pass_s(8) >= 12 * 8 * Sleep.row_s
            Sleep.row_s *= 4 if worker.process_rank else 1
            profile.obstacles["pipeline"], profile.machines[1].passes_s = "the test", profile.machines[0].passes_s
            return profile

        measurement.Profiler.measure = equal_for_now
        real_steps.can_start = lambda _: False
        model, optimizer = worker.prepare(model, optimizer)
    for x in data:
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    return model


def trial(pass_s, share=0.5, device="cpu"):
    profile = Profile(1, [Machine([(1, pass_s)])], [Layer(0, share), Layer(1, 1 - share)], Layer(0), blocks=2)
    return measurement.Trial(profile, device)


def test_like_machines_within_the_noise_of_a_trial_count_as_equal():
    profile = measurement.combined([trial(1.2, 0.4), trial(1.0, 0.6), trial(2.0, 0.1), trial(1.05, 0.9, "cuda")])
    assert [each.pass_s(1) for each in profile.machines] == pytest.approx([1.1, 1.1, 2.0, 1.05])
    assert [each.forward for each in profile.layers] == pytest.approx([0.5, 0.5])


def test_a_short_trial_skips_equal_blocks_and_a_long_first_step_corrects_the_balance(tmp_path):
    run = launch(misjudged, tmp_path)
    assert_weights(run.weights(), misjudged().state_dict(), 1e-12)
    first, (step, flags) = choices(run)
    assert (first, step) == ((0, "--machines 2 --shares 4,4"), 1)
    assert flags in ("--machines 2 --shares 7,1", "--machines 2 --shares 6,2", "--machines 2 --shares 5,3")
    steps_s = {"short": (2, 2), "long": (20, 15), "compiling": (80, 15)}
    assert [name for name, pair in steps_s.items() if step_watch.can_correct_balance(*pair)] == ["long"]


def two_models(worker=None):
    torch.manual_seed(0)
    encoder, model = nn.Linear(4, 4).double(), nn.Sequential(Large(4, 200), nn.Linear(200, 1)).double()
    optimizer = torch.optim.SGD([*encoder.parameters(), *model.parameters()], 0.01)
    loader = DataLoader(torch.randn(3 * 8, 4).double(), 8)
    if worker:
        Sleep.row_s = 0.04
        encoder, model, optimizer, loader = worker.prepare(encoder, model, optimizer, loader)
    for x in loader:
        model(encoder(x)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    return encoder, model


def test_a_small_model_that_is_called_first_does_not_decide(tmp_path):
    run = launch(two_models, tmp_path)
    expected = [each for model in two_models() for each in model.state_dict().values()]
    by_shape = {each.shape: each for each in run.weights().values()}
    torch.testing.assert_close([by_shape[each.shape] for each in expected], expected, rtol=0, atol=1e-12)
    ((step, flags),) = choices(run)
    assert (step, flags.partition(" --shares ")[0]) == (1, "--machines 2")


def killed_once(worker):
    """Rows of varying length with dropout, and a shorter step at the end of each epoch."""
    torch.manual_seed(0)
    model = script.Model(dropout=0.2).float()
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    data = torch.randint(1, script.VOCABULARY, (22, script.LENGTH))
    loader = DataLoader(data, 2, shuffle=True, collate_fn=lambda rows: torch.stack(rows)[:, : 4 + rows[0][0] % 4])
    model, optimizer, loader = worker.prepare(model, optimizer, loader)
    passes, total = 0, 0.0
    for _ in worker.epochs(3):
        for ids in loader:
            if worker.args["kill"] and worker.version == 5:
                wait_for(lambda: list(Path(worker.job.runs).glob("*/cuts/*/manifest.json")))
                os.kill(os.getpid(), signal.SIGKILL)
            (loss := model(ids).loss).backward()
            total += loss.detach()
            passes += 1
            if passes % len(loader) % PASSES == 0:
                nn.utils.clip_grad_norm_(model.parameters(), 0.5)
                optimizer.step()
                optimizer.zero_grad()
    Path(worker.job.runs, f"total-{worker.process_rank}").write_text(repr(float(total)))


@pytest.mark.parametrize("way", [{"turns": [1, 1]}, {"shares": [1, 1]}, {"cuts": [2], "micro_batches": 1}], ids=str)
def test_a_killed_run_resumes_to_the_same_bits(tmp_path, way):
    expected = launch(killed_once, tmp_path / "whole", args={"kill": False}, **way).weights()
    with pytest.raises(WorkerLost):
        launch(killed_once, tmp_path / "killed", args={"kill": True}, save_every=4, **way)
    (folder,) = (tmp_path / "killed").iterdir()
    assert_weights(paceline.launch(killed_once, resume=folder, args={"kill": False}).weights(), expected, 0)
    assert len({path.read_text() for path in tmp_path.glob("*/total-*")}) == 1
    assert len(list(tmp_path.glob("*/total-*"))) == 4
