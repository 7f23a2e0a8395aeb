"""An ordinary Trainer script, which does not mention paceline: LoRA on a small Llama, with one row in a batch.

    python examples/trainer.py
    paceline run --machines 2 -- python examples/trainer.py

It downloads nothing, so the base model has random weights. The text is the source of Python's `argparse`, byte by byte.
"""

import argparse
from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments, set_seed

LENGTH = 256


def main(output: str, steps: int) -> None:
    set_seed(0)
    text = torch.tensor(list(Path(argparse.__file__).read_bytes()))
    rows = [{"input_ids": row, "labels": row} for row in text.unfold(0, LENGTH, LENGTH)]
    sizes = {"hidden_size": 384, "intermediate_size": 1024, "num_hidden_layers": 4, "num_attention_heads": 6}
    base = LlamaForCausalLM(LlamaConfig(vocab_size=256, **sizes))
    model = get_peft_model(base, LoraConfig(task_type="CAUSAL_LM", r=4, target_modules="all-linear"))
    arguments = TrainingArguments(
        output,
        per_device_train_batch_size=1,
        gradient_accumulation_steps=8,
        max_steps=steps,
        learning_rate=2e-3,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
        dataloader_pin_memory=False,
    )
    trainer = Trainer(model, arguments, train_dataset=rows)
    trainer.save_metrics("train", trainer.train().metrics)
    trainer.save_model()


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--output", default="runs/adapter")
    parser.add_argument("--steps", type=int, default=24)
    main(**vars(parser.parse_args()))
