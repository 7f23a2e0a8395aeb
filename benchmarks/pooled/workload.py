"""The training script of this package's benchmarks. One loop serves paceline and a plain process.

`python -m benchmarks.pooled.workload RECIPE` trains without paceline. RECIPE is a JSON object of `Recipe`'s fields.
Under torchrun, a recipe with a trainer uses DDP.
"""

import functools
import json
import os
import sys
import time
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_model
from torch import nn
from torch.utils.data import DataLoader, Subset

from benchmarks.pooled.tasks import Recipe, build, collate

POLL_S = 0.1
"""Paused processes share the cores with the one that is timed, so they look for news only this often."""
MACHINE_VARIABLE = "BENCHMARK_MACHINE"
"""Under `paceline run`, all machines have the same command, so this variable gives each its own file of reports."""


class Reporter:
    """Writes one JSON line for each event of this process, and pauses between steps until the benchmark allows more."""

    def __init__(self, folder: Path, process_rank: int) -> None:
        self._path = folder / f"machine-{process_rank}.jsonl"
        self._allowed_steps = folder / "allowed-steps"
        self._steps = 0
        self.write("ready", pid=os.getpid(), at_s=time.monotonic())
        self._pause()

    def write(self, kind: str, **values: float) -> None:
        with self._path.open("a") as file:
            file.write(json.dumps({"kind": kind} | values) + "\n")

    def end_step(self, loss: float) -> None:
        self.write("step", loss=loss, began_s=self._began_s, ended_s=time.monotonic())
        self._steps += 1
        self._pause()

    def _pause(self) -> None:
        while self._steps >= (allowed := json.loads(self._allowed_steps.read_text()))["steps"]:
            time.sleep(POLL_S)
        time.sleep(max(0.0, allowed["from_s"] - time.monotonic()))
        self._began_s = time.monotonic()


def fit(recipe: Recipe, worker: Any = None) -> nn.Module:
    """Train with clipping. Dropout is off, so that two runs' losses can be compared."""
    model, examples = build(recipe)
    tokenizer = getattr(examples, "tokenizer", None)
    if recipe.parts > 1 and not _uses_ddp():
        own = [row for row in range(len(examples)) if row // recipe.batch % recipe.parts == recipe.part]
        examples = Subset(examples, own)
    if recipe.trainer:
        fit_with_trainer(recipe, model, examples, tokenizer, worker)
    else:
        fit_with_loop(recipe, model, examples, worker)
    return model


def fit_with_loop(recipe: Recipe, model: nn.Module, examples: Any, worker: Any) -> None:
    model.train(recipe.model == "resnet")  # It has batch norm, and no dropout.
    if recipe.recompute:
        model.train().gradient_checkpointing_enable()  # Transformers recomputes only in training mode.
    trained = [each for each in model.parameters() if each.requires_grad]
    if recipe.model == "resnet":
        optimizer = torch.optim.SGD(trained, lr=0.01, momentum=0.9, weight_decay=1e-4)
    else:
        optimizer = torch.optim.AdamW(trained, lr=_learning_rate(recipe), fused=True)
    loader = DataLoader(examples, batch_size=recipe.batch, collate_fn=collate)
    if worker is not None:
        model, optimizer, loader = worker.prepare(model, optimizer, loader)

    reporter, passes, losses = _reporter(recipe, worker), recipe.passes // recipe.parts, []

    def loss_of(batch: dict[str, torch.Tensor]) -> torch.Tensor:
        loss = model(**batch).loss
        return loss / passes if passes > 1 else loss

    for batch in loader:
        if recipe.worker_backward:
            loss = worker.backward(loss_of, batch)
        else:
            loss = loss_of(batch)
            loss.backward()
        losses.append(loss.item() if recipe.reads_each_loss else loss.detach())
        if len(losses) < passes:
            continue
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        reporter.end_step(sum(map(float, losses)))
        losses.clear()


def fit_with_trainer(recipe: Recipe, model: nn.Module, examples: Any, tokenizer: Any, worker: Any) -> None:
    """Train with Trainer or TRL's SFTTrainer, which log each step. A worker's run folder gets the weights."""
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Reporting(TrainerCallback):
        def on_train_begin(self, *_: Any, **__: Any) -> None:
            self.reporter = _reporter(recipe, worker)

        def on_log(self, *_: Any, logs: dict[str, float], **__: Any) -> None:
            if "loss" in logs:
                self.reporter.end_step(logs["loss"])

    for module in model.modules():
        if isinstance(module, nn.Dropout):
            module.p = 0.0
    settings = {
        "output_dir": str(Path(recipe.folder, f"trainer-{recipe.part}")),
        "per_device_train_batch_size": recipe.batch,
        "gradient_accumulation_steps": recipe.passes // recipe.parts,
        "train_sampling_strategy": "sequential",
        "num_train_epochs": 1,
        "learning_rate": _learning_rate(recipe),
        "lr_scheduler_type": "constant",
        "optim": recipe.optim,
        "gradient_checkpointing": recipe.recompute,
        "bf16": False,
        "logging_steps": 1,
        "save_strategy": "no",
    }
    if _uses_ddp():
        settings |= {"use_cpu": True, "ddp_backend": "gloo"}
        settings |= {"ddp_find_unused_parameters": False, "ddp_broadcast_buffers": False}
        # DDP would otherwise begin by sending the weights, which both hosts have. Trainer has no setting for that.
        ddp: Any = nn.parallel.DistributedDataParallel
        ddp.__init__ = functools.partialmethod(ddp.__init__, init_sync=False)

    if recipe.trainer == "SFTTrainer":
        from datasets import Dataset as Table
        from trl import SFTConfig, SFTTrainer

        table = Table.from_dict({"input_ids": [examples[row]["input_ids"].tolist() for row in range(len(examples))]})
        kind, args = SFTTrainer, SFTConfig(max_length=recipe.tokens, **settings)
        data = {"train_dataset": table, "processing_class": tokenizer}
    else:
        kind, args = {"Trainer": Trainer}[recipe.trainer], TrainingArguments(**settings)
        data = {"train_dataset": examples, "data_collator": collate}
    if worker is not None:
        from paceline.integrations.huggingface import distributed

        kind = distributed(kind, worker)
    trainer = kind(model, args, callbacks=[Reporting()], **data)
    trainer.train()
    if recipe.lora_targets or (worker is None and recipe.part == 0):
        trainer.save_model()


def _uses_ddp() -> bool:
    return torch.distributed.is_torchelastic_launched()


def _learning_rate(recipe: Recipe) -> float:
    return 2e-4 if recipe.lora_targets else 5e-5


def _reporter(recipe: Recipe, worker: Any) -> Reporter:
    machine = int(os.environ.get(MACHINE_VARIABLE, recipe.part)) if worker is None else worker.process_rank
    return Reporter(Path(recipe.folder), machine)


def train(worker: Any) -> None:
    fit(Recipe(**worker.args), worker)


if __name__ == "__main__":
    plain = Recipe(**json.loads(sys.argv[1]))
    result = fit(plain)
    if plain.part == 0 and not plain.trainer:
        save_model(result, str(Path(plain.folder, "model.safetensors")))
