"""A script's edits, evaluations and checkpoints keep their meaning under local SGD."""

import contextlib
import copy
import signal
import threading
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import paceline
from paceline import job as jobs
from paceline.errors import JobError, OptimizerError, Suspended
from paceline.run.launcher.threads import launch_threads
from paceline.store.checkpoints import checkpoint_folder
from tests.scripts import trains
from tests.support.models import HANGS_S, OPTIMIZERS, difference, mse, regression, small_model, values, wait_for
from tests.support.warm_python import WarmPython
from tests.workers.test_local_sgd import BATCH, OUTERS, WORKERS, alone, train

NESTEROV = "nesterov:0.7,0.9"


def loop(worker: Any, model: nn.Module, optimizer: Any, epochs: int, after: Any = lambda: None) -> None:
    """A plain loop, in which `after` is called after each step."""
    loader: Any = DataLoader(TensorDataset(*regression()), batch_size=BATCH)
    if worker is not None:
        model, optimizer, loader = worker.prepare(model, optimizer, loader)
    for _ in range(epochs):
        for x, y in loader:
            mse(model, x, y).backward()
            optimizer.step()
            optimizer.zero_grad()
            after()


@pytest.mark.parametrize("via", ["servers", "allreduce"])
def test_edits_before_and_after_training_are_kept(via: str, tmp_path: Path) -> None:
    """Exactly, whatever the outer optimizer makes of steps."""

    def load(worker: Any) -> None:
        model = small_model(seed=5)
        opt = OPTIMIZERS["momentum"](model.parameters())
        loader: Any = DataLoader(TensorDataset(*regression()), batch_size=BATCH)
        model, opt, loader = worker.prepare(model, opt, loader)
        model.load_state_dict(small_model().state_dict())
        for _ in range(2):
            for x, y in loader:
                mse(model, x, y).backward()
                nn.utils.clip_grad_norm_(model.parameters(), 0.5)
                opt.step()
                opt.zero_grad()
        with torch.no_grad():
            for parameter in model.parameters():
                parameter.mul_(0.5)

    run = launch_threads(load, workers=WORKERS, every=5, outer=NESTEROV, via=via, runs=tmp_path)
    expected = {name: 0.5 * value for name, value in values(alone("momentum", 5, OUTERS[NESTEROV])).items()}
    assert difference(run.weights(), expected) <= 1e-12


class Averaged(nn.Module):
    """A model, and a moving average of it that no optimizer trains."""

    def __init__(self) -> None:
        super().__init__()
        self.model = small_model()
        self.average = copy.deepcopy(self.model).requires_grad_(False)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        out: torch.Tensor = self.model(x) + self.average(x)
        return out

    @torch.no_grad()
    def follow(self) -> None:
        for mine, other in zip(self.average.parameters(), self.model.parameters(), strict=True):
            mine.lerp_(other, 0.1)


def test_a_moving_average_within_the_model_is_the_plain_loops(tmp_path: Path) -> None:
    def fit(worker: Any) -> nn.Module:
        both = Averaged()
        loop(worker, both, OPTIMIZERS["adam"](both.model.parameters()), 2, both.follow)
        return both

    run = launch_threads(fit, workers=1, every=5, outer="sgd:1.0", runs=tmp_path)
    assert difference(run.weights(), values(fit(None))) <= 1e-12


@pytest.mark.parametrize(("via", "steps"), [("servers", 8), ("gossip:complete", 4)])
def test_evaluation_keeps_local_progress(via: str, steps: int, tmp_path: Path) -> None:
    """All gradients are 1, so that the model tells how many steps are in it, or in the average of two."""
    others = threading.Event()

    def count(worker: Any) -> None:
        model = nn.Linear(1, 1, bias=False, dtype=torch.float64)
        nn.init.zeros_(model.weight)
        model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=1.0))
        for step in range(4):
            if worker.rank == 0 and step == 2:
                assert others.wait(HANGS_S)
                with worker.evaluate():
                    pass
            model.weight.sum().backward()
            optimizer.step()
            optimizer.zero_grad()
        others.set()

    run = launch_threads(count, workers=2, via=via, when="asp", every=4, outer="sgd:1.0", runs=tmp_path)
    assert run.weights()["weight"].item() == -steps


def test_edits_between_epochs_are_kept_with_their_buffers(tmp_path: Path) -> None:
    """As a checkpoint with batch norm that is loaded at the end, and tested."""

    def fit(worker: Any) -> nn.Module:
        model = nn.Sequential(small_model(), nn.BatchNorm1d(2, dtype=torch.float64))
        first, data = copy.deepcopy(model.state_dict()), regression()
        evaluate = model.eval if worker is None else lambda: None
        inside = contextlib.nullcontext if worker is None else worker.evaluate
        loop(worker, model, OPTIMIZERS["sgd"](model.parameters()), 1)
        with inside():
            model.load_state_dict(first)
        with inside(), torch.no_grad():
            evaluate()
            model[1].bias += mse(model, *data)
        return model

    run = launch_threads(fit, workers=1, every=5, outer="sgd:1.0", runs=tmp_path)
    assert difference(run.weights(), values(fit(None))) <= 1e-12


