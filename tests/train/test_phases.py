"""A script that calls `prepare` again, or adds a param group, gets the weights of one process."""

from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from paceline import job as jobs
from paceline.errors import DataError, ModelError, OptimizerError, TrainError
from paceline.run.launcher.threads import launch_threads
from paceline.store.checkpoints import checkpoint_folder

GENERATOR = torch.Generator().manual_seed(0)
X, Y = torch.randn(16, 4, generator=GENERATOR), torch.randn(16, 2, generator=GENERATOR)


class OwnAdam(torch.optim.Adam):
    """Workers step a subclass themselves, also with servers."""


def filled(module: nn.Module) -> Any:
    """Initialize without the global generator, which threads share."""
    generator = torch.Generator().manual_seed(1)
    for parameter in module.parameters():
        nn.init.normal_(parameter, std=0.3, generator=generator)
    return module


def network(width: int = 6) -> Any:
    return filled(nn.Sequential(nn.Linear(4, width), nn.Tanh(), nn.Linear(width, 2)))


def data(worker: Any, examples: int = 16) -> DataLoader:
    return DataLoader(TensorDataset(X[:examples], Y[:examples]), batch_size=4 if worker else 8)


def prepare(worker: Any, *things: Any) -> Any:
    return worker.prepare(*things) if worker else things


def train_on(model: Any, optimizer: Any, batches: Any) -> None:
    for x, y in batches:
        optimizer.zero_grad()
        nn.functional.mse_loss(model(x), y).backward()
        nn.utils.clip_grad_norm_([p for group in optimizer.param_groups for p in group["params"]], 0.5)
        optimizer.step()


def own_rows(worker: Any, steps: int) -> list[Any]:
    rows = slice(worker.rank, None, 2) if worker else slice(None)
    return [(X[rows], Y[rows])] * steps


def phases(worker: Any) -> Any:
    """Train the head, then everything, then a new head, and at last another model on the first one's outputs."""
    model = network()
    model[0].requires_grad_(False)
    model, head, loader = prepare(worker, model, torch.optim.Adam(model[2].parameters(), lr=0.05), data(worker))
    train_on(model, head, loader)
    model.requires_grad_(True)
    model, whole, loader = prepare(worker, model, OwnAdam(model.parameters(), lr=0.02), loader)
    train_on(model, whole, loader)
    model, head, loader = prepare(worker, model, head, data(worker, 8))
    train_on(model, head, loader)
    model[2] = filled(nn.Linear(6, 2))
    model, sgd, loader = prepare(worker, model, torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9), loader)
    train_on(model, sgd, loader)
    student = network(3)
    student, adam = prepare(worker, student, torch.optim.Adam(student.parameters(), lr=0.05))
    train_on(student, adam, [(x, model(x).detach()) for x, _ in own_rows(worker, 3)])
    assert not worker or worker.version == 9
    return student


def thawing(worker: Any) -> Any:
    model = network()
    model[0].requires_grad_(False)
    model, optimizer = prepare(worker, model, torch.optim.Adam(model[2].parameters(), lr=0.05))
    train_on(model, optimizer, own_rows(worker, 3))
    optimizer.add_param_group({"params": model[0].parameters(), "lr": 0.01})
    model.requires_grad_(True)
    train_on(model, optimizer, own_rows(worker, 3))
    return model


def assert_saved(folder: Path, model: nn.Module) -> None:
    torch.testing.assert_close(load_file(folder / "model.safetensors"), dict(model.state_dict()), atol=1e-5, rtol=0)


@pytest.mark.parametrize("script", [phases, thawing])
@pytest.mark.parametrize("settings", [{"servers": 2}, {"via": "allreduce"}, {"overlap": "full"}], ids=str)
def test_equal_to_one_process(script: Any, settings: dict[str, Any], tmp_path: Path) -> None:
    run = launch_threads(script, workers=2, runs=tmp_path, **settings)
    assert_saved(run.folder, script(None))


@pytest.mark.parametrize("via", ["servers", "allreduce"])
def test_local_steps_are_exchanged_before_the_next_phase(via: str, tmp_path: Path) -> None:
    """Workers with the same data make the same local steps, so their average is the result of one process."""

    def train(worker: Any) -> Any:
        model = network()
        train_on(*prepare(worker, model, torch.optim.Adam(model[2].parameters(), lr=0.05)), own_rows(None, 3))
        model[0].weight.data.mul_(2)
        _, optimizer = prepare(worker, model, torch.optim.SGD(model[2].parameters(), lr=0.1, momentum=0.9))
        train_on(model, optimizer, own_rows(None, 3))
        model.zero_grad()
        optimizer.add_param_group({"params": model[0].parameters()})
        train_on(model, optimizer, own_rows(None, 3))
        return model

    assert_saved(launch_threads(train, workers=2, via=via, every=2, outer="sgd:1.0", runs=tmp_path).folder, train(None))


