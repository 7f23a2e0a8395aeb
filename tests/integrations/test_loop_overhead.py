"""A usual step of each loop that offers no whole batches: its forward passes overlap, and our calls are few."""

import functools
import sys
from collections import Counter

import lightning
import pytest
import torch
import torchmetrics
from torch.utils.data import DataLoader
from transformers import Trainer, TrainerCallback, TrainingArguments

import paceline
from paceline.integrations.huggingface import Accelerator, distributed
from paceline.integrations.lightning import PacelineStrategy
from paceline.machines.turns.early_forward import EarlyPasses
from paceline.model.passes.model_state import ModelState
from tests.integrations import test_turns
from tests.integrations.test_turns import COUNTED_STEP, PACKAGE, PASSES, QUIET, STEPS, rows
from tests.machines.pool import assert_weights

MAX_CALLS = 8000
"""The model has over 500 modules, so one more call for each of them in each pass would exceed this."""


class Model(torch.nn.Module):
    """It lacks the other model's context variable, which would rule out early passes."""

    def __init__(self):
        super().__init__()
        self.layers = test_turns.Model().layers

    def forward(self, x, labels):
        for layer in self.layers:
            x = x + layer(x).tanh()
        return {"loss": torch.nn.functional.cross_entropy(x, labels), "logits": x}


class StepCounter:
    """Counts paceline's calls, and its waits for other machines' decisions, in one step."""

    def __init__(self, worker):
        self.counts = Counter()
        self._mesh = worker and worker._mesh
        self._steps = 0

    def after_step(self):
        self._steps += 1
        if self._mesh and self._steps == COUNTED_STEP:
            self.counts["waits"] -= self._mesh.waits
            sys.setprofile(self._on_call)
        elif self._mesh and self._steps == COUNTED_STEP + 1:
            sys.setprofile(None)
            self.counts["waits"] += self._mesh.waits

    def _on_call(self, frame, event, result):
        code = frame.f_code
        self.counts["ours"] += event == "call" and code.co_filename.startswith(PACKAGE)
        self.counts["whole comparisons"] += event == "call" and code is ModelState.have_layers_changed.__code__
        self.counts["early"] += event == "return" and code is EarlyPasses.take.__code__ and result is not None

    def check(self):
        if self._mesh:
            assert self.counts["early"] == (PASSES // 2 if self._mesh.rank == self.early_rank else 0)
            assert self.counts["whole comparisons"] == 1
            # Only the leader's waits are round trips. A follower gets each batch from it, and Lightning's decisions.
            assert self.counts["waits"] <= (2 if self._mesh.is_leader else 2 * PASSES + 4)
            assert self.counts["ours"] < MAX_CALLS


def with_accelerate(worker, model, counter, processes=0):
    counter.early_rank = 0
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    loader = DataLoader(rows(2 * PASSES * STEPS), 2, num_workers=processes)
    accelerator = Accelerator(worker, cpu=True, gradient_accumulation_steps=PASSES) if worker else None
    if accelerator:
        model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
    for number, batch in enumerate(loader, start=1):
        loss = model(**batch)["loss"]
        accelerator.backward(loss) if accelerator else (loss / PASSES).backward()
        assert loss.item() > 0
        if number % PASSES == 0:
            optimizer.step()
            optimizer.zero_grad()
            counter.after_step()


def with_own_loss(worker, model, counter):
    counter.early_rank = 1  # Trainer's batches are known ahead, so the leader takes the first.

    class OwnLoss(Trainer):
        def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
            loss = model(**inputs)["loss"] / 2
            assert loss.item() > 0
            return loss

    class Callback(TrainerCallback):
        def on_step_end(self, *args, **kwargs):
            counter.after_step()

    arguments = TrainingArguments(
        "out",
        per_device_train_batch_size=2,
        gradient_accumulation_steps=PASSES,
        max_steps=STEPS,
        train_sampling_strategy="sequential",
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
        use_cpu=True,
    )
    kind = distributed(OwnLoss, worker) if worker else OwnLoss
    kind(model, arguments, train_dataset=rows(2 * PASSES * STEPS), callbacks=[Callback()]).train()


class Module(lightning.LightningModule):
    def __init__(self, model, after_step):
        super().__init__()
        self.model = model
        self.accuracy = torchmetrics.Accuracy("multiclass", num_classes=4)
        self.after_step = after_step

    def training_step(self, batch, index):
        output = self.model(**batch)
        if index % 2:
            self.log("loss", output["loss"], prog_bar=True)
        self.log("accuracy", self.accuracy(output["logits"], batch["labels"]))
        return output["loss"]

    def on_train_batch_end(self, outputs, batch, index):
        assert outputs["loss"].item() > 0
        if (index + 1) % PASSES == 0:
            self.after_step()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)


def with_lightning(worker, model, counter, processes=0):
    counter.early_rank = 0
    strategy = PacelineStrategy(worker) if worker else "auto"
    trainer = lightning.Trainer(strategy=strategy, max_epochs=1, accumulate_grad_batches=PASSES, **QUIET)
    trainer.fit(Module(model, counter.after_step), DataLoader(rows(2 * PASSES * STEPS), 2, num_workers=processes))


LOOPS = {
    "accelerate": with_accelerate,
    "own loss": with_own_loss,
    "lightning": with_lightning,
    "accelerate with loader processes": functools.partial(with_accelerate, processes=1),
    "lightning with loader processes": functools.partial(with_lightning, processes=1),
}


def train(worker):
    counter = StepCounter(worker)
    LOOPS[worker.args["loop"]](worker, Model(), counter)
    counter.check()


@pytest.mark.parametrize("loop", LOOPS)
def test_a_step_that_reads_each_loss_overlaps_with_few_calls(loop, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    settings = {"machines": 2, "turns": "1,1", "threads": 1, "runs": tmp_path, "args": {"loop": loop}}
    run = paceline.launch(f"{__file__}:train", progress=False, **settings)
    model = Model()
    LOOPS[loop](None, model, StepCounter(None))
    weights = {name.removeprefix("model."): each for name, each in run.weights().items()}
    assert_weights(weights, model.state_dict(), 1e-8)
