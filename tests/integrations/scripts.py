"""Training scripts for each library. Without a worker, each is the plain script with the global batch of two."""

import itertools
import json
import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import accelerate
import datasets
import lightning
import torch
from lightning.pytorch.callbacks import EarlyStopping, LearningRateMonitor, ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.plugins import MixedPrecision
from peft import LoraConfig
from tokenizers import Tokenizer
from tokenizers.models import WordLevel
from torch.utils.data import DataLoader, IterableDataset, default_collate
from torchmetrics import MeanMetric, SumMetric
from transformers import (
    EarlyStoppingCallback,
    GPT2Config,
    GPT2LMHeadModel,
    PreTrainedTokenizerFast,
    Seq2SeqTrainer,
    Seq2SeqTrainingArguments,
    T5Config,
    T5ForConditionalGeneration,
    Trainer,
    TrainerCallback,
    TrainingArguments,
)
from trl import SFTConfig, SFTTrainer

import paceline
from paceline.integrations.huggingface import Accelerator, distributed
from paceline.integrations.lightning import PacelineStrategy

VOCABULARY, LENGTH, MAX_NORM = 20, 8, 0.5


def share(worker: Any) -> int:
    """The batch size of each data rank, for a global batch of 6."""
    return 6 // worker.data_world if worker else 6


def gpt() -> GPT2LMHeadModel:
    torch.manual_seed(0)
    sizes = {"vocab_size": VOCABULARY, "n_positions": 16, "n_embd": 8, "n_layer": 2, "n_head": 2}
    return GPT2LMHeadModel(
        GPT2Config(**sizes, resid_pdrop=0, embd_pdrop=0, attn_pdrop=0, bos_token_id=1, eos_token_id=1)
    )


def rows(count: int) -> list[dict[str, torch.Tensor]]:
    """Sequences with different amounts of padding."""
    generator = torch.Generator().manual_seed(count)
    ids = torch.randint(2, VOCABULARY, (count, LENGTH), generator=generator)
    is_padding = torch.arange(LENGTH) >= torch.randint(2, LENGTH + 1, (count, 1), generator=generator)
    return [{"input_ids": x, "labels": y} for x, y in zip(ids, ids.masked_fill(is_padding, -100), strict=True)]


class Stream(IterableDataset):
    def __init__(self, count: int) -> None:
        self.rows = rows(count)

    def __iter__(self) -> Iterator[Any]:
        return iter(self.rows)


def loader(batch_size: int, examples: int, stream: bool) -> DataLoader:
    if stream:
        return DataLoader(Stream(examples), batch_size)
    return DataLoader(rows(examples), batch_size, shuffle=True, generator=torch.Generator().manual_seed(1))


class EndOneWorker(TrainerCallback):
    def __init__(self, end: Any) -> None:
        self.end = end

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if state.global_step == 2:
            self.end()


