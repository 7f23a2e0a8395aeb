"""Checkpoint overhead during training, and the safety of interrupted checkpoints."""

from __future__ import annotations

import itertools
import os
import random
import signal
import tempfile
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import torch
from torch import nn

from benchmarks.harness import interleave, row
from benchmarks.ours import Ours, answer, timed
from benchmarks.perceptron import build
from paceline.artifacts.checkpoints import checkpoint_folder
from paceline.exchange.client.run_files import RunFolder
from paceline.model.serialization.state_dicts import EncodedState
from paceline.model.spec import ModelSpec
from paceline.protocol.dispatch import batch_dispatcher
from paceline.protocol.manifest import Manifest

EVERY_S = 10
EMPTY = ModelSpec((), (), ())


def train(worker: Any) -> None:
    """Steps of a perceptron of 10 M parameters with AdamW: 120 MB to save."""
    model, (x, y) = build("10 M")
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
    model, optimizer, turns = worker.prepare(model, optimizer, itertools.count(), shard=False)

    def step() -> None:
        next(turns)
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()

    answer(worker, steps=lambda count: timed(lambda: [step() for _ in range(count)]))


def saving(long: bool = False) -> Iterator[dict[str, Any]]:
    """A step's time in a run that is saved every 10 s, against one that is not."""
    with Ours(train, workers=2, save_every=f"{EVERY_S}s") as saved, Ours(train, workers=2) as plain:
        count = max(1, round(5 * EVERY_S / plain.seconds("steps", 5)))  # so each turn has one save
        cases = {"saved": lambda: saved.seconds("steps", count), "not saved": lambda: plain.seconds("steps", count)}
        interleave(cases, 1)
        seen = interleave(cases, 11 if long else 5)
    yield row(
        f"saving: step time with a checkpoint every {EVERY_S} s / without checkpoints",
        (seen["saved"], seen["not saved"]),
        1.03,
        cases=("saved", "not saved"),
        how=f"{count} steps of a perceptron of 10 M parameters with AdamW, 2 workers and 1 server, in turn",
        higher_is_better=False,
    )


def killed_saves(long: bool = False) -> Iterator[dict[str, Any]]:
    """Kill a checkpoint writer at random moments, and check that the newest checkpoint is intact and none is lost."""
    trials, whole = 1000 if long else 100, 0
    torch.set_num_threads(1)  # forks have none of a pool
    rng = random.Random(0)
    with tempfile.TemporaryDirectory() as place:
        run, last = Path(place), 9
        took_s = timed(lambda: _write_cuts(run, range(last + 1))) / (last + 1)
        for _ in range(trials):
            if (child := os.fork()) == 0:
                _write_cuts(run, itertools.count(last + 1))
            time.sleep(rng.uniform(0.0, 4 * took_s))
            os.kill(child, signal.SIGKILL)
            os.waitpid(child, 0)
            found = checkpoint_folder.newest(run)
            number = -1 if found is None else found.manifest.number
            whole += number >= last
            last = max(last, number)
    yield row(
        f"killed_saves: of {trials} kills during a save, those that left the latest checkpoint intact",
        ([float(whole)], [float(trials)]),
        1.0,
        unit="kills",
        cases=("intact", "all"),
        how=f"SIGKILL within the time of 4 consecutive checkpoints of 4 MB; {last - 9} were completed",
        higher_is_better=True,
    )


def _write_cuts(run: Path, numbers: Iterable[int]) -> None:
    state = torch.zeros(1_000_000)
    for number in numbers:
        saved = checkpoint_folder.save(
            RunFolder(run), number, {checkpoint_folder.worker_state_file(0): EncodedState({"state": state}, "it")}
        )
        manifest = Manifest(
            number, (number,), EMPTY, batch_dispatcher.position(batch_dispatcher.BatchDispatcher(1)), None, saved.parts
        )
        checkpoint_folder.commit(run, manifest, keep=2)
