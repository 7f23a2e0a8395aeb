"""Train functions for tests of checkpointing and resuming."""

import time
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset

from paceline.store.checkpoints import checkpoint_folder
from tests.support.models import regression, wait_for

EPOCHS = 4


class Noisy(Dataset[tuple[Tensor, Tensor]]):
    """Each access returns a different random variant of the example."""

    def __init__(self) -> None:
        self.x, self.y = regression(48)

    def __len__(self) -> int:
        return len(self.x)

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        return self.x[index] + 0.1 * torch.randn(5, dtype=torch.float64), self.y[index]


class Net(nn.Module):
    """A model with every kind of state: dropout, running averages, tied weights."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.same = nn.Linear(5, 5), nn.Linear(5, 5)
        self.same.weight = self.first.weight
        self.rest = nn.Sequential(nn.BatchNorm1d(5), nn.Dropout(0.2), nn.Linear(5, 2))

    def forward(self, x: Tensor) -> Tensor:
        out: Tensor = self.rest(self.same(torch.tanh(self.first(x))))
        return out


class Seen:
    """How many examples the loop has seen, and a running sum of them."""

    def __init__(self) -> None:
        self.count, self.total = 0, torch.zeros(5, dtype=torch.float64)

    def add(self, x: Tensor) -> None:
        self.count += len(x)
        self.total += x.sum(0)

    def state_dict(self) -> dict[str, Any]:
        return {"count": self.count, "total": self.total}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.count, self.total = state["count"], state["total"]


OPTIMIZERS: dict[str, Any] = {
    "momentum": lambda p: torch.optim.SGD(p, lr=0.05, momentum=0.9),
    "adam": lambda p: torch.optim.AdamW(p, lr=0.01),
}


def wait_for_signal(worker: Any, folder: Path, epoch: int) -> None:
    """Before the resume, start the second epoch once a checkpoint is due, and never the third."""
    if epoch == 1 and not (folder / "waits").exists():
        (folder / "waits").touch()
        wait_for(lambda: worker._context.state.checkpointer.is_due)
    while epoch == 2 and checkpoint_folder.newest(folder) is None:
        with worker.evaluate():  # which ends with the run
            time.sleep(0.01)


def fit(worker: Any) -> None:
    """Train with RNGs, counters and other state, and record each worker's final values. Before
    the last epoch it waits until a checkpoint is committed."""
    folder = Path(worker.args["folder"])
    model = Net().double()
    optimizer = OPTIMIZERS[worker.args["optimizer"]](model.parameters())
    loader: Any = DataLoader(Noisy(), batch_size=worker.args.get("batch", 4), shuffle=True)
    model, optimizer, loader = worker.prepare(model, optimizer, loader)
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.05, EPOCHS * 12)
    seen, micro = worker.keep("seen", Seen()), worker.job.accumulate
    for epoch in range(EPOCHS):
        if worker.rank == 0 and worker.args.get("stops"):
            wait_for_signal(worker, folder, epoch)
        elif epoch == EPOCHS - 1 and worker.rank == 0:
            wait_for(lambda: checkpoint_folder.newest(folder))
        for turn, (x, y) in enumerate(loader):
            with worker.accumulate():
                ((model(x) - y) ** 2).mean().backward()
                optimizer.step()
                optimizer.zero_grad()
            seen.add(x)
            if turn % micro == micro - 1:
                schedule.step()
                with torch.no_grad():
                    model.first.bias.clamp_(-0.3, 0.3)
        with torch.no_grad():
            model.same.bias.mul_(0.9)
        worker.log(epoch=epoch)
    state = {"count": torch.tensor(seen.count), "total": seen.total, "drawn": torch.rand(3), **model.state_dict()}
    torch.save(state, folder / f"{worker.rank}.pt")