def test_an_evaluation_may_come_between_a_loss_and_its_backward_pass(tmp_path: Path) -> None:
    def fit(worker: Any) -> None:
        model = small_model()
        data: Any = DataLoader(TensorDataset(*regression()), batch_size=BATCH)
        model, optimizer, data = worker.prepare(model, OPTIMIZERS["sgd"](model.parameters()), data)
        for x, y in data:
            loss = mse(model, x, y)
            with worker.evaluate():
                pass
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()

    run = launch_threads(fit, workers=1, every=5, outer="sgd:1.0", runs=tmp_path)
    model = small_model()
    loop(None, model, OPTIMIZERS["sgd"](model.parameters()), 1)
    assert difference(run.weights(), values(model)) <= 1e-12


def test_an_exchange_keeps_other_optimizers_local_steps(tmp_path: Path) -> None:
    """All gradients are 1. An exchange brings everything where a script has changed something."""
    turns = [threading.Event() for _ in range(2)]

    def play(worker: Any) -> None:
        first, second = (nn.Linear(1, 1, bias=False, dtype=torch.float64) for _ in range(2))
        for model in (first, second):
            nn.init.zeros_(model.weight)
        optimizers = [torch.optim.SGD(model.parameters(), lr=1.0) for model in (first, second)]
        first, second, *optimizers = worker.prepare(first, second, *optimizers)

        def step(model: nn.Module, optimizer: Any) -> None:
            optimizer.zero_grad()
            model.weight.sum().backward()
            optimizer.step()

        if worker.rank == 0:
            step(first, optimizers[0])
            turns[0].set()
            assert turns[1].wait(HANGS_S)
            step(second, optimizers[1])
            step(first, optimizers[0])
        else:
            assert turns[0].wait(HANGS_S)
            with torch.no_grad():
                second.weight += 10
            step(first, optimizers[0])
            turns[1].set()

    run = launch_threads(play, workers=2, when="asp", every=1, outer="sgd:1.0", runs=tmp_path)
    assert [value.item() for value in run.weights().values()] == [-3, 9]


def test_a_graph_may_wait_while_another_optimizer_steps(tmp_path: Path) -> None:
    """As that of a generator with batch norm, whose running averages the critic's exchange brings."""

    def play(worker: Any) -> nn.ModuleList:
        maker = nn.Sequential(small_model(seed=1), nn.BatchNorm1d(2, dtype=torch.float64))
        critic = nn.Linear(2, 1, dtype=torch.float64)
        nn.init.ones_(critic.weight)
        nn.init.zeros_(critic.bias)
        first, second = OPTIMIZERS["sgd"](maker.parameters()), OPTIMIZERS["sgd"](critic.parameters())
        both, data = nn.ModuleList([maker, critic]), DataLoader(TensorDataset(*regression()), batch_size=BATCH)
        batches: Any = data
        if worker is not None:
            _, _, first, second, batches = worker.prepare(maker, critic, first, second, data)
        for x, y in batches:
            made = maker(x)
            (critic(made.detach()).mean() - critic(y).mean()).backward()
            second.step()
            (-critic(made).tanh().mean()).backward()
            first.step()
            first.zero_grad()
            second.zero_grad()
        return both

    run = launch_threads(play, workers=1, every=3, outer="sgd:1.0", runs=tmp_path)
    assert difference(run.weights(), values(play(None))) <= 1e-12


def test_buffers_count_all_steps_though_values_come_later(tmp_path: Path) -> None:
    def fit(worker: Any) -> None:
        model = nn.Sequential(small_model(), nn.BatchNorm1d(2, dtype=torch.float64))
        loop(worker, model, OPTIMIZERS["sgd"](model.parameters()), 1)

    run = launch_threads(fit, workers=1, every=6, delay=2, parts=2, runs=tmp_path)
    assert run.weights()["1.num_batches_tracked"].item() == 96 // BATCH


def test_resuming_with_other_settings_works_or_raises(tmp_path: Path) -> None:
    run = launch_threads(train, workers=1, every=2, save_every=2, runs=tmp_path)
    for other in ({"every": 1}, {"parts": 2}, {"outer": "adam:0.1"}):
        with pytest.raises(JobError, match="the run was saved with local steps, outer = SGD and parts = 1"):
            launch_threads(train, jobs.job(run.job, **other), resume=run.folder)
    with pytest.raises(OptimizerError, match="the run was saved with SGD, but resumes with AdamW"):
        launch_threads(lambda worker: train(worker, "adamw"), run.job, resume=run.folder)
    launch_threads(train, jobs.job(run.job, every=3, delay=1, workers=2), resume=run.folder)


def test_a_restarted_worker_loading_initial_weights_undoes_no_training(tmp_path: Path) -> None:
    settings: dict[str, Any] = {"every": 1, "outer": "sgd:1.0", "on_failure": "restart", "lease_s": 1000}
    run = paceline.launch(
        trains.count, workers=2, runs=tmp_path, args={"marker": str(tmp_path / "died")}, progress=False, **settings
    )
    assert run.weights()["weight"].item() == -run.metrics["updates"]


def test_a_signal_checkpoints_unexchanged_steps(tmp_path: Path) -> None:
    settings = ["--workers", "2", "--every", "1000000", "--save-every", "1000000", "--args.folder", str(tmp_path)]
    words = ["train", f"{trains.__file__}:go_on", *settings, "--runs", str(tmp_path), "--name", "run"]
    with WarmPython(["-m", "paceline", *words]) as process:
        wait_for(lambda: all((tmp_path / str(rank)).exists() for rank in range(2)) or process.poll())
        process.send_signal(signal.SIGTERM)
        assert process.wait(HANGS_S) == Suspended.exit_code
    assert 0 < checkpoint_folder.resumable(tmp_path / "run").manifest.data.used < 100
