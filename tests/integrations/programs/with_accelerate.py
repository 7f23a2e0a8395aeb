"""An accelerate loop that shuffles with PyTorch's global generator, and evaluates between its epochs."""

import sys

import torch
from accelerate import Accelerator
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, random_split

if __name__ == "__main__":
    torch.manual_seed(3)
    data = TensorDataset(torch.randn(32, 8), torch.randn(32, 1))
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2, project_dir=sys.argv[1])
    training, held_out = random_split(data, [24, 8])
    model = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    loaders = DataLoader(training, int(sys.argv[2]), shuffle=True), DataLoader(held_out, 2)
    model, optimizer, loader, evaluation = accelerator.prepare(model, optimizer, *loaders)
    shuffled = accelerator.prepare(DataLoader(held_out, 2, shuffle=True))
    for epoch in range(3):
        for x, y in loader:
            with accelerator.accumulate(model):
                accelerator.backward(nn.functional.mse_loss(model(x), y))
                optimizer.step()
                optimizer.zero_grad()
        with torch.no_grad():
            errors = [accelerator.gather_for_metrics(model(x) - y) for x, y in (shuffled if epoch else evaluation)]
        accelerator.print(f"error {torch.cat(errors).abs().mean():.4f}")
    accelerator.save_model(model, sys.argv[1])
