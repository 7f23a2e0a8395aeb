"""A GAN with two alternating optimizers, which learns to generate points on a ring.

    python examples/gan.py
    python examples/gan.py --alone           # the same in one process, with plain torch
    paceline train examples/gan.toml

Each optimizer's step is a separate exchange. Under `bsp`, two workers match one process with twice the batch size.
Settings (`args`): see DEFAULTS.
"""

import math
import sys
from pathlib import Path

import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset

import paceline

DEFAULTS = {
    "batch": 64,  # points per worker and step
    "epochs": 10,
    "lr": 2e-3,
}
POINTS, NOISE = 4096, 4


def ring(count: int, generator: torch.Generator) -> torch.Tensor:
    """Points near the unit circle."""
    angles = 2 * math.pi * torch.rand(count, generator=generator)
    circle = torch.stack([angles.cos(), angles.sin()], dim=1)
    return circle + 0.05 * torch.randn(count, 2, generator=generator)


def mlp(inputs: int, outputs: int, width: int = 64) -> nn.Module:
    return nn.Sequential(
        nn.Linear(inputs, width),
        nn.LeakyReLU(0.2),
        nn.Linear(width, width),
        nn.LeakyReLU(0.2),
        nn.Linear(width, outputs),
    )


def build(
    args: dict, batch: int, device: torch.device | str = "cpu"
) -> tuple[nn.Module, nn.Module, torch.optim.Optimizer, torch.optim.Optimizer, DataLoader]:
    """Build identical objects in every process. The noise is in the dataset, so any number of workers sees the same."""
    torch.manual_seed(0)
    generator, critic = mlp(NOISE, 2).to(device), mlp(2, 1).to(device)
    opt_g, opt_c = (torch.optim.Adam(m.parameters(), lr=args["lr"], betas=(0.5, 0.9)) for m in (generator, critic))
    random = torch.Generator().manual_seed(0)
    points = TensorDataset(ring(POINTS, random), torch.randn(POINTS, NOISE, generator=random))
    return generator, critic, opt_g, opt_c, DataLoader(points, batch_size=batch, shuffle=True, generator=random)


def step(
    generator: nn.Module,
    critic: nn.Module,
    opt_g: torch.optim.Optimizer,
    opt_c: torch.optim.Optimizer,
    real: torch.Tensor,
    noise: torch.Tensor,
) -> torch.Tensor:
    """Update the critic, then the generator."""
    fake = generator(noise)
    opt_c.zero_grad()
    (F.softplus(critic(fake.detach())) + F.softplus(-critic(real))).mean().backward()
    opt_c.step()
    opt_g.zero_grad()
    loss = F.softplus(-critic(fake)).mean()
    loss.backward()
    opt_g.step()
    return loss


@torch.no_grad()
def distance(generator: nn.Module, device: torch.device | str = "cpu") -> float:
    """Return the energy distance between generated and real points, which is 0 for equal distributions."""
    random = torch.Generator().manual_seed(1)
    real, fake = ring(1000, random), generator(torch.randn(1000, NOISE, generator=random).to(device)).cpu()
    between, among = torch.cdist(real, fake), torch.cdist(real, real) + torch.cdist(fake, fake)
    return (2 * between - among).mean().item()


def train(worker: paceline.Worker) -> None:
    args = DEFAULTS | worker.args
    generator, critic, opt_g, opt_c, loader = worker.prepare(*build(args, args["batch"], worker.device))
    for epoch in range(args["epochs"]):
        for real, noise in loader:
            real, noise = real.to(worker.device), noise.to(worker.device)
            worker.log(loss=step(generator, critic, opt_g, opt_c, real, noise))
        if worker.rank == 0:
            with worker.evaluate():
                found = distance(generator, worker.device)
            worker.log(distance=found)
            print(f"epoch {epoch + 1}: the drawn points are {found:.3f} from the ring")


def alone(args: dict, workers: int) -> tuple[nn.Module, nn.Module]:
    """Train in one process, with the combined batch size of all workers."""
    torch.set_num_threads(1)  # more threads only add overhead for such small matrices
    generator, critic, opt_g, opt_c, loader = build(args, workers * args["batch"])
    for epoch in range(args["epochs"]):
        for real, noise in loader:
            step(generator, critic, opt_g, opt_c, real, noise)
        print(f"epoch {epoch + 1}: the drawn points are {distance(generator):.3f} from the ring")
    return generator, critic


if __name__ == "__main__":
    from paceline.job import load

    job = load(Path(__file__).with_suffix(".toml"))
    if "--alone" in sys.argv:
        alone(DEFAULTS | job.args, job.workers)
    else:
        run = paceline.launch(job)
        generator, critic = mlp(NOISE, 2), mlp(2, 1)
        run.load_into(generator, critic)
        print(f"{run.metrics['updates']} updates in {run.metrics['seconds']:.1f} s; see {run.folder}")
        print(f"the points that the saved generator draws are {distance(generator):.3f} from the ring")
