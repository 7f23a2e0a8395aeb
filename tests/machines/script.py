"""A small language model with a tied head, and an ordinary loop that can pause at chosen steps.

Run as a program, it is `paceline join` on a machine that seems to be another host.
"""

import os
import sys
import time
from pathlib import Path
from typing import NamedTuple

import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader

VOCABULARY, WIDTH, LENGTH, STEPS = 300, 32, 8, 12

NO_UPLOADS = "no-uploads"
"""While this file is in a machine's folder, its checkpoints do not reach the server, as on a very slow link."""


class Output(NamedTuple):
    loss: torch.Tensor
    logits: torch.Tensor


class Block(nn.Module):
    def __init__(self, dropout):
        super().__init__()
        self.norm, self.up, self.down = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 64), nn.Linear(64, WIDTH)
        self.dropout = nn.Dropout(dropout)

    def forward(self, x):
        return x + self.dropout(self.down(self.up(self.norm(x)).tanh()))


class Model(nn.Module):
    def __init__(self, dropout=0.0):
        super().__init__()
        self.embedding, self.position = nn.Embedding(VOCABULARY, WIDTH, padding_idx=0), nn.Embedding(512, WIDTH)
        self.blocks = nn.Sequential(*(Block(dropout) for _ in range(4)))
        self.norm, self.head = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, VOCABULARY, bias=False)
        self.head.weight = self.embedding.weight

    def forward(self, ids):
        positions = torch.arange(ids.shape[1], device=ids.device)
        logits = self.head(self.norm(self.blocks(self.embedding(ids) + self.position(positions))))
        return Output(F.cross_entropy(logits[:, :-1].flatten(0, 1), ids[:, 1:].flatten(), ignore_index=0), logits)


def train(worker=None, batch_size=8, steps=STEPS, **args):
    args = worker.args if worker else args
    if "tour" in args:
        from tests.machines import tour

        tour.follow(getattr(tour, args["tour"]))
    torch.manual_seed(0)
    model = Model(args.get("dropout", 0.0)).double()
    for block in model.blocks if "ballast" in args else ():  # Unused weights take memory, but no time.
        block.ballast = nn.Parameter(torch.randn(args["ballast"], dtype=torch.float64))
    if args.get("counts_passes"):  # A buffer that a repeated step must not count twice.
        model.register_buffer("passes", torch.zeros((), dtype=torch.long))
    model.position.requires_grad_(not args.get("frozen"))
    optimizer = torch.optim.AdamW([each for each in model.parameters() if each.requires_grad], 0.01)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.8)
    data = torch.randint(1, VOCABULARY, (4 * STEPS, LENGTH))
    data[::3, -1] = 0
    loader = DataLoader(data, batch_size // (worker.world if worker else 1), shuffle=bool(args.get("dropout")))
    if worker:
        model, optimizer, loader = worker.prepare(model, optimizer, loader)
    for _ in worker.epochs(2) if worker else range(2):
        for ids in loader:
            if worker:
                pause(worker)
                worker.weight((ids[:, 1:] != 0).sum())
            if args.get("counts_passes"):
                model.passes += 1
            if args.get("shrinks"):  # A change of a weight before the step, which a repeated step must not make twice.
                model.norm.weight.data.mul_(0.9)
            model(ids.to(worker.device) if worker else ids).loss.backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
            if not worker and scheduler.last_epoch == steps:
                return model
    return model


def pause(worker):
    """Wait for as long as the test keeps a file that is named after this step, and briefly if it keeps "slow"."""
    if "gates" in worker.args and (gate := Path(worker.args["gates"], f"hold-{worker.version}")).exists():
        gate.with_name(f"at-{worker.version}-{worker.process_rank}").write_text(str(os.getpid()))
        while gate.exists():
            time.sleep(0.01)
    if "gates" in worker.args and Path(worker.args["gates"], "slow").exists():
        time.sleep(1)


if __name__ == "__main__":
    from paceline import cli
    from paceline.links import transport
    from paceline.machines.joining.stage_store import StageStore

    upload = StageStore._upload
    StageStore._upload = lambda *args: os.path.exists(NO_UPLOADS) or upload(*args)
    transport.host = lambda: f"far away at {os.getcwd()}"
    cli.main(["join", *sys.argv[1:]])
