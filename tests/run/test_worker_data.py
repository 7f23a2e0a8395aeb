"""Workers may differ in their data and in their start, and the metrics count what they have trained on."""

import functools
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import ConcatDataset, DataLoader, Dataset, Subset

import paceline
from paceline.errors import DataError, Suspended
from paceline.protocol import messages as m
from paceline.protocol.agreement import setups
from paceline.run.api.serve import server_launcher
from paceline.run.launcher.threads import launch_threads
from paceline.train.data.data_fingerprint import DataFingerprint
from tests.protocol.test_joining_checks import Served

ROWS = torch.arange(16.0).view(-1, 1)


def fit(worker: Any, data: Any, suspends_at: int = -1) -> None:
    """Make one pass. Each step lowers the only weight by the mean of the workers' batches."""
    model = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(model.weight)
    model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=1), DataLoader(data, 2))
    for batch in loader:
        if worker.version == suspends_at:
            worker._context.client.suspend()
        model(batch).mean().backward()
        optimizer.step()
        optimizer.zero_grad()


class Computed(Dataset[Any]):
    """A dataset whose examples come from a function of the index."""

    def __init__(self, example: Any, stored: Any = None) -> None:
        self.example, self.stored = example, stored

    def __len__(self) -> int:
        return len(ROWS)

    def __getitem__(self, index: int) -> Any:
        return self.example(index)


# Augmentation that differs between workers ----------------------------------------------------------------------------


def shift_when_read(worker: Any) -> None:
    fit(worker, Computed(lambda index: ROWS[index] + worker.seed))


def shift_in_advance(worker: Any) -> None:
    fit(worker, ROWS + worker.rank)


def shift_by_other_means(worker: Any) -> None:
    """Stands for a process id or the clock, which paceline cannot see the script read."""
    fit(worker, ROWS + worker._context.rank)


@pytest.mark.parametrize(
    ("train", "settings"),
    [
        (shift_when_read, {"listen": "127.0.0.1:0"}),
        (shift_in_advance, {"listen": "127.0.0.1:0"}),
        (shift_by_other_means, {}),
    ],
)
def test_each_worker_may_augment_the_rows_in_its_own_way(train: Any, settings: dict[str, Any], tmp_path: Path) -> None:
    run = paceline.launch(train, workers=2, seed=0, threads=1, progress=False, runs=tmp_path, **settings)
    assert run.weights()["weight"].item() == -(ROWS.view(4, 4).mean(1) + 0.5).sum()
    assert "training data differs" in (run.folder / "events/server-0.jsonl").read_text()


def test_a_joinable_run_still_refuses_data_that_the_script_cannot_have_varied(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="training data differs"):
        paceline.launch(shift_by_other_means, workers=2, threads=1, progress=False, runs=tmp_path, listen="127.0.0.1:0")


@pytest.mark.parametrize(("role", "is_fatal"), [("worker", False), ("rank", False), ("machine", True)])
def test_only_machines_must_have_equal_data_whatever_the_script_does(role: str, is_fatal: bool) -> None:
    ours, theirs = (m.Setup(data=DataFingerprint(ROWS + shift).sample, may_differ=bool(shift)) for shift in (0, 1))
    (difference,) = setups.differences(ours, theirs, (0, 1), role)
    assert (difference.stops("auto"), difference.stops("stop")) == (is_fatal, True)


@pytest.mark.parametrize(("shift", "settings"), [(0, {"workers": 2}), (1, {"workers": 1, "on_mismatch": "warn"})])
def test_a_run_resumes_with_other_augmentation(shift: int, settings: dict[str, Any], tmp_path: Path) -> None:
    def train(worker: Any, shift: int = 0, suspends_at: int = -1) -> None:
        fit(worker, ROWS + worker.seed + shift, suspends_at)

    with pytest.raises(Suspended):
        launch_threads(functools.partial(train, suspends_at=1), workers=1, save_every=99, runs=tmp_path, name="run")
    run = launch_threads(functools.partial(train, shift=shift), resume=tmp_path / "run", **settings)
    assert run.metrics["examples"] == len(ROWS)


# Datasets whose reads have an effect ----------------------------------------------------------------------------------


@pytest.mark.parametrize(("settings", "extra_reads"), [({}, 0), ({"save_every": 99}, 2 * 32)])
def test_examples_are_read_only_for_training_and_checkpoints(
    settings: dict[str, Any], extra_reads: int, tmp_path: Path
) -> None:
    def example(index: int) -> torch.Tensor:
        with (tmp_path / "reads").open("a") as file:
            print(index, file=file)
        return ROWS[index]

    launch_threads(lambda worker: fit(worker, Subset(Computed(example), range(16))), runs=tmp_path, **settings)
    assert len((tmp_path / "reads").read_text().split()) == len(ROWS) + extra_reads


@pytest.mark.parametrize("wrap", [lambda data: data, lambda data: ConcatDataset([Subset(data, [3, 4]), data])])
def test_what_datasets_store_is_compared_without_reading_them(wrap: Any) -> None:
    def setup(paths: list[str]) -> m.Setup:
        loader = DataLoader(wrap(Computed(pytest.fail, paths)))
        return m.Setup(data=DataFingerprint(loader, job=paceline.Job(), is_saved=False, can_refuse=False).sample)

    paths = [f"{number}.png" for number in range(16)]
    assert not setups.differences(setup(paths), setup(list(paths)), (0, 1))
    (difference,) = setups.differences(setup(paths), setup(paths[::-1]), (0, 1))
    assert "['stored']" in difference.error.what


# Served runs ----------------------------------------------------------------------------------------------------------


def test_on_failure_continue_starts_without_a_worker_that_has_failed() -> None:
    served = Served(workers=3)
    served.run.on_failure = "continue"
    served.register(0)
    served.send(1, m.Failed("TrainError", "no such file", ""))
    assert served.run.phase == "gathering"
    served.register(2)
    assert (served.run.phase, set(served.run.registered)) == ("running", {0, 2})


def test_a_worker_that_returns_before_prepare_only_delays_the_others() -> None:
    served = Served()
    served.register(0)
    served.send(1, m.Finished())
    assert (served.wait(101.0), served.run.phase, set(served.run.registered)) == ([], "running", {0})


def test_serve_saves_checkpoints_unless_told_not_to(tmp_path: Path) -> None:
    """Only a run without checkpoints exits with 143 at SIGTERM."""
    assert any(server_launcher(None, runs=tmp_path).job.saves)
    assert not any(server_launcher(None, runs=tmp_path, save_every=0).job.saves)


# Metrics --------------------------------------------------------------------------------------------------------------


def test_the_metrics_count_tokens_under_the_name_weight(tmp_path: Path) -> None:
    def train(worker: Any) -> None:
        model = nn.Linear(1, 1)
        model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters()), DataLoader(ROWS, 2))
        for batch in loader:
            worker.weight(len(batch) * (10 + 10 * worker.rank))
            model(batch).mean().backward()
            optimizer.step()
            optimizer.zero_grad()

    metrics = launch_threads(train, runs=tmp_path).metrics
    assert (metrics["examples"], metrics["weight"]) == (16, 240)
    assert [(each["examples"], each["weight"]) for each in metrics["workers"]] == [(8, 80), (8, 160)]
    assert metrics["weight_per_s"] == pytest.approx(15 * metrics["examples_per_s"], abs=1)
