"""Resuming restores the loop position and script state, or raises. These tests use one worker thread."""

import itertools
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

from paceline.errors import DataError, ModelError, ResumeError, SaveError
from paceline.run.launcher.threads import launch_threads
from paceline.utils.log import notice
from tests.scripts.resumed import Noisy, Seen
from tests.support.models import wait_for
from tests.train.test_resume import back_to, numbers

EPOCHS = 3


class Stream(IterableDataset[torch.Tensor]):
    """Random examples."""

    def __iter__(self) -> Any:
        return (torch.randn(5, dtype=torch.float64) for _ in range(24))


class Script:
    """A loop over what `loader` gives. `trace` has what it did, in all lives."""

    def __init__(self, loader: Callable[[], Any], own: bool = False, lr: float = 0.1) -> None:
        self.loader, self.own, self.lr = loader, own, lr
        self.trace: list[Any] = []
        self.folder = Path()

    def __call__(self, worker: Any) -> None:
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(5, 5), nn.Dropout(0.5), nn.Linear(5, 1)).double()
        optimizer = torch.optim.SGD(model.parameters(), lr=self.lr, momentum=0.9)
        model, optimizer, loader = worker.prepare(model, optimizer, self.loader(), shard=not self.own)
        schedule = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
        counts = worker.keep("counts", {"steps": 0})
        for epoch in worker.epochs(1, EPOCHS + 1):
            for batch in loader:
                x = (
                    batch
                    if isinstance(batch, torch.Tensor)
                    else batch[0]
                    if isinstance(batch, list)
                    else torch.ones(1, 5)
                )
                model(x.double()).square().mean().backward()
                optimizer.step()
                optimizer.zero_grad()
                counts["steps"] += 1
                if counts["steps"] == 2:
                    model[1].p = 0.25
                self.trace.append((epoch, counts["steps"], optimizer.param_groups[0]["lr"], x.sum().item()))
            schedule.step()
            self.trace.append((epoch, "end", schedule.last_epoch, torch.rand(1).item()))
        if self.folder != Path():
            wait_for(lambda: len(numbers(self.folder)) > 2)
        self.trace.append([p.detach().clone() for p in model.parameters()])


LOADERS: dict[str, tuple[Callable[[], Any], bool]] = {
    "dispatched": (lambda: DataLoader(Noisy(), batch_size=8, shuffle=True), False),
    "by processes": (lambda: DataLoader(Noisy(), batch_size=8, shuffle=True, num_workers=2), False),
    "its own generator": (
        lambda: DataLoader(Noisy(), batch_size=8, shuffle=True, generator=torch.Generator().manual_seed(3)),
        False,
    ),
    "stream": (lambda: DataLoader(Stream(), batch_size=4), False),
    "own": (lambda: DataLoader(Noisy(), batch_size=8, shuffle=True), True),
    "steps": (lambda: range(6), True),
}


