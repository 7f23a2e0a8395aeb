"""A site with marked records, and a command line that records every frame that it decrypts."""

from __future__ import annotations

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
from paceline.comm.transport import FrameReader
from paceline.federated import FederatedWorker


def marks(index: int) -> tuple[str, torch.Tensor]:
    """Return the text and the features of a site's marked record."""
    return f"Patient-{index}-confidential", torch.tensor([0.1234567, -0.7654321, 0.2468135]) * (index + 1)


def train(worker: FederatedWorker) -> None:
    """Train with random draws and durable state. Files in the folder `worker.data` make a round wait or fail."""
    text, features = marks(worker.index)
    records = [(text, features.roll(row), float(row % 2)) for row in range(4 + worker.index)]
    model = nn.Sequential(nn.Linear(3, 4), nn.Dropout(0.2), nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
    model, optimizer, loader = worker.prepare(model, optimizer, DataLoader(records, batch_size=2, shuffle=True))
    worker.keep("optimizer", optimizer)
    worker.keep("record", {"text": text, "features": features})
    for _, x, y in loader:
        if worker.data:
            _obey(Path(worker.data), worker.round, text)
        optimizer.zero_grad()
        loss = (model(x).squeeze(1) - y).square().mean()
        loss.backward()
        optimizer.step()
        worker.log(**{text: loss})
        worker.report(declared_loss=loss)


def _obey(folder: Path, round: int, text: str) -> None:
    (folder / f"reached-{round}").touch()
    until_s = time.monotonic() + 120
    while (folder / f"hold-{round}").exists() and time.monotonic() < until_s:
        time.sleep(0.01)
    if (folder / f"fail-{round}").exists():
        float(text)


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
