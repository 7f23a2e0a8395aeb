"""A resumed run rejects other data, and its replay keeps the script's files."""

import builtins
import contextlib
import functools
import os
import shutil
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn
from torch.utils.data import DataLoader, Dataset

from paceline.errors import DataError, SaveError, Suspended
from paceline.run.launcher.threads import launch_threads
from paceline.train.data import data_fingerprint
from paceline.train.data.data_fingerprint import DataFingerprint
from paceline.train.patches import torch_save
from paceline.train.patches.file_writes import DURING_REPLAY, FileGuard
from paceline.utils.log import notice

IMAGES = torch.rand(100, 8, 8, generator=torch.Generator().manual_seed(0))
LABELS = list(range(10)) * 10


class Augmented(Dataset[Any]):
    def __init__(self, seed: int, noise: float, flips: float, images: Any = IMAGES, labels: Any = LABELS) -> None:
        self.rng, self.reads = np.random.default_rng(seed), []
        self.noise, self.flips, self.images, self.labels = noise, flips, images, labels

    def __len__(self) -> int:
        return len(self.images)

    def __getitem__(self, index: int) -> Any:
        self.reads.append(index)
        image = self.images[index].flip(0) if self.rng.random() < self.flips else self.images[index]
        return {"image": image + self.noise * torch.tensor(self.rng.normal(size=(8, 8))), "label": self.labels[index]}


def resume(saved: Any, now: Any, owner: str = "") -> None:
    DataFingerprint(DataLoader(now), owner).load_state_dict(DataFingerprint(DataLoader(saved), "").state_dict())


@pytest.mark.parametrize(("noise", "flips"), [(0, 0), (0, 0.03), (0, 0.5), (5, 0.5)])
def test_augmentation_is_tolerated_but_other_labels_are_not(noise: float, flips: float) -> None:
    for seed in range(10):
        resume(Augmented(seed, noise, flips), Augmented(seed + 100, noise, flips, IMAGES * (1 + 2e-7)))
    with pytest.raises(DataError, match=r"dataset\[\d+\]\['label'\]"):
        resume(Augmented(0, noise, flips), Augmented(1, noise, flips, labels=LABELS[::-1]))


def test_other_examples_are_rejected() -> None:
    noisy = Augmented(0, 0.02, 0), Augmented(1, 0.02, 0, IMAGES.flip(0))
    for saved, now in [noisy, (["a", "b"], ["b", "a"]), ([[1, 2], [3]], [[2, 1], [3]])]:
        with pytest.raises(DataError, match="has changed"):
            resume(saved, now)
        resume(saved, now, owner="another worker")


