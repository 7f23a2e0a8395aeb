"""Train a small GPT on three machines with slow links in two ways, and on one machine as the baseline.

"all-reduce" averages gradients after every step. "far apart" changes three things at once: it takes local steps,
compresses to int8, and switches the policy from `bsp` to a quorum of two, which does not wait for a straggler.

Two links have 50 Mbit/s and one has 25. One of the three workers is killed halfway through and rejoins. All runs see
the same examples. The emulated machines share this host's CPU, so fewer than four cores favour the baseline.

Run `python -m examples.far_apart` from the repository. Emulating the links needs root and iproute2.
"""

import os
import tempfile
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import paceline
from examples.bytes_lm import GPT, NOTHING, data, loss_of
from paceline import job
from paceline.run.compare.runner import compare_methods

DEFAULTS = {
    "megabytes": 0.15,
    "context": 64,
    "width": 128,
    "layers": 2,
    "heads": 4,
    "batch": 4,
    "epochs": 1,
    "lr": 2e-3,
}

NETWORK = {"network": "50mbit, 2: 25mbit", "workers": 3, "on_failure": "restart"}

METHODS = {
    "all-reduce": {"via": "allreduce"},
    "far apart": {"when": "quorum:2,0.5,inverse", "every": "auto", "codec": "int8", "codec_down": "int8"},
}


def train(worker: paceline.Worker) -> None:
    args = DEFAULTS | worker.args
    examples, _ = data(args["megabytes"], args["context"])
    model = GPT(args["context"], args["width"], args["layers"], args["heads"]).to(worker.device)
    optimizer = torch.optim.AdamW(model.parameters(), lr=args["lr"], betas=(0.9, 0.95))
    loader = DataLoader(examples, batch_size=args["batch"], shuffle=True)
    model, optimizer, loader = worker.prepare(model, optimizer, loader)
    step = 0
    for _ in worker.epochs(args["epochs"]):
        for bytes_BT, next_BT in loader:
            step += 1
            if worker.rank == 1 and step > len(loader) // 2:
                leave_once(Path(args["away"]))
            worker.weight(int((next_BT != NOTHING).sum()))
            loss = loss_of(model, bytes_BT.to(worker.device), next_BT.to(worker.device))
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            worker.log(loss=loss)


def leave_once(mark: Path) -> None:
    """Exit abruptly, like a preempted spot instance. The marker file keeps the replacement alive."""
    if not mark.exists():
        mark.touch()
        os._exit(1)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as marks:
        methods = {
            label: job.job(args={"away": f"{marks}/{label}"}, threads=1, **NETWORK, **settings)
            for label, settings in METHODS.items()
        }
        compare_methods(methods, train=train, baseline=True).show()