@pytest.mark.parametrize("via", ["servers", "allreduce"])
def test_a_worker_that_ends_a_phase_early_gets_its_later_updates(via: str, tmp_path: Path) -> None:
    def train(worker: Any) -> Any:
        model = network()
        for steps in (1 if worker and worker.rank == 0 else 3, 2):
            train_on(*prepare(worker, model, torch.optim.SGD(model.parameters(), lr=0.1)), own_rows(None, steps))
        return model

    assert_saved(launch_threads(train, workers=2, via=via, runs=tmp_path).folder, train(None))


def test_no_phase_follows_a_stop(tmp_path: Path) -> None:
    started = []

    def train(worker: Any) -> None:
        model = network()
        for phase in range(2):
            prepared = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
            started.append(phase)
            train_on(*prepared, own_rows(worker, 1))
            worker.synchronize()
            worker.all_gather("trained")
            worker.stop()

    assert (launch_threads(train, workers=2, runs=tmp_path).folder / "model.safetensors").exists()
    assert started == [0, 0]


@pytest.mark.parametrize("via", ["servers", "allreduce"])
def test_a_resume_repeats_the_later_phases(via: str, tmp_path: Path) -> None:
    fails_in = [0]

    def train(worker: Any) -> Any:
        model = network()
        for phase in range(2):
            _, optimizer, loader = prepare(worker, model, torch.optim.Adam(model.parameters(), lr=0.05), data(worker))
            for epoch in worker.epochs(4) if worker else range(4):
                train_on(model, optimizer, loader)
                if worker and epoch == 2 and phase in fails_in:
                    raise RuntimeError("the script fails")
        return model

    with pytest.raises(TrainError, match="the script fails"):
        launch_threads(train, workers=2, via=via, on_failure="restart", save_every=1, runs=tmp_path)
    fails_in.clear()
    folder = next(each for each in tmp_path.iterdir() if not each.is_symlink())
    job = jobs.load(folder / "job.toml")
    assert_saved(launch_threads(train, job, resume=folder).folder, train(None))
    assert checkpoint_folder.resumable(folder).manifest.training_stage == 1
    first = checkpoint_folder.newest_of_first_phase(folder)
    assert first is not None, "the checkpoints of the second phase have not replaced it"
    assert_saved(launch_threads(train, job, resume=folder).folder, train(None))
    for number in checkpoint_folder.committed(folder)[1:]:
        checkpoint_folder.remove(folder, number)
    assert checkpoint_folder.newest_of_first_phase(folder) is None
    assert_saved(launch_threads(train, job, resume=folder).folder, train(None))


def test_objects_of_an_ended_phase_do_not_train(tmp_path: Path) -> None:
    def train(worker: Any) -> None:
        model = network()
        _, first, loader = worker.prepare(model, torch.optim.Adam(model[2].parameters()), data(worker))
        with pytest.raises(OptimizerError, match="call prepare"):
            first.add_param_group({"params": model[0].parameters()})
        train_on(model, first, loader)
        worker.prepare(model, torch.optim.SGD(model.parameters()))
        assert first.state_dict()["state"][0]["step"] == 4
        with pytest.raises(OptimizerError, match="phase has ended"):
            first.step()
        next(iter(loader))

    with pytest.raises(DataError, match="pass it to the new call"):
        launch_threads(train, workers=1, runs=tmp_path)


def test_gossip_has_one_phase(tmp_path: Path) -> None:
    with pytest.raises(ModelError, match="only one training phase"):
        launch_threads(thawing, workers=2, via="gossip", runs=tmp_path)


def test_a_parameter_that_is_resized_during_local_steps_is_named(tmp_path: Path) -> None:
    def train(worker: Any) -> None:
        model = network()
        _, optimizer, loader = worker.prepare(model, torch.optim.Adam(model.parameters()), data(worker))
        train_on(model, optimizer, loader)
        model[2].bias.data = torch.zeros(3)
        worker.prepare(model, torch.optim.Adam(model.parameters()))

    with pytest.raises(ModelError, match=r"2.bias was resized from \(2,\) to \(3,\)"):
        launch_threads(train, workers=2, every=4, runs=tmp_path)
