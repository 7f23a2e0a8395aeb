"""A site with marked records, and a command line that records every frame that it decrypts."""

import os
import signal
import sys
import time
from pathlib import Path
from typing import Any

import torch
import torch._dynamo  # Optimizers import it, which takes longer than a whole federation here.
from torch import nn
from torch.utils.data import DataLoader

from paceline import cli
from paceline.federated import FederatedWorker
from paceline.federated.deployment import keys, study_process
from paceline.federated.deployment.connection import current_study
from paceline.links.transport import FrameReader


def marks(index: int) -> tuple[str, torch.Tensor]:
    """Return the text and the features of a site's marked record."""
    return f"Patient-{index}-confidential", torch.tensor([0.1234567, -0.7654321, 0.2468135]) * (index + 1)


def train(worker: FederatedWorker) -> None:
    """Train with random draws and durable state. Files in the folder `worker.data` make a call wait or fail."""
    text, features = marks(worker.index)
    records = [(text, features.roll(row), float(row % 2)) for row in range(4 + worker.index)]
    worker.declare(columns=["age", "chol", "pulse"], labels=["healthy", "ill"], units={"age": "years"})
    pooled = worker.statistics(torch.stack([x for _, x, _ in records]), bins=[-9, 0, 9])
    counts = worker.class_counts([int(y) for _, _, y in records])
    assert pooled.count.tolist() == [counts.sum()] * 3
    model = nn.Sequential(nn.Linear(3, 4), nn.Dropout(0.2), nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
    model, optimizer, loader = worker.prepare(model, optimizer, DataLoader(records, batch_size=2, shuffle=True))
    worker.keep("optimizer", optimizer)
    worker.keep("record", {"text": text, "features": features})
    for _, x, y in loader:
        if worker.data:
            _obey(Path(worker.data), "check" if worker.checking else worker.round, text)
        optimizer.zero_grad()
        loss = (model(x).squeeze(1) - y).square().mean()
        loss.backward()
        optimizer.step()
        worker.log(**{text: loss})
        worker.report(declared_loss=loss)


def _obey(folder: Path, round: int | str, text: str) -> None:
    (folder / f"reached-{round}").touch()
    until_s = time.monotonic() + 120
    while (folder / f"hold-{round}").exists() and time.monotonic() < until_s:
        time.sleep(0.01)
    if (folder / f"fail-{round}").exists():
        float(text)


def take_part(folder: Path, key_file: Path) -> None:
    """Do what a lasting site's child does, without the seconds that a new interpreter takes."""
    key = keys.read(key_file, keys.SiteKey, "a key")
    assignment = study_process.Assignment(str(folder / "site.toml"), str(folder / "site"), key, current_study(key))
    with open(folder / "output", "a") as output:
        os.dup2(output.fileno(), 2)
        assert study_process.take_part(assignment, lambda _: None).status == "ended"


def main(folder: Path, words: list[str]) -> None:
    """Run `paceline federate` in a folder, which also receives the process's output and incoming frames."""
    os.chdir(folder)
    torch.set_num_threads(1)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    received = FrameReader.received

    def record(reader: FrameReader, count: int) -> Any:
        frames.write(reader.buffer()[:count])
        return received(reader, count)

    FrameReader.received = record
    with open("frames", "ab", buffering=0) as frames, open("output", "a") as output:
        os.dup2(output.fileno(), 1)
        os.dup2(output.fileno(), 2)
        sys.exit(cli.run(["federate", *words]))