def trainer_script(
    worker: Any, out: Path, examples: int, kind: str = "plain", stream: bool = False, **overrides: Any
) -> tuple[Any, Any]:
    settings = {
        "output_dir": str(out),
        "per_device_train_batch_size": share(worker),
        "gradient_accumulation_steps": 2,
        "num_train_epochs": 2,
        "learning_rate": 0.01,
        "adam_epsilon": 1e-3,  # The default magnifies the rounding noise of gradients that should be 0.
        "warmup_steps": 1,
        "logging_steps": 2,
        "eval_strategy": "epoch",
        "save_strategy": "epoch",
        "use_cpu": True,
        "disable_tqdm": True,
    } | overrides
    given = {"model": gpt(), "train_dataset": Stream(examples) if stream else rows(examples), "eval_dataset": rows(5)}
    cls, arguments = Trainer, TrainingArguments
    if kind == "seq2seq":
        cls, arguments = Seq2SeqTrainer, Seq2SeqTrainingArguments
        sizes = {"vocab_size": VOCABULARY, "d_model": 8, "d_kv": 4, "d_ff": 8, "num_layers": 1, "num_heads": 2}
        given["model"] = T5ForConditionalGeneration(T5Config(**sizes, dropout_rate=0.0, decoder_start_token_id=0))
    if kind in ("sft", "merge"):
        cls, arguments = SFTTrainer, SFTConfig
        for name in ("train_dataset", "eval_dataset"):
            ids = [row["labels"][row["labels"] >= 0].tolist() for row in given[name]]
            given[name] = datasets.Dataset.from_dict({"input_ids": ids})
        words = Tokenizer(WordLevel({str(i): i for i in range(VOCABULARY)}, "0"))
        given["processing_class"] = PreTrainedTokenizerFast(tokenizer_object=words, pad_token="0", eos_token="1")
        given["peft_config"] = LoraConfig(r=2, task_type="CAUSAL_LM", fan_in_fan_out=True)
    if settings.get("load_best_model_at_end"):
        scores = itertools.chain([1, 3], itertools.repeat(2))
        settings["metric_for_best_model"] = "score"
        given |= {"compute_metrics": lambda _: {"score": next(scores)}, "callbacks": [EarlyStoppingCallback(1)]}
    if worker and kind in ("stop", "leave"):
        given["callbacks"] = [EndOneWorker(worker.stop if kind == "stop" else sys.exit)] * worker.rank
    args = arguments(**settings)
    trainer = (distributed(cls, worker) if worker else cls)(args=args, **given)
    output = trainer.train()
    trainer.save_model()
    trainer.evaluate()
    assert trainer.is_world_process_zero() == (not worker or worker.rank == worker.process_rank == 0)
    names = ["loss", "eval_loss", "learning_rate", "epoch", "step"]
    logs = {name: [entry[name] for entry in trainer.state.log_history if name in entry] for name in names}
    if not (worker and worker.rank):
        logs["grad_norm"] = [entry["grad_norm"] for entry in trainer.state.log_history if "grad_norm" in entry]
    return trainer.model.merge_and_unload() if kind == "merge" else trainer.model, logs | {
        "train_loss": output.training_loss
    }


def accelerate_script(
    worker: Any, out: Path, examples: int, stream: bool = False, accumulation: int = 2, split: bool = False
) -> tuple[Any, Any]:
    config = accelerate.DataLoaderConfiguration(split_batches=split)
    settings = {"gradient_accumulation_steps": accumulation, "cpu": True, "dataloader_config": config}
    accelerator = Accelerator(worker, epochs=2, **settings) if worker else accelerate.Accelerator(**settings)
    with accelerator.main_process_first():
        model = gpt()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, eps=1e-3)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)
    training, held_out = loader(6 if split else share(worker), examples, stream), DataLoader(rows(5), 2)
    model, optimizer, training, held_out, scheduler = accelerator.prepare(
        model, optimizer, training, held_out, scheduler
    )
    losses = []
    for _ in range(2):
        for batch in training:
            with accelerator.accumulate(model):
                accelerator.backward(model(**batch).loss)
                if accelerator.sync_gradients:
                    accelerator.clip_grad_norm_(model.parameters(), MAX_NORM)
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
        for batch in held_out:
            with torch.no_grad():
                losses += accelerator.gather_for_metrics(model(**batch).loss[None]).tolist()
    if accelerator.is_main_process:
        accelerator.set_trigger()
    assert accelerator.check_trigger()
    accelerator.wait_for_everyone()
    accelerator.save_model(model, out)
    return model, {"eval_loss": losses}


def accelerate_by_hand_script(
    worker: Any, out: Path, examples: int, sums: bool = False, steps_of_all: int = 0
) -> tuple[Any, Any]:
    """Manual accumulation whose first step has a single backward pass. A loss that `sums` is a fault."""
    accelerator = Accelerator(worker, cpu=True, split_batches=True) if worker else accelerate.Accelerator(cpu=True)
    model = gpt()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    length = steps_of_all // accelerator.num_processes or 6 * accelerator.num_processes
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, length)
    model, optimizer, data, scheduler = accelerator.prepare(model, optimizer, loader(6, examples, False), scheduler)
    for _ in range(2):
        for index, batch in enumerate(data):
            accelerator.backward(model(**batch).loss * (len(batch["labels"]) if sums else 1 / 2))
            if index % 2 == 0:
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
    return model, {"learning_rate": scheduler.get_last_lr()}


