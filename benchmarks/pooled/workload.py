"""The training script of the `pooled` benchmarks. One loop serves paceline and a plain process.

`python -m benchmarks.pooled.workload RECIPE` trains without paceline. RECIPE is a JSON object of `Recipe`'s fields.
"""

from __future__ import annotations

import argparse
import inspect
import json
import math
import os
import sys
import time
from pathlib import Path
from typing import Any, NamedTuple

import torch
from safetensors.torch import save_model
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset, StackDataset

MODELS = {
    "distilbert": "distilbert/distilbert-base-uncased",
    "smollm": "HuggingFaceTB/SmolLM2-135M-Instruct",
    "lora": "distilbert/distilgpt2",
    "minilm": "sentence-transformers/all-MiniLM-L6-v2",
}
TOKENS = 64
WIDTH = 768
"""The width of DistilBERT's activations, which the sleeping blocks copy."""
SLEEPING_BLOCKS, SLEEP_S = 4, 0.05
"""A sleeping block's forward pass takes SLEEP_S for each example, and its backward pass takes twice as long."""
HELD_OUT = 512
POLL_S = 0.01


class Recipe(NamedTuple):
    """The script's arguments.

    Attributes:
        model: A key of `MODELS`, "sleeping" or "mlp".
        steps: The number of optimizer steps.
        batch: The number of examples in a step.
        seed: Seeds the layers that are not pretrained.
        worker_backward: Call `worker.backward` in place of `loss.backward()`.
        recompute: Turn on the model's own activation checkpointing.
        stop_after_s: End early after this many seconds of training, unless it is 0.
        sft_trainer: Train with TRL's SFTTrainer in place of the loop.
        rank: The rank of the adapter that "lora" trains.
        folder: Where the script writes its reports, and reads how many steps it may take.
    """

    model: str
    steps: int
    batch: int = 16
    seed: int = 0
    worker_backward: bool = False
    recompute: bool = False
    stop_after_s: float = 0.0
    sft_trainer: bool = False
    rank: int = 8
    folder: str = ""


class Reporter:
    """Writes one JSON line for each event of this process, and pauses between steps until the benchmark allows more."""

    def __init__(self, folder: Path, process_rank: int) -> None:
        self._path = folder / f"machine-{process_rank}.jsonl"
        self._allowed_steps = folder / "allowed-steps"
        self._steps = 0
        self.write("ready", pid=os.getpid())
        self._pause()

    def write(self, kind: str, **values: float) -> None:
        with self._path.open("a") as file:
            file.write(json.dumps({"kind": kind} | values) + "\n")

    def end_step(self, loss: float) -> None:
        self.write("step", loss=loss, began_s=self._began_s, ended_s=time.monotonic())
        self._steps += 1
        self._pause()

    def _pause(self) -> None:
        while self._steps >= float(self._allowed_steps.read_text()):
            time.sleep(POLL_S)
        self._began_s = time.monotonic()


