"""`SyncBatchNorm` in the libraries' loops, which have a process group and give idle workers a filler."""

from pathlib import Path

import accelerate
import lightning
import pytest
import torch
import transformers
from torch import nn
from torch.utils.data import DataLoader

import paceline
from paceline.integrations import huggingface
from paceline.integrations.lightning import PacelineStrategy
from tests.integrations.test_plain_backward import QUIET
from tests.support.said import warnings_in
from tests.train.test_sync_batch_norm import assert_equal, loss_of, network, rows

CASES = [(21, 1), (19, 1), (29, 2), (27, 2)]
"""The examples and the accumulation. The last global batch has 2 and 3 rows, or 3 rows and a filler."""


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = network()
        self.layers[2] = nn.BatchNorm1d(4).double()

    def training_step(self, x, index):
        return loss_of(self.layers, x)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.02)


def with_lightning(worker, count, window, folder):
    options = {"strategy": PacelineStrategy(worker), "sync_batchnorm": True} if worker else {}
    trainer = lightning.Trainer(max_epochs=2, accelerator="cpu", accumulate_grad_batches=window, **options, **QUIET)
    trainer.fit(model := Module(), DataLoader(rows(count), 4 if worker else 8))
    return model


def with_accelerate(worker, count, window, folder):
    options = {"cpu": True, "gradient_accumulation_steps": window}
    accelerator = huggingface.Accelerator(worker, **options) if worker else accelerate.Accelerator(**options)
    model, loader = network(), DataLoader(rows(count), 4 if worker else 8)
    model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.02), loader)
    for _ in range(2):
        for x in loader:
            with accelerator.accumulate(model):
                accelerator.backward(loss_of(model, x))
                optimizer.step()
                optimizer.zero_grad()
    return model


class WithLoss(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = network()

    def forward(self, x):
        return {"loss": loss_of(self.layers, x)}


def with_trainer(worker, count, window, folder):
    arguments = transformers.TrainingArguments(
        folder,
        per_device_train_batch_size=4 if worker else 8,
        gradient_accumulation_steps=window,
        num_train_epochs=2,
        learning_rate=0.02,
        optim="sgd",
        train_sampling_strategy="sequential",
        save_strategy="no",
        report_to=[],
        use_cpu=True,
        disable_tqdm=True,
    )
    options = {"model": WithLoss(), "args": arguments, "train_dataset": [{"x": x} for x in rows(count)]}
    (huggingface.distributed(transformers.Trainer, worker) if worker else transformers.Trainer)(**options).train()
    return options["model"]


LOOPS = {"lightning": with_lightning, "accelerate": with_accelerate, "trainer": with_trainer}


def train(worker):
    folder = worker.args["folder"]
    found = [LOOPS[worker.args["loop"]](worker, *case, folder).state_dict() for case in CASES]
    torch.save(found, Path(folder, f"found-{worker.rank}.pt"))


@pytest.mark.parametrize(
    ("loop", "via"), [("lightning", "servers"), ("accelerate", "allreduce"), ("trainer", "servers")]
)
def test_workers_equal_one_process(tmp_path, loop, via):
    args = {"loop": loop, "folder": str(tmp_path)}
    run = paceline.launch(train, workers=2, via=via, threads=1, runs=str(tmp_path), args=args)
    expected = [LOOPS[loop](None, *case, str(tmp_path)).state_dict() for case in CASES]
    for rank in range(2):
        for found, wanted in zip(torch.load(tmp_path / f"found-{rank}.pt"), expected, strict=True):
            assert_equal(found, wanted)
        assert warnings_in((run.folder / "log" / f"worker-{rank}.log").read_text()) == []
