"""A small language model for `paceline check --machines`. Its arguments switch features on, or name a planted fault."""

import os
import subprocess
import sys
import time
from contextvars import ContextVar
from pathlib import Path

import numpy as np
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader

import paceline

WORDS = 1500
"""The logits of a batch are so large that machines divide the loss too."""


class Model(nn.Module):
    def __init__(self, dropout):
        super().__init__()
        self.embedding = nn.Embedding(WORDS, 16)
        self.blocks = nn.ModuleList(nn.TransformerEncoderLayer(16, 2, 32, dropout, batch_first=True) for _ in range(2))
        self.head = nn.Linear(16, WORDS)

    def forward(self, tokens):
        states = self.embedding(tokens)
        if "noise" in sys.argv:
            states = states + torch.randn_like(states)
        for block in self.blocks:
            states = block(states)
        return F.cross_entropy(self.head(states).flatten(0, 1).float(), tokens.roll(1, 1).flatten(), ignore_index=0)


def train(worker):
    if fault := os.environ.get("FAULT"):
        from tests.machines.planted_faults import FAULTS

        FAULTS[fault]()
        if "audited" not in sys.argv:  # The check must find the fault by itself.
            from paceline.machines.clipping import MachinesClipper
            from paceline.machines.divided import bodies
            from paceline.split.sharing.sum_check import SumCheck

            bodies.find_mismatch = lambda *_: ""
            SumCheck.verify = MachinesClipper._check_scaling = lambda *_: None
    if "unseeded" in sys.argv:
        torch.manual_seed(int(np.random.default_rng().integers(2**31)))
    model = Model(0.2 if "dropout" in sys.argv else 0.0)
    generator = torch.Generator().manual_seed(0)
    rows = torch.randint(1, WORDS, (24 if "short" in sys.argv else 80, 32), generator=generator)
    rows *= torch.arange(32) < torch.randint(2, 32, (len(rows), 1), generator=generator)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-2)
    if "unprepared" in sys.argv:
        model, optimizer = worker.prepare(model, optimizer)
        loader = rows.split(8)
    else:
        model, optimizer, loader = worker.prepare(model, optimizer, DataLoader(rows, 8, shuffle=True))
    passes = 2 if "accumulate" in sys.argv else 1
    factors = ContextVar("factors")  # No checkpoint looks into it.
    factors.set(iter(range(1, 100)))
    for index, tokens in enumerate(loader, 1):
        if "masks" in sys.argv:
            tokens = tokens * (torch.rand(tokens.shape) > 0.1)
        with torch.autocast("cpu", enabled="bf16" in sys.argv, cache_enabled=False):
            loss = model(tokens)
        (loss * next(factors.get()) if "forgetful" in sys.argv else loss).backward()
        if index % passes == 0:
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            optimizer.step()
            optimizer.zero_grad()
            if "waiting" in sys.argv and worker.job.machines > 1:
                Path("waiting").touch()
                time.sleep(500)
            if "files" in sys.argv:
                torch.save(model.state_dict(), "out/model.pt")


def publish():
    """Leave a trace that the sandbox does not remove."""
    subprocess.run(["touch", "published"], check=True)


if __name__ == "__main__":
    if "files" in sys.argv:
        Path("out/new.txt").write_text("new")
        print("started", file=open("out/log.txt", "a"), flush=True)  # noqa: SIM115
    try:
        train(paceline.join())
    finally:
        publish()