class LanguageModel(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.gpt = gpt()

    def training_step(self, batch: Any, index: int) -> torch.Tensor:
        self.log("share", 1.0 / self.trainer.world_size, sync_dist=True, reduce_fx="sum")
        return self.gpt(**batch).loss

    def validation_step(self, batch: Any, index: int) -> None:
        self.log("eval_loss", self.gpt(**batch).loss)
        self.log("examples", float(len(batch["labels"])), sync_dist=True, reduce_fx="sum")
        self.log("error", abs(self.current_epoch - 1.0))

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.AdamW(self.parameters(), lr=0.01, eps=1e-3)
        scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.1, self.trainer.estimated_stepping_batches)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


class ScalingOnly(MixedPrecision):
    """Loss scaling in float32, whose results can be compared closely. The first scale overflows."""

    def __init__(self) -> None:
        super().__init__("16-mixed", "cpu", torch.amp.GradScaler("cpu", init_scale=2.0**127, backoff_factor=2.0**-120))

    def pre_backward(self, tensor: torch.Tensor, module: Any) -> torch.Tensor:
        return super().pre_backward(tensor * 1024, module)

    def autocast_context_manager(self) -> torch.autocast:
        return torch.autocast("cpu", enabled=False)


def lightning_script(
    worker: Any, out: Path, examples: int, stream: bool = False, scaler: bool = False, **overrides: Any
) -> tuple[Any, Any]:
    model, checkpoint = LanguageModel(), ModelCheckpoint(monitor="error")
    if worker and worker.job.parallel.ranks > 1:
        model.hparams["network"] = model.gpt  # as save_hyperparameters() does with a module among the arguments
    trainer = lightning.Trainer(
        strategy=PacelineStrategy(worker) if worker else "auto",
        accelerator="cpu",
        plugins=[ScalingOnly()] if scaler else None,
        max_epochs=4,
        accumulate_grad_batches=2,
        gradient_clip_val=MAX_NORM,
        logger=CSVLogger(out),
        log_every_n_steps=1,
        callbacks=[checkpoint, EarlyStopping("error", patience=1), LearningRateMonitor()],
        **overrides,
    )
    trainer.fit(model, loader(share(worker), examples, stream), DataLoader(rows(5), 2))
    logs = {"step": trainer.global_step, "share": trainer.callback_metrics["share"].item()}
    assert [name for name in trainer.callback_metrics if name.startswith("lr")] == ["lr-AdamW"]
    return model, logs | trainer.validate(model, DataLoader(rows(5), 2), ckpt_path="best")[0]


class TwoOptimizers(lightning.LightningModule):
    """Manual optimization of a masked regression loss, whose weight the script states."""

    def __init__(self, worker: Any) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layers = torch.nn.Sequential(torch.nn.Embedding(VOCABULARY, 4), torch.nn.Linear(4, 1))
        self.automatic_optimization, self.worker = False, worker

    def training_step(self, batch: Any, index: int) -> None:
        for optimizer in self.optimizers():
            with optimizer.toggle_model():
                errors = self.layers(batch["input_ids"])[batch["labels"] >= 0].square()
                if self.worker:
                    self.worker.weight(len(errors))
                optimizer.zero_grad()
                self.manual_backward(errors.mean())
                optimizer.step()

    def configure_optimizers(self) -> Any:
        return [torch.optim.SGD(layer.parameters(), lr=0.1, momentum=0.5) for layer in self.layers]


