"""A resume that fails leaves the run folder as it was, unless it has got further than the run had been."""

import contextlib
import shutil
import threading

import pytest
import torch
from safetensors.torch import load_file

import paceline
from paceline.errors import TrainError
from paceline.protocol.coordinator.shutdown import Shutdown
from paceline.run.launcher.threads import launch_threads
from paceline.run.server.shard_driver import ShardDriver
from paceline.store import resume_undo
from paceline.store.export import export
from paceline.store.run import make_or_reopen


def train(worker):
    """Add 1 to a weight in each step."""
    if worker.args.get("fails_at") == 0:
        raise ValueError("a typing error")
    model = torch.nn.ParameterDict({"weight": torch.zeros(())})
    model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), 1.0))
    for step in worker.steps(worker.args.get("steps", 9)):
        if step == worker.args.get("fails_at"):
            raise ValueError("a bug")
        (-model.weight).backward()
        optimizer.step()
        optimizer.zero_grad()


@pytest.fixture
def finished(tmp_path):
    """A run whose final weights have 9 updates, and whose checkpoint has 5."""
    return launch_threads(train, workers=1, save_every=5, runs=tmp_path).folder


def contents(folder):
    return {path: path.is_file() and path.read_bytes() for path in folder.rglob("*") if "log" not in path.parts}


@pytest.mark.parametrize("fails_at", [0, 8], ids=["at once", "after new checkpoints"])
def test_a_failed_resume_changes_nothing(finished, fails_at):
    before = contents(finished)
    with pytest.raises(TrainError):
        launch_threads(train, resume=finished, save_every=1, keep=1, args={"fails_at": fails_at, "steps": 20})
    assert contents(finished) == before


def test_a_run_that_ends_before_its_server_has_written_a_checkpoint_can_be_resumed(tmp_path, monkeypatch):
    weights_saved = threading.Event()
    on_weights_saved = Shutdown.on_weights_saved
    save = ShardDriver._save

    def release_the_disk(*arguments):
        actions = on_weights_saved(*arguments)
        weights_saved.set()
        return actions

    monkeypatch.setattr(Shutdown, "on_weights_saved", release_the_disk)
    monkeypatch.setattr(ShardDriver, "_save", lambda *arguments: weights_saved.wait(60) and save(*arguments))
    folder = launch_threads(train, workers=1, save_every=5, runs=tmp_path).folder
    assert launch_threads(train, resume=folder, args={"steps": 12}).weights()["weight"] == 12


def test_a_resume_that_got_further_keeps_its_work(finished):
    with pytest.raises(TrainError):
        launch_threads(train, resume=finished, args={"fails_at": 12, "steps": 20})
    assert paceline.Run(finished).weights()["weight"] == 12
    assert not (finished / resume_undo.BEFORE).exists()


def test_a_failed_resume_restores_symbolic_links_and_keeps_what_a_tracker_wrote(finished, tmp_path):
    (tmp_path / "data").mkdir()
    (tmp_path / "data/rows.csv").touch()
    earlier = {"moved": "cuts", "removed": "job.toml", "dangling": "nothing"}
    for name, target in earlier.items():
        (finished / name).symlink_to(target)

    with contextlib.suppress(KeyboardInterrupt), make_or_reopen(paceline.Run(finished).job, finished):
        (finished / "removed").unlink()
        (finished / "moved").unlink()
        (finished / "moved").symlink_to("nowhere")
        (finished / "added").symlink_to(tmp_path / "data")
        (finished / "wandb/offline-run").mkdir(parents=True)
        raise KeyboardInterrupt

    assert {path.name: str(path.readlink()) for path in finished.iterdir() if path.is_symlink()} == earlier
    assert (tmp_path / "data/rows.csv").exists()
    assert (finished / "wandb/offline-run").exists()


def test_a_killed_resume_is_undone_by_the_next_reader(finished, tmp_path):
    with contextlib.suppress(KeyboardInterrupt), make_or_reopen(paceline.Run(finished).job, finished):
        killed = shutil.copytree(finished, tmp_path / "killed")
        raise KeyboardInterrupt
    assert not (killed / "model.safetensors").exists()
    export(killed, tmp_path / "out.safetensors")
    assert load_file(tmp_path / "out.safetensors")["weight"] == 9