@pytest.mark.parametrize("reading_s", [-1, 60], ids=["slow reads", "fast reads"])
def test_another_length_and_one_edited_example_are_rejected(reading_s: float, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(data_fingerprint, "READING_S", reading_s)
    with pytest.raises(DataError, match="it has 3 items, not 2"):
        resume(["a", "b"], ["a", "b", "c"])
    with pytest.raises(DataError, match=r"dataset\[0\]\['label'\]"):
        resume(Augmented(0, 0, 0), Augmented(0, 0, 0, labels=[99, *LABELS[1:]]))


def test_an_example_that_both_saved_reads_have_augmented_is_tolerated() -> None:
    first_flipped = torch.cat([IMAGES[:1].flip(1), IMAGES[1:]])
    for seed in range(10):
        resume(Augmented(0, 0, 0, first_flipped), Augmented(seed, 0, 0.01))


def test_the_fingerprint_does_not_affect_the_dataset() -> None:
    data = Augmented(0, 1, 0.5)
    assert DataFingerprint(DataLoader(data), "").state_dict()["fields"]
    assert (data.reads, data.rng.random()) == ([], np.random.default_rng(0).random())


WRITERS: dict[str, Callable[[str], object]] = {
    "safetensors": lambda path: save_file({"x": IMAGES}, path),
    "torch": lambda path: torch.save(1, path),
    "torchscript": lambda path: torch.jit._trace.trace(nn.Linear(8, 1), IMAGES).save(path),
    "numpy": lambda path: np.savez(path, x=1),
    "pathlib": lambda path: Path(path).write_text("new"),
    "copy": lambda path: shutil.copy(__file__, path),
    "rename": lambda path: (torch.save(1, "part"), os.replace("part", path)),
    "remove first": lambda path: (Path(path).unlink(missing_ok=True), torch.save(1, path)),
}


@pytest.mark.filterwarnings("ignore:.*torch.jit")
@pytest.mark.parametrize("writer", WRITERS)
def test_only_new_files_are_written(writer: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("old.npz").write_bytes(b"old")
    plain = builtins.open
    with contextlib.closing(FileGuard(lambda *_: True, "now")):
        WRITERS[writer]("old.npz")
        WRITERS[writer]("new.npz")
    assert (Path("old.npz").read_bytes(), sorted(os.listdir())) == (b"old", ["new.npz", "old.npz"])
    assert builtins.open is plain


def test_checkpoint_rotation_keeps_existing_paths(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    os.makedirs("best/adapter")
    files = dict.fromkeys(["best/config.json", "best/adapter/model.pt", "last.pt"], "old")
    for name, content in files.items():
        Path(name).write_text(content)
    with contextlib.closing(FileGuard(lambda *_: True, "now")):
        shutil.rmtree("best")
        os.makedirs("best/adapter")
        torch.save(1, "best/adapter/model.pt")
        for _ in range(2):
            os.mkdir("staged")
            torch.save(1, "staged/model.pt")
            shutil.rmtree("best", ignore_errors=True)
            os.rename("staged", "best")
            os.replace("last.pt", "previous.pt")
            torch.save(1, "last.pt")
    found = {str(path): path.read_text() for path in Path().rglob("*") if path.is_file()}
    assert found == files | {"previous.pt": "old"}


def test_open_logs_continue(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("log.txt").write_text("old")
    guard = FileGuard(lambda *_: True, "now")
    with open("log.txt", "w") as log:
        log.write("header, ")
        guard.close(continues=True)
        log.write("row")
    assert Path("log.txt").read_text() == "header, row"


def write_in_thread() -> None:
    with ThreadPoolExecutor() as pool:
        pool.submit(Path("best.pt").write_text, "new")


@pytest.mark.parametrize("write", [write_in_thread, lambda: os.system("echo new > best.pt")], ids=["thread", "shell"])
def test_a_model_that_a_helper_rewrites_is_restored(
    write: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("best.pt").write_text("old")
    os.utime("best.pt", (1, 1))
    with contextlib.closing(FileGuard(lambda *_: True, "now")) as guard:
        guard.is_only_writer = True
        write()
    assert Path("best.pt").read_text() == "old"

    monkeypatch.setattr("paceline.train.patches.file_writes.MAX_BACKUP_BYTES", 0)
    guard = FileGuard(lambda *_: True, "now")
    guard.is_only_writer = True
    write()
    with pytest.raises(SaveError, match=r"best\.pt was rewritten now"):
        guard.end_replay()


def test_one_warning_covers_all_kept_files(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    names = ["config.json", "optimizer.bin", "scheduler.bin"]
    for name in names:
        Path(name).write_text("old")
    notice.cache_clear()
    with torch_save.watching(lambda: True), contextlib.closing(FileGuard(lambda *_: True, DURING_REPLAY)):
        Path("config.json").write_text("new")
        torch_save.save(1, "optimizer.bin")
        torch_save.save(1, "scheduler.bin")
    assert [Path(name).read_text() for name in names] == ["old"] * 3
    (warning,) = capsys.readouterr().err.splitlines()
    assert "config.json and other existing files are not overwritten" in warning


def test_in_a_resumed_run(tmp_path: Path) -> None:
    data = torch.tensor([[1.0], [2.0]])

    def train(worker: Any, suspends: bool = False) -> None:
        model = nn.Linear(1, 1, bias=False)
        nn.init.zeros_(model.weight)
        model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=1), DataLoader(data))
        for epoch in range(4):
            for x in loader:
                if suspends and worker.version == 4:
                    worker._context.client.suspend()
                model(x).sum().backward()
                optimizer.step()
                optimizer.zero_grad()
            save_file(model.state_dict(), tmp_path / f"{epoch}.safetensors")
            worker.save(tmp_path / f"{epoch}.saved")

    settings = {"workers": 1, "save_every": 100, "runs": str(tmp_path), "name": "run"}
    with pytest.raises(Suspended):
        launch_threads(functools.partial(train, suspends=True), **settings)
    data += 1
    with pytest.raises(DataError, match="has changed"):
        launch_threads(train, resume=tmp_path / "run", **settings)
    data -= 1
    (tmp_path / "3.safetensors").write_text("of an earlier attempt")
    launch_threads(train, resume=tmp_path / "run", **settings)
    for suffix in ("safetensors", "saved"):
        assert [load_file(tmp_path / f"{epoch}.{suffix}")["weight"].item() for epoch in range(4)] == [-3, -6, -9, -12]