class ManualAccumulation(TwoOptimizers):
    """The first optimizer steps after every batch, and the second accumulates two."""

    def training_step(self, batch: Any, index: int) -> None:
        errors = self.layers(batch["input_ids"])[batch["labels"] >= 0].square()
        if self.worker:
            self.worker.weight(len(errors))
        self.manual_backward(errors.mean())
        for optimizer in self.optimizers()[: 2 - index % 2]:
            optimizer.step()
            optimizer.zero_grad()


def manual_script(worker: Any, out: Path, examples: int, accumulates: bool = False) -> tuple[Any, Any]:
    model = ManualAccumulation(worker) if accumulates else TwoOptimizers(worker)
    strategy = PacelineStrategy(worker, split_batches=True) if worker else "auto"
    trainer = lightning.Trainer(strategy=strategy, accelerator="cpu", max_epochs=2, logger=False, default_root_dir=out)
    trainer.fit(model, loader(6, examples, stream=False))
    return model, {"step": trainer.global_step}


SCRIPTS = {
    "manual": manual_script,
    "trainer": trainer_script,
    "accelerate": accelerate_script,
    "accelerate_by_hand": accelerate_by_hand_script,
    "lightning": lightning_script,
}


def train(worker: Any) -> None:
    """Run a script. Each worker has its own output folder, as on separate hosts, and reports its final state."""
    options = dict(worker.args)
    script, folder = SCRIPTS[options.pop("script")], Path(options.pop("folder"))
    model, logs = script(worker, folder / f"out-{worker.rank}", **options)
    assert not any(isinstance(each, torch.nn.parallel.DistributedDataParallel) for each in model.modules())
    torch.save((model.state_dict(), logs), folder / f"result-{worker.rank}.pt")


# Scripts that are interrupted and resumed. In this file, they share its preloaded imports.

EXAMPLES = 43
"""An epoch has 8 batches for each worker, and 4 steps."""


def augment(examples: list[Any]) -> Any:
    batch = default_collate(examples)
    batch["input_ids"][:, 0] = torch.randint(VOCABULARY, (len(examples),))
    return batch


def stateful_stream(worker: Any) -> Any:
    """A Hugging Face stream, which has a `state_dict`. It logs the number of each row that it reads."""

    def read(row: Any, index: int) -> Any:
        with Path(worker.args["folder"], f"read-{worker.rank}").open("a") as log:
            print(index, file=log)
        return row

    table = datasets.Dataset.from_list(rows(EXAMPLES))
    return table.to_iterable_dataset().map(read, with_indices=True).with_format("torch")


def augmented(worker: Any) -> DataLoader:
    if worker.args["stream"] == "stateful":
        return DataLoader(stateful_stream(worker), 3, collate_fn=augment)
    if worker.args["stream"]:
        return DataLoader(Stream(EXAMPLES), 3, collate_fn=augment)
    return DataLoader(rows(EXAMPLES), 3, True, collate_fn=augment, generator=torch.Generator().manual_seed(1))


def after_step(worker: Any, step: int) -> None:
    mark = Path(worker.job.runs, "was-killed")
    if (worker.rank, step) == (1, worker.args.get("kill_at")) and not mark.exists():
        mark.touch()
        os.kill(os.getpid(), signal.SIGKILL)
    if step in worker.args["stops"]:
        from tests.support.models import wait_for  # not importable when torchrun runs this file

        os.kill(os.getpid(), signal.SIGTERM)
        wait_for(lambda: worker._context.state.checkpointer.is_due)
        worker.all_gather("signalled")


class Steps(TrainerCallback):
    def __init__(self, worker: Any) -> None:
        self.worker, self.seen = worker, []

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self.seen.append((state.global_step, torch.rand(1).item()))
        after_step(self.worker, state.global_step)


