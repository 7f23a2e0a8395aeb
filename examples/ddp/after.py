"""Scikit-learn's digits as a paceline run that torchrun starts. `before.py` is this script under
DistributedDataParallel: three lines differ.

    torchrun --nproc-per-node 2 examples/ddp/after.py
"""

import argparse

import torch
import torch.distributed as dist
from sklearn.datasets import load_digits
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import paceline


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--epochs", type=int, default=10)
    parser.add_argument("--batch", type=int, default=32, help="batch size per process")
    parser.add_argument("--compile", metavar="BACKEND", help="with torch.compile, as in --compile inductor")
    parser.add_argument("--save", metavar="FILE", help="save the weights to this file")
    args = parser.parse_args()

    dist.init_process_group("gloo")
    torch.manual_seed(0)
    digits = load_digits()
    images, labels = torch.tensor(digits.images, dtype=torch.float32).flatten(1) / 16, torch.tensor(digits.target)
    examples = TensorDataset(images[360:], labels[360:])
    model = nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 10))
    if args.compile:
        model = torch.compile(model, backend=args.compile)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    sampler = DistributedSampler(examples)
    loader = DataLoader(examples, batch_size=args.batch, sampler=sampler, drop_last=True)
    model, optimizer, loader = paceline.join().prepare(model, optimizer, loader)
    for epoch in range(args.epochs):
        sampler.set_epoch(epoch)
        for x, y in loader:
            loss = F.cross_entropy(model(x), y)
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
    if dist.get_rank() == 0:
        with torch.no_grad():
            accuracy = (model(images[:360]).argmax(1) == labels[:360]).float().mean().item()
        print(f"{accuracy:.1%} of the held-out digits are right")
        if args.save:
            torch.save(model.state_dict(), args.save)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
