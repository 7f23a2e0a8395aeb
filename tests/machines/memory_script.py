"""The loop of `script.py` with a longer last batch. The file "fail-N" makes step N run out of memory once."""

import os
from pathlib import Path

import torch
from torch.utils.data import DataLoader

from tests.machines import script


def train(worker=None):
    torch.manual_seed(0)
    model = script.Model().double()
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    loader = DataLoader(torch.randint(1, script.VOCABULARY, (32, 32)), 8)
    if worker:
        model, optimizer, loader = worker.prepare(model, optimizer, loader)
    for _ in worker.epochs(1) if worker else range(1):
        for ids in loader:
            step = worker.version + 1 if worker else int(optimizer.state[model.norm.bias].get("step", 0)) + 1
            model(ids.repeat(1, 2) if step == 4 else ids).loss.backward()
            if worker and not worker.process_rank and (flag := Path(worker.args["gates"], f"fail-{step}")).exists():
                os.unlink(flag)
                torch.empty(2**60, dtype=torch.uint8)
            optimizer.step()
            optimizer.zero_grad()
    return model
