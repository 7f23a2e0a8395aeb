"""Train a tiny Llama with each Hugging Face library, with or without paceline, on the same global batches."""

import os
import signal
import time
from pathlib import Path

import accelerate
import datasets
import torch
from peft import LoraConfig, get_peft_model
from tokenizers import Tokenizer, models, pre_tokenizers
from torch.utils.data import DataLoader, IterableDataset
from transformers import (
    LlamaConfig,
    LlamaForCausalLM,
    PreTrainedTokenizerFast,
    Trainer,
    TrainerCallback,
    TrainingArguments,
)
from trl import DPOConfig, DPOTrainer, SFTConfig, SFTTrainer

from paceline.integrations.huggingface import Accelerator, distributed

WORDS, LENGTH, BATCH = 20, 8, 4
EXAMPLES = 25
"""An epoch has four steps, and its last batch has nothing for the second worker."""


def llama(has_adapter):
    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=WORDS, tie_word_embeddings=True, initializer_range=0.2, **sizes))
    return get_peft_model(model, LoraConfig(r=2, task_type="CAUSAL_LM")) if has_adapter else model


def rows(count):
    generator = torch.Generator().manual_seed(count)
    ids = torch.randint(2, WORDS, (count, LENGTH), generator=generator)
    is_padding = torch.arange(LENGTH) >= torch.randint(3, LENGTH + 1, (count, 1), generator=generator)
    return [{"input_ids": x, "labels": y} for x, y in zip(ids, ids.masked_fill(is_padding, -100), strict=True)]


class Stream(IterableDataset):
    def __iter__(self):
        return iter(rows(EXAMPLES))


def texts(count, kind):
    lines = ["".join(f" {word}" for word in row["labels"].tolist() if word >= 0) for row in rows(count)]
    pairs = {"prompt": ["2 3"] * count, "chosen": lines, "rejected": lines[1:] + lines[:1]}
    return datasets.Dataset.from_dict(pairs if kind == "dpo" else {"text": lines})


class Interrupt(TrainerCallback):
    """Ask the launcher to stop in the second epoch, and slow down so that it does before training ends."""

    delay_s = 0

    def on_step_end(self, args, state, control, **_):
        if state.global_step == 5 and state.is_world_process_zero:
            os.kill(int(os.environ["LAUNCHER"]), signal.SIGTERM)
            self.delay_s = 1
        time.sleep(self.delay_s)


def with_trainer(worker, out, kind, checkpoint=None):
    trainer_class, arguments, settings = {
        "trainer": (Trainer, TrainingArguments, {"label_smoothing_factor": 0.1}),
        "stream": (Trainer, TrainingArguments, {"max_steps": 7}),
        "sft": (SFTTrainer, SFTConfig, {}),
        "dpo": (DPOTrainer, DPOConfig, {"precompute_ref_log_probs": not worker or worker.data_world > 1}),
    }[kind]
    args = arguments(
        str(out),
        per_device_train_batch_size=BATCH // (worker.data_world if worker else 1),
        per_device_eval_batch_size=2,
        gradient_accumulation_steps=2,
        num_train_epochs=3,
        learning_rate=0.01,
        adam_epsilon=1e-3,  # The default magnifies the rounding noise of gradients that should be 0.
        eval_strategy="epoch",
        save_steps=5,
        use_cpu=True,
        bf16=False,
        report_to=[],
        **settings,
    )
    given = {"train_dataset": rows(EXAMPLES), "eval_dataset": rows(5)}
    if kind == "stream":
        given["train_dataset"] = Stream()
    elif kind != "trainer":
        words = Tokenizer(models.WordLevel({str(word): word for word in range(WORDS)}, "0"))
        words.pre_tokenizer = pre_tokenizers.Whitespace()
        given = {"train_dataset": texts(EXAMPLES, kind), "eval_dataset": texts(5, kind)}
        given["processing_class"] = PreTrainedTokenizerFast(tokenizer_object=words, pad_token="0", eos_token="1")
    if worker:
        trainer_class = distributed(trainer_class, worker)
        given["callbacks"] = [Interrupt()] if any(worker.job.saves) else []
    trainer = trainer_class(model=llama(has_adapter=kind != "trainer"), args=args, **given)
    trainer.train(checkpoint)
    trainer.save_model()
    return [entry["eval_loss"] for entry in trainer.state.log_history if "eval_loss" in entry]


def with_accelerate(worker, out):
    settings = {"gradient_accumulation_steps": 2, "cpu": True}
    accelerator = Accelerator(worker, split_batches=True, **settings) if worker else accelerate.Accelerator(**settings)
    model = llama(has_adapter=True)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, eps=1e-3)
    loaders = DataLoader(rows(EXAMPLES), BATCH), DataLoader(rows(5), 2)
    model, optimizer, training, held_out = accelerator.prepare(model, optimizer, *loaders)
    values = []
    for _ in range(2):
        for batch in training:
            with accelerator.accumulate(model):
                accelerator.backward(model(**batch).loss)
                optimizer.step()
                optimizer.zero_grad()
        for batch in held_out:
            with torch.no_grad():
                states = torch.stack(model(**batch, output_hidden_states=True).hidden_states, dim=1)
            values += accelerator.gather_for_metrics(states.mean((2, 3))).flatten().tolist()
        accelerator.save_state(str(out / "state"))
        accelerator.load_state(str(out / "state"))
    model.save_pretrained(out, is_main_process=accelerator.is_main_process)
    return values


def run(worker, out, kind, **options):
    """Save the model and the results of the evaluations in the folder `out`."""
    out = Path(out)
    values = with_accelerate(worker, out) if kind == "accelerate" else with_trainer(worker, out, kind, **options)
    if not worker or worker.rank == worker.process_rank == 0:
        torch.save(torch.tensor(values), out / "evaluations.pt")


def train(worker):
    run(worker, **worker.args)
