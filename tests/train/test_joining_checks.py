"""What workers tell each other about their data and code, and which differences count."""

import importlib
import random
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, Dataset, Subset, TensorDataset

from paceline.errors import DataError
from paceline.job import Job
from paceline.protocol import messages as m
from paceline.protocol.agreement import setups
from paceline.run.launcher.threads import launch_threads
from paceline.train.checks.process_setup import comparable_arguments, describe_setup
from paceline.train.data.data_fingerprint import DataFingerprint
from paceline.train.lockstep import Lockstep, ShardedLoader
from tests.train.test_resume_guards import IMAGES, LABELS, Augmented

X = torch.randn(5000, 30, generator=torch.Generator().manual_seed(0))
Y = torch.arange(5000) % 10


def fingerprint(data: Any) -> m.DataSample | None:
    loader = data if isinstance(data, DataLoader) else DataLoader(data)
    return DataFingerprint(loader, job=Job(listen="127.0.0.1:0")).sample


def refusal(one: Any, other: Any) -> str:
    found = setups.differences(m.Setup(data=fingerprint(one)), m.Setup(data=fingerprint(other)), (0, 1))
    return "".join(each.error.what for each in found if each.is_fatal)


def test_other_contents_and_order_are_refused() -> None:
    relabelled, swapped = Y.clone(), X.clone()
    relabelled[1234], swapped[[7, 8]] = 0, X[[8, 7]]
    assert "dataset[937:1250][1]" in refusal(TensorDataset(X, Y), TensorDataset(X, relabelled))
    assert "dataset[0:312]" in refusal(X, swapped)
    assert "it has 4999 items, not 5000" in refusal(X, X[1:])
    assert refusal(Subset(X, range(4000)), Subset(X, range(1000, 5000)))
    assert refusal(["a cat", "a dog"], ["a dog", "a cat"])
    assert "['label']" in refusal(Augmented(0, 5, 0.5), Augmented(1, 5, 0.5, labels=LABELS[::-1]))


def test_labels_from_collate_fn_are_compared_without_a_hash_seed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def loader(labels: str) -> DataLoader[Any]:
        examples: Any = [{"label": label} for label in "abc" * 10]
        return DataLoader(examples, 4, collate_fn=lambda batch: [labels.index(each.pop("label")) for each in batch])

    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    assert refusal(loader("abc"), loader("cab")).endswith("] after collate_fn")
    assert not refusal(same := loader("abc"), same)


def test_rounding_augmentation_and_moved_files_are_tolerated() -> None:
    assert not refusal(TensorDataset(X / 3, Y), TensorDataset(X * (1 / 3), Y))
    assert not refusal((X / 3).bfloat16(), (X * (1 / 3)).bfloat16())
    assert not refusal(["/mnt/a/1.png", "/mnt/a/2.png"], ["/data/1.png", "/data/2.png"])
    for seed, (noise, flips) in enumerate([(0, 0.01), (0, 0.03), (0, 0.5), (5, 0.5)] * 2):
        assert not refusal(Augmented(seed, noise, flips), Augmented(seed + 100, noise, flips, IMAGES * (1 + 2e-7)))


class Reads(Dataset[Any]):
    def __init__(self, source: Any, read: Any, length: int = 10**12) -> None:
        self.source, self.read, self.length = source, read, length

    def __len__(self) -> int:
        return self.length

    def __getitem__(self, index: int) -> Any:
        return self.read(self.source)


def test_a_fingerprint_is_small_and_disturbs_nothing(tmp_path: Path) -> None:
    calls: list[None] = []

    def draw(_: None = None) -> Any:
        calls.append(None)
        return torch.rand(1).item(), np.random.rand(), random.random()

    def seed() -> None:
        torch.manual_seed(1), np.random.seed(1), random.seed(1)

    expected = seed() or draw()
    seed()
    assert fingerprint(Reads(None, draw))
    assert len(calls) < 300
    assert draw() == expected

    stream = iter(range(1000))
    assert fingerprint(Reads(stream, next)) is None
    assert next(stream) == 0
    (tmp_path / "lines").write_text("first\n" + "later\n" * 1000)
    with (tmp_path / "lines").open() as file:
        assert fingerprint(Reads(file, lambda opened: opened.readline()))
        assert file.readline() == "first\n"


def test_code_is_compared_without_its_folder_and_line_endings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    found = []
    for index, text in enumerate([b"A = 1\nB = 2\n", b"\xef\xbb\xbfA = 1 \r\nB = 2", b"A = 1\nB = 3\n"]):
        (folder := tmp_path / str(index)).mkdir()
        (folder / "local_module.py").write_bytes(text)
        with monkeypatch.context() as patch:
            patch.syspath_prepend(folder)
            importlib.import_module("local_module")
            found.append(describe_setup(None))
            del sys.modules["local_module"]
    assert not setups.differences(found[0], found[1], (0, 1))
    assert setups.differences(found[0], found[2], (0, 2))[0].error.what.endswith(": local_module.py")
    assert not any(name.startswith(("torch", "paceline", "json")) for name in found[0].files)
    assert torch.__version__.startswith(found[0].versions["torch"])


def test_arguments_are_compared_without_locations_ranks_and_secrets() -> None:
    one = ["--local-rank=0", "--data", "/mnt/a", f"config={__file__}", "--api-key", "abc", "--max-tokens", "5", "x"]
    other = ["--local-rank=1", "--data=~/b", f"config={__file__}", "--max-tokens=5", "tls:host:1/secret", "x"]
    expected = ["--data", "PATH", "config=test_joining_checks.py", "--max-tokens", "5", "x"]
    assert list(comparable_arguments(one)) == list(comparable_arguments(other)) == expected


@pytest.mark.parametrize("in_lockstep", [False, True])
def test_workers_with_other_data_train_nothing(tmp_path: Path, in_lockstep: bool) -> None:
    batches = []

    def train(worker: Any) -> None:
        model, loader = torch.nn.Linear(30, 1), DataLoader(X.roll(worker.rank, 0), 100)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        loader = ShardedLoader(loader, Lockstep(worker)) if in_lockstep else worker.prepare(model, optimizer, loader)[2]
        batches.extend(loader)

    with pytest.raises(DataError, match=r"worker \d's training data differs from worker \d's: see dataset\["):
        launch_threads(train, workers=2, runs=str(tmp_path), on_mismatch="stop")
    assert not batches
