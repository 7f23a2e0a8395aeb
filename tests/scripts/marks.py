"""Train one weight for each example, so that the final weights show how often each example was applied."""

import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import paceline

EXAMPLES = 60


class CustomSGD(torch.optim.SGD):
    """Steps on the workers, while the servers relay the sums."""

    def step(self, closure=None):
        return super().step(closure)


def train(worker: paceline.Worker) -> None:
    """With the argument `gate`, create that file near the end, and wait for as long as it is empty."""
    model = torch.nn.Linear(EXAMPLES, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    optimizer = (CustomSGD if worker.args.get("custom") else torch.optim.SGD)(model.parameters(), lr=1.0)
    model, optimizer, loader = worker.prepare(model, optimizer, DataLoader(torch.eye(EXAMPLES)))
    for example in loader:
        if "gate" in worker.args and example[0, -10]:
            _wait_at(Path(worker.args["gate"]))
        optimizer.zero_grad()
        (-model(example).sum()).backward()
        optimizer.step()


def _wait_at(gate: Path) -> None:
    gate.touch()
    until_s = time.monotonic() + 200
    while not gate.read_text() and time.monotonic() < until_s:
        time.sleep(0.02)


if __name__ == "__main__":
    with paceline.join() as joined:
        train(joined)
