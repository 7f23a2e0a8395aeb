"""Mixed precision on scikit-learn's digits: autocast, loss scaling and gradient checkpointing, as in any PyTorch loop.

    python examples/amp.py
    python examples/amp.py --alone           # the same in one process, with plain torch
    paceline train examples/amp.toml

Under `bsp`, two workers match one process with twice the batch size. Settings (`args`): see DEFAULTS.
"""

import sys
from pathlib import Path

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset

import paceline

DEFAULTS = {
    "batch": 32,  # images per worker and step
    "epochs": 5,
    "lr": 0.05,
}
HELD_OUT = 360


class Residual(nn.Module):
    """A residual MLP whose blocks recompute their activations in the backward pass."""

    def __init__(self, width: int = 64, blocks: int = 2) -> None:
        super().__init__()
        self.first, self.last = nn.Linear(64, width), nn.Linear(width, 10)
        self.blocks = nn.ModuleList(
            nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width))
            for _ in range(blocks)
        )

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = self.first(x)
        for block in self.blocks:
            x = x + checkpoint(block, x, use_reentrant=False)
        return self.last(x)


def build(
    args: dict, batch: int, device: torch.device | str = "cpu"
) -> tuple[nn.Module, torch.optim.Optimizer, DataLoader, TensorDataset]:
    """Build the same model, data order and held-out split in every process."""
    torch.manual_seed(0)
    digits = load_digits()
    images, labels = torch.tensor(digits.data, dtype=torch.float32) / 16, torch.tensor(digits.target)
    order = torch.randperm(len(labels))
    held_out, rest = order[:HELD_OUT], order[HELD_OUT:]
    model = Residual().to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=args["lr"], momentum=0.9)
    generator = torch.Generator().manual_seed(0)
    loader = DataLoader(TensorDataset(images[rest], labels[rest]), batch_size=batch, shuffle=True, generator=generator)
    return model, optimizer, loader, TensorDataset(images[held_out].to(device), labels[held_out].to(device))


def step(
    model: nn.Module, optimizer: torch.optim.Optimizer, scaler: torch.amp.GradScaler, x: torch.Tensor, y: torch.Tensor
) -> torch.Tensor:
    """Take one float16 step. Loss scaling keeps small gradients from underflowing."""
    with torch.autocast(x.device.type, dtype=torch.float16):
        loss = F.cross_entropy(model(x), y)
    scaler.scale(loss).backward()
    scaler.step(optimizer)
    scaler.update()
    optimizer.zero_grad()
    return loss


def accuracy_of(model: nn.Module, held_out: TensorDataset) -> float:
    images, labels = held_out.tensors
    return (model(images).argmax(1) == labels).float().mean().item()


def train(worker: paceline.Worker) -> None:
    args = DEFAULTS | worker.args
    model, optimizer, loader, held_out = build(args, args["batch"], worker.device)
    model, optimizer, loader = worker.prepare(model, optimizer, loader)
    scaler = torch.amp.GradScaler(worker.device.type, init_scale=1024.0)
    for epoch in range(args["epochs"]):
        for x, y in loader:
            worker.log(loss=step(model, optimizer, scaler, x.to(worker.device), y.to(worker.device)))
        if worker.rank == 0:
            with worker.evaluate():
                accuracy = accuracy_of(model, held_out)
            worker.log(accuracy=accuracy)
            print(f"epoch {epoch + 1}: {accuracy:.1%} of the held-out digits are right")


def alone(args: dict, workers: int) -> nn.Module:
    """Train in one process, with the combined batch size of all workers."""
    model, optimizer, loader, held_out = build(args, workers * args["batch"])
    scaler = torch.amp.GradScaler("cpu", init_scale=1024.0)
    for epoch in range(args["epochs"]):
        for x, y in loader:
            step(model, optimizer, scaler, x, y)
        with torch.no_grad():
            accuracy = accuracy_of(model, held_out)
        print(f"epoch {epoch + 1}: {accuracy:.1%} of the held-out digits are right")
    return model


if __name__ == "__main__":
    from paceline.job import load

    job = load(Path(__file__).with_suffix(".toml"))
    if "--alone" in sys.argv:
        alone(DEFAULTS | job.args, job.workers)
    else:
        run = paceline.launch(job)
        print(f"{run.metrics['examples']:g} images in {run.metrics['seconds']:.1f} s; see {run.folder}")