@pytest.mark.parametrize(("kind", "patch_torch"), [*((kind, True) for kind in LOADERS), ("dispatched", False)])
def test_the_loop_resumes_where_it_was(kind: str, patch_torch: bool, tmp_path: Path) -> None:
    first = Script(*LOADERS[kind])
    first.folder = tmp_path / "run"
    run = launch_threads(first, workers=1, save_every=1, keep=100, runs=tmp_path, name="run", patch_torch=patch_torch)
    there = numbers(run.folder)
    copy = back_to(run.folder, there[len(there) // 2], tmp_path / "copy")
    again = Script(*LOADERS[kind])
    metrics = launch_threads(again, resume=copy, workers=1, patch_torch=patch_torch).metrics
    assert again.trace[:-1] == first.trace[:-1]  # what it had when the run was saved is there again
    assert all(map(torch.equal, again.trace[-1], first.trace[-1]))
    assert (first.trace[0][0], first.trace[-2][0]) == (1, EPOCHS)  # as with range(1, EPOCHS + 1)
    assert metrics["updates"] == run.metrics["updates"]  # none was made twice


def begun(tmp_path: Path, script: Callable[[Any], None]) -> Path:
    """A run's folder, with a checkpoint."""
    return launch_threads(script, workers=1, save_every=2, keep=100, runs=tmp_path, name="run").folder


def plain(worker: Any, epochs: int = 2, lr: float = 0.1, data: int = 16, folder: Path | None = None) -> Any:
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=lr)
    examples: Any = torch.ones(data, 1)
    model, optimizer, loader = worker.prepare(model, optimizer, DataLoader(examples, batch_size=2))
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    rates = []
    for _ in range(epochs):
        for x in loader:
            model(x).sum().backward()
            rates.append(optimizer.param_groups[0]["lr"])
            optimizer.step()
            optimizer.zero_grad()
        schedule.step()
    if folder is not None:
        wait_for(lambda: numbers(folder))
    return rates


def test_another_learning_rate_holds_and_its_schedule_resumes(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    notice.cache_clear()
    rates: list[float] = []
    folder = begun(tmp_path, lambda worker: plain(worker, folder=tmp_path / "run"))
    launch_threads(lambda worker: rates.extend(plain(worker, epochs=4, lr=0.2)), resume=folder, workers=1)
    assert rates[-8:] == pytest.approx([0.2 * 0.5**3] * 8)
    assert "lr = 0.2 now, but the run started with 0.1" in capsys.readouterr().err


def on_plateau(worker: Any, epochs: int, factor: float, decay: float = 1.0, folder: Path | None = None) -> float:
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    model, optimizer, loader = worker.prepare(model, optimizer, DataLoader(torch.ones(4, 1), batch_size=2))
    plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=factor, patience=2)
    other = torch.optim.lr_scheduler.ExponentialLR(optimizer, decay)
    for _ in worker.epochs(epochs):
        for x in loader:
            model(x).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
        plateau.step(1.0)
        other.step()
    if folder is not None:
        wait_for(lambda: numbers(folder))
    return optimizer.param_groups[0]["lr"]


def test_a_plateau_schedule_keeps_its_position_under_new_settings(tmp_path: Path) -> None:
    rates: list[float] = []
    folder = begun(tmp_path, lambda worker: on_plateau(worker, 3, 0.5, folder=tmp_path / "run"))
    with pytest.raises(ResumeError, match=r"ExponentialLR.* has new settings"):
        launch_threads(lambda worker: on_plateau(worker, 4, 0.5, decay=0.9), resume=folder, workers=1)
    launch_threads(lambda worker: rates.append(on_plateau(worker, 4, 0.25)), resume=folder, workers=1)
    assert rates == [0.25]


def test_incompatible_resumes_raise(tmp_path: Path) -> None:
    folder = begun(tmp_path, lambda worker: plain(worker, folder=tmp_path / "run"))
    with pytest.raises(ResumeError, match="ended before it reached epoch"):
        launch_threads(lambda worker: plain(worker, epochs=0), resume=folder, workers=1)
    with pytest.raises(DataError, match="it has 18 items, not 16"):
        launch_threads(lambda worker: plain(worker, data=18), resume=folder, workers=1)
    with pytest.raises(DataError, match=r"another order of 18 examples in epoch . than before the run was resumed"):
        launch_threads(lambda worker: plain(worker, data=18), resume=folder, workers=1, accept_changes=True)

    def other(worker: Any) -> None:
        model = nn.Linear(2, 1)
        worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1), range(3), shard=False)

    with pytest.raises(
        ModelError, match=r"not the one that the run was saved with: parameter weight has shape \(1, 2\)"
    ):
        launch_threads(other, resume=folder, workers=1)


def test_unserializable_state_raises_early(tmp_path: Path) -> None:
    def alone(worker: Any) -> None:
        model = nn.Linear(1, 1)
        worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))

    with pytest.raises(DataError, match="without a loader, a checkpoint could not"):
        launch_threads(alone, workers=1, save_every="10 s", runs=tmp_path)

    def odd(worker: Any) -> None:
        seen: Any = Seen()
        seen.count = itertools.count()
        worker.keep("seen", seen)

    with pytest.raises(SaveError, match=r"seen\.count is a count"):
        launch_threads(odd, workers=1, runs=tmp_path)