class Passages(Dataset[dict[str, Tensor]]):
    """Passages from the source of `argparse`, repeated up to `count` examples."""

    def __init__(self, model: str, count: int) -> None:
        from transformers import AutoTokenizer

        ids = AutoTokenizer.from_pretrained(MODELS[model])(inspect.getsource(argparse), verbose=False).input_ids
        self._ids = torch.tensor(ids[: len(ids) // TOKENS * TOKENS]).view(-1, TOKENS)
        self._labels = self._ids if model in ("smollm", "lora") else self._ids.sum(1) % 4
        self._count = count

    def __len__(self) -> int:
        return self._count

    def __getitem__(self, index: int) -> dict[str, Tensor]:
        return {"input_ids": self._ids[index % len(self._ids)], "labels": self._labels[index % len(self._ids)]}


class Sleep(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, x: Tensor) -> Tensor:
        time.sleep(SLEEP_S * len(x))
        return x.clone()

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> Tensor:
        time.sleep(2 * SLEEP_S * len(gradient))
        return gradient


class SleepingBlock(nn.LayerNorm):
    def forward(self, x: Tensor) -> Tensor:
        return Sleep.apply(super().forward(x))


class Output(NamedTuple):
    loss: Tensor


class SleepingModel(nn.Module):
    """A classifier that spends nearly all its time asleep, so that four stages can overlap on two cores."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(256, WIDTH)
        self.blocks = nn.Sequential(*(SleepingBlock(WIDTH) for _ in range(SLEEPING_BLOCKS)))
        self.head = nn.Linear(WIDTH, 4)

    def forward(self, input_ids: Tensor, labels: Tensor) -> Output:
        logits = self.head(self.blocks(self.embedding(input_ids)).mean(1))
        return Output(nn.functional.cross_entropy(logits, labels))


class Perceptron(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 256), nn.ReLU(), nn.Linear(256, 10))

    def forward(self, inputs: Tensor, labels: Tensor) -> Output:
        return Output(nn.functional.cross_entropy(self.layers(inputs), labels))


def build(recipe: Recipe) -> tuple[nn.Module, Dataset[Any], Dataset[Any] | None]:
    """Return the model, its training data, and the held-out data if the task has any."""
    torch.manual_seed(recipe.seed)
    count = recipe.steps * recipe.batch
    if recipe.model == "sleeping":
        ids = torch.randint(256, (count, TOKENS))
        return SleepingModel(), StackDataset(input_ids=ids, labels=ids.sum(1) % 4), None
    if recipe.model == "mlp":
        inputs = torch.randn(count, 64)
        return Perceptron(), StackDataset(inputs=inputs, labels=inputs[:, :10].argmax(1)), None
    if recipe.model == "minilm":
        from benchmarks.scaling_jobs import minilm

        task = minilm(count)
        examples, held_out = (
            StackDataset(input_ids=ids, attention_mask=mask, labels=labels)
            for ids, mask, labels in (task.train, [tensor[:HELD_OUT] for tensor in task.held_out])
        )
        return task.model, examples, held_out

    from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification

    if recipe.model == "smollm":
        model = AutoModelForCausalLM.from_pretrained(MODELS["smollm"], dtype=torch.float32)
    elif recipe.model == "lora":
        from peft import LoraConfig, get_peft_model

        adapter = LoraConfig(task_type="CAUSAL_LM", r=recipe.rank, lora_alpha=16, fan_in_fan_out=True)
        model = get_peft_model(AutoModelForCausalLM.from_pretrained(MODELS["lora"]), adapter)
    else:
        model = AutoModelForSequenceClassification.from_pretrained(MODELS[recipe.model], num_labels=4)
    return model, Passages(recipe.model, count), None


def fit(recipe: Recipe, worker: Any = None) -> nn.Module:
    """Train with fused AdamW and clipping. Dropout is off, so that two runs' losses can be compared."""
    model, examples, held_out = build(recipe)
    if recipe.sft_trainer:
        return fit_with_trainer(recipe, model, examples, worker)
    model.eval()
    if recipe.recompute:
        model.train().gradient_checkpointing_enable()  # Transformers recomputes only in training mode.
    optimizer = torch.optim.AdamW([each for each in model.parameters() if each.requires_grad], lr=5e-5, fused=True)
    loader = DataLoader(examples, batch_size=recipe.batch)
    if worker is not None:
        model, optimizer, loader = worker.prepare(model, optimizer, loader)

    reporter = Reporter(Path(recipe.folder), 0 if worker is None else worker.process_rank)
    deadline_s = time.monotonic() + (recipe.stop_after_s or math.inf)
    for step, batch in enumerate(loader):
        if held_out is not None:  # A schedule that decays to zero makes the held-out loss less noisy.
            optimizer.param_groups[0]["lr"] = 2e-4 * min((step + 1) / 0.1, (recipe.steps - step) / 0.9) / recipe.steps
        if recipe.worker_backward:
            loss = worker.backward(lambda micro_batch: model(**micro_batch).loss, batch)
        else:
            loss = model(**batch).loss
            loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        reporter.end_step(loss.item())
        if time.monotonic() > deadline_s:
            break

    if held_out is not None:
        with torch.no_grad():
            losses = [model(**batch).loss.item() for batch in DataLoader(held_out, batch_size=32)]
        reporter.write("held_out", loss=sum(losses) / len(losses))
    return model


def fit_with_trainer(recipe: Recipe, model: nn.Module, examples: Any, worker: Any) -> nn.Module:
    """Make the same steps with TRL's SFTTrainer, which logs each one."""
    from datasets import Dataset as Table
    from transformers import TrainerCallback
    from trl import SFTConfig, SFTTrainer

    class Reporting(TrainerCallback):
        def on_train_begin(self, *_: Any, **__: Any) -> None:
            self.reporter = Reporter(Path(recipe.folder), 0 if worker is None else worker.process_rank)

        def on_log(self, *_: Any, logs: dict[str, float], **__: Any) -> None:
            if "loss" in logs:
                self.reporter.end_step(logs["loss"])

    kind: Any = SFTTrainer
    if worker is not None:
        from paceline.integrations.huggingface import distributed

        kind = distributed(SFTTrainer, worker)
    args = SFTConfig(
        str(Path(recipe.folder, "trainer")),
        per_device_train_batch_size=recipe.batch,
        num_train_epochs=1,
        learning_rate=5e-5,
        lr_scheduler_type="constant",
        optim="adamw_torch_fused",
        gradient_checkpointing=recipe.recompute,
        bf16=False,
        logging_steps=1,
        save_strategy="no",
    )
    table = Table.from_dict({"input_ids": [examples[index]["input_ids"].tolist() for index in range(len(examples))]})
    kind(model, args, train_dataset=table, callbacks=[Reporting()]).train()
    return model


def train(worker: Any) -> None:
    fit(Recipe(**worker.args), worker)


if __name__ == "__main__":
    plain = Recipe(**json.loads(sys.argv[1]))
    save_model(fit(plain), str(Path(plain.folder, "model.safetensors")))
