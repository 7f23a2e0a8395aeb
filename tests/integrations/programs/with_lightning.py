"""A Lightning script with the default logger and checkpoints. A third argument names another package of Lightning."""

import importlib
import sys

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, random_split

pl = importlib.import_module(sys.argv[3] if __name__ == "__main__" and sys.argv[3:] else "lightning")


class Regression(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 1))

    def training_step(self, batch):
        return nn.functional.mse_loss(self.layers(batch[0]), batch[1])

    def validation_step(self, batch):
        self.log("error", self.training_step(batch))

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.9)


if __name__ == "__main__":
    pl.seed_everything(3)
    training, held_out = random_split(TensorDataset(torch.randn(32, 8), torch.randn(32, 1)), [24, 8])
    trainer = pl.Trainer(accelerator="cpu", max_epochs=3, accumulate_grad_batches=2, default_root_dir=sys.argv[1])
    trainer.fit(Regression(), DataLoader(training, int(sys.argv[2]), shuffle=True), DataLoader(held_out, 2))
