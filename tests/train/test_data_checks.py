"""Warnings about duplicate data, bypassed loaders and padded targets appear when they should, and only then."""

from collections import UserDict
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

from paceline.run.launcher.threads import launch_threads
from paceline.train.checks.duplicate_data import InputFingerprint
from paceline.utils.log import notice

Stderr = Callable[..., str]


class Tagger(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Embedding(64, 8), nn.Dropout(0.5))

    def forward(self, batch: Any = None, **keywords: Tensor) -> Tensor:
        return self.layers((batch or keywords)["tokens"]).mean()


@pytest.fixture
def stderr(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> Stderr:
    def run(train: Callable[[Any], None], workers: int = 2) -> str:
        notice.cache_clear()
        launch_threads(train, workers=workers, runs=str(tmp_path))
        return capfd.readouterr().err

    return run


def fingerprints(call: Callable[[Tagger, Tensor], Any], first: int) -> list[str]:
    model, found = Tagger(), []
    fingerprint = InputFingerprint([model], lambda _: None)
    for tokens in torch.arange(first, first + 12).split(4):
        call(model, tokens)
        found.append(fingerprint.take())
    fingerprint.close()
    return found


@pytest.mark.parametrize(
    "call",
    [
        lambda model, tokens: model(mask=torch.ones(4), tokens=tokens),
        lambda model, tokens: model(UserDict(mask=torch.ones(4), tokens=tokens)),
        lambda model, tokens: model.forward(tokens=tokens),
    ],
    ids=["keywords", "mapping", "method"],
)
def test_fingerprints_follow_the_data_however_the_model_is_called(call: Any) -> None:
    assert fingerprints(call, 0) == fingerprints(call, 0)
    assert set(fingerprints(call, 0)).isdisjoint(fingerprints(call, 1))


def test_a_constant_layer_input_is_not_taken_for_data() -> None:
    assert fingerprints(lambda model, _: model.layers(torch.arange(4)), 0)[1:] == ["", ""]


@pytest.mark.parametrize(
    ("used", "examples", "peeks"),
    [("prepared", 24, True), ("rebuilt", 12, True), ("rebuilt", 4, False), ("original", 12, False)],
)
def test_a_bypassed_loader_warns(stderr: Stderr, used: str, examples: int, peeks: bool) -> None:
    def train(worker: Any) -> None:
        model, original = Tagger(), DataLoader(torch.arange(examples), shuffle=True)
        model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters()), original)
        if peeks:
            next(iter(loader))
        rebuilt = DataLoader(loader.dataset, batch_sampler=loader.batch_sampler)
        for tokens in {"prepared": loader, "rebuilt": rebuilt, "original": original}[used]:
            model(tokens=tokens).backward()
            optimizer.step()

    assert ("the loader that prepare() returned" in stderr(train)) == (used != "prepared")


def read_ahead(loader: Any, depth: int) -> Iterator[Tensor]:
    held: list[Tensor] = []
    for batch in loader:
        held.append(batch)
        if len(held) > depth:
            yield held.pop(0)
    yield from held


PHASES: dict[str, tuple[Callable[[Any], Iterable[Tensor]], bool]] = {
    "second loader": (lambda loader: chain(loader, DataLoader(torch.arange(4), shuffle=True)), True),
    "after a break": (lambda loader: chain(islice(loader, 2), torch.arange(4).split(1)), True),
    "one more step": (lambda loader: chain(*[loader, [torch.arange(1)]] * 4), False),
    "read ahead": (lambda loader: read_ahead(loader, 4), False),
    "collected": (lambda loader: list(loader) * 3, False),
}


@pytest.mark.parametrize("phases", PHASES)
def test_a_second_phase_on_another_loader_warns(stderr: Stderr, phases: str) -> None:
    batches, warns = PHASES[phases]

    def train(worker: Any) -> None:
        model, data = Tagger(), DataLoader(torch.arange(12))
        model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters()), data)
        for tokens in batches(loader):
            model(tokens=tokens).backward()
            optimizer.step()
            optimizer.zero_grad()

    assert ("a loader that prepare() never saw" in stderr(train)) == warns


def test_a_second_phase_on_a_prepared_loader_uses_its_examples_once(tmp_path: Path) -> None:
    def train(worker: Any) -> None:
        model = Tagger()
        optimizer = torch.optim.SGD(model.parameters())
        for examples in 4, 12:
            model, optimizer, loader = worker.prepare(model, optimizer, DataLoader(torch.arange(examples)))
            for tokens in loader:
                worker.weight(50)
                model(tokens=tokens).backward()
                optimizer.step()

    assert launch_threads(train, workers=2, runs=tmp_path).metrics["examples"] == 16


@pytest.mark.parametrize(
    ("variant", "warnings"), [("loader", 1), ("no loader", 1), ("weighted", 0), ("unpadded", 0), ("one worker", 0)]
)
def test_padded_targets_warn_unless_they_are_weighted(stderr: Stderr, variant: str, warnings: int) -> None:
    rows = [{"tokens": torch.tensor([i, i]), "labels": torch.tensor([1, 1])} for i in range(8)]
    if variant != "unpadded":
        rows[5]["labels"][1] = rows[7]["labels"][1] = -100

    def train(worker: Any) -> None:
        model = Tagger()
        loaders = [] if variant == "no loader" else [DataLoader(rows)]
        model, optimizer, *loaders = worker.prepare(model, torch.optim.SGD(model.parameters()), *loaders)
        for batch in loaders[0] if loaders else rows[worker.rank :: 2]:
            model(**batch).backward()
            if variant == "weighted":
                worker.weight((batch["labels"] != -100).sum())
            optimizer.step()

    assert stderr(train, 1 if variant == "one worker" else 2).count("padded with -100") == warnings
