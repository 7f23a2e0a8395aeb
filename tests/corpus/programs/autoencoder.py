"""A Lightning program that gets its network as a hyperparameter, draws samples, stops early and tests its best file."""

import lightning
import torch
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from lightning.pytorch.utilities import rank_zero_only
from torch import nn
from torch.utils.data import DataLoader


class Autoencoder(lightning.LightningModule):
    def __init__(self, network):
        super().__init__()
        self.save_hyperparameters(logger=False)
        self.network = network

    def training_step(self, rows):
        return nn.functional.mse_loss(self.network(rows), rows)

    def validation_step(self, rows):
        self.log("error", self.training_step(rows))

    test_step = validation_step

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


class Samples(lightning.Callback):
    @rank_zero_only
    def on_train_epoch_end(self, trainer, module):
        with torch.no_grad():
            torch.save(module.network(torch.randn(4, 8)), f"out/samples-{trainer.current_epoch}.result")


def augmented(rows):
    return torch.stack(rows) + torch.randn(len(rows), 8)


def main():
    lightning.seed_everything(0, workers=True)
    best = ModelCheckpoint(monitor="error")
    callbacks = [Samples(), EarlyStopping("error", min_delta=1.0, patience=2), best]
    trainer = lightning.Trainer(max_epochs=9, callbacks=callbacks, accumulate_grad_batches=2, default_root_dir="out")
    held_out = DataLoader(torch.randn(8, 8), 4)
    module = Autoencoder(nn.Sequential(nn.Linear(8, 3), nn.Linear(3, 8)))
    trainer.fit(module, DataLoader(torch.randn(16, 8), 4, shuffle=True, num_workers=1, collate_fn=augmented), held_out)
    scores = trainer.test(module, held_out, ckpt_path="best", weights_only=False)
    loaded = Autoencoder.load_from_checkpoint(best.best_model_path, weights_only=False)
    torch.save([scores, loaded.state_dict()], "out/best.result")


if __name__ == "__main__":
    main()
