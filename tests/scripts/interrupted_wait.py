"""A loop that receives Ctrl-C while every worker waits for the others."""

import itertools
import os
import signal
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader

from paceline.client.connection import Client
from paceline.protocol import messages as m
from tests.support.models import wait_for

REPLIES = {"epoch": m.EpochOver, "gather": m.Gathered, "step": m.Release}


def interrupt_at(worker: Any, reply: type[m.Message]) -> None:
    """Hold this worker's next wait for `reply` until all workers are there, and the launcher has passed Ctrl-C on."""
    marks, wait = Path(worker.args["marks"]), Client.wait_for

    def held(client: Client, *kinds: type[m.Message], others: bool = False, timeout_s: float | None = None) -> Any:
        if others and reply in kinds and not client.interrupts.was_received:
            (marks / f"{worker.rank}.waits").touch()
            if worker.rank == 0:
                wait_for(lambda: len(list(marks.glob("*.waits"))) == worker.job.workers)
                os.kill(worker.args["launcher"], signal.SIGINT)
            wait_for(lambda: client.interrupts.is_pending)
        return wait(client, *kinds, others=others, timeout_s=timeout_s)

    Client.wait_for = held


def train(worker: Any) -> None:
    """Each step lowers both weights by one. Ctrl-C arrives in the second epoch, at the wait that `args.at` names."""
    model = nn.Linear(1, 2, bias=False)
    nn.init.zeros_(model.weight)
    loader = DataLoader(torch.ones(2 * worker.job.workers * worker.job.parallel.fsdp, 1))
    model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=1.0), loader)

    def step(x: torch.Tensor) -> None:
        optimizer.zero_grad()
        model(x).sum().backward()
        optimizer.step()

    try:
        for epoch in range(2):
            if epoch:
                interrupt_at(worker, REPLIES[worker.args["at"]])
            for x in loader:
                step(x)
            worker.all_gather("epoch", epoch)
    except KeyboardInterrupt:
        if worker.args["then"] == "raise":
            raise
        for x in itertools.islice(itertools.chain(loader, loader), 1):
            step(x)
        with worker.evaluate():
            (Path(worker.args["marks"]) / f"{worker.rank}.continued").touch()