def with_trainer(worker: Any, out: Path) -> tuple[Any, Any]:
    args = TrainingArguments(
        str(out),
        per_device_train_batch_size=3,
        gradient_accumulation_steps=2,
        max_steps=30,
        learning_rate=0.01,
        warmup_steps=3,
        logging_steps=3,
        eval_strategy="epoch",
        save_strategy="epoch",
        eval_on_start=True,
        load_best_model_at_end=True,
        metric_for_best_model="score",
        use_cpu=True,
    )
    trainer = distributed(Trainer, worker)(
        gpt(),
        args,
        augment,
        train_dataset=augmented(worker).dataset,
        eval_dataset=rows(2),
        compute_metrics=lambda _: {"score": -abs(trainer.state.global_step - 4)},
        callbacks=[EarlyStoppingCallback(4), Steps(worker)],
    )
    loss = trainer.train().training_loss
    assert {type(entry["eval_score"]) for entry in trainer.state.log_history if "eval_score" in entry} == {int}
    names = ("loss", "eval_loss", "learning_rate", "epoch", "step")
    history = [[entry.get(name) for name in names] for entry in trainer.state.log_history]
    return trainer.model, [loss, history, trainer.pop_callback(Steps).seen]


class StatefulModule(LanguageModel):
    def __init__(self) -> None:
        super().__init__()
        self.total, self.seen, self.hooked = SumMetric(), [], bytearray()
        self.average = MeanMetric()

    def training_step(self, batch: Any, index: int) -> torch.Tensor:
        loss = self.gpt(**batch).loss * (1 + torch.rand(()))
        self.log("mean", loss, on_step=False, on_epoch=True, sync_dist=True, batch_size=3)
        self.total.update(loss.detach())
        self.average.update(loss.detach())
        self.log("average", self.average, on_step=False, on_epoch=True)
        self.hooked.append(index)
        return loss

    def on_train_batch_end(self, outputs: Any, batch: Any, index: int) -> None:
        if index % 2:
            after_step(self.trainer.strategy.worker, self.global_step)

    def on_train_epoch_end(self) -> None:
        self.seen.append({name: value.item() for name, value in self.trainer.callback_metrics.items()})

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        checkpoint["hooked"] = list(self.hooked)

    def on_load_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        self.hooked = bytearray(checkpoint["hooked"])


def with_lightning(worker: Any, out: Path) -> tuple[Any, Any]:
    model, saver = StatefulModule(), ModelCheckpoint(monitor="error")
    trainer = lightning.Trainer(
        strategy=PacelineStrategy(worker),
        accelerator="cpu",
        max_steps=18 if worker.args["stream"] else 30,
        accumulate_grad_batches=2,
        logger=CSVLogger(out),
        callbacks=[saver, EarlyStopping("error", patience=3)],
    )
    trainer.fit(model, augmented(worker), DataLoader(rows(2), 2))
    best = Path(saver.best_model_path).name
    return model, [trainer.global_step, best, model.seen, list(model.hooked), model.total.compute().item()]


def with_accelerate(worker: Any, out: Path) -> tuple[Any, Any]:
    accelerator, model = Accelerator(worker, cpu=True, gradient_accumulation_steps=2), gpt()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, augmented(worker), scheduler)
    next(iter(loader))
    epochs = []
    for epoch in worker.epochs(5) if worker.args["stream"] else range(5):
        for batch in loader:
            with accelerator.accumulate(model):
                accelerator.backward(model(**batch).loss * (1 + torch.rand(())))
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            if accelerator.sync_gradients:
                epochs.append(epoch)
                for layer in model.modules() if len(epochs) == 1 else ():
                    if isinstance(layer, torch.nn.Dropout):
                        layer.p = 0.3
                after_step(worker, len(epochs))
    return model, epochs


RESUMABLE = {"trainer": with_trainer, "lightning": with_lightning, "accelerate": with_accelerate}


def train_resumable(worker: Any) -> None:
    folder = Path(worker.args["folder"])
    model, logs = RESUMABLE[worker.args["script"]](worker, folder / f"out-{worker.rank}")
    torch.save((model.state_dict(), logs), folder / f"result-{worker.rank}.pt")


if __name__ == "__main__":
    train(paceline.join(**json.loads(sys.argv[1])))
