"""The ordinary Trainer program that every side runs. It never imports paceline.

The machines of a run share one command, so what differs between them is in the environment: GPU_SPEED is the relative
speed of this machine's GPU, and STEP_REPORT is the file for its step times.
"""

import argparse
import itertools
import json
import os
import time
from pathlib import Path
from typing import Any

import peft
import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments

from benchmarks.paced.ddp_hooks import HOOKS
from benchmarks.paced.jobs import SCENARIOS, Job
from benchmarks.paced.model import VOCABULARY, PacedModel

DATASET_STEPS = 256
"""The length of an epoch. It is fixed, so that runs of different lengths shuffle their rows alike."""


class StepTimer(TrainerCallback):
    """Records when training begins and when each step ends."""

    def __init__(self) -> None:
        self.times_s: list[float] = []

    def on_train_begin(self, *_: Any, **__: Any) -> None:
        self.times_s.append(time.monotonic())

    def on_step_end(self, *_: Any, **__: Any) -> None:
        self.times_s.append(time.monotonic())


class HookInstaller(TrainerCallback):
    """Registers one of `HOOKS` once the trainer has wrapped its model in DDP."""

    def __init__(self, trainer: Trainer, hook: str) -> None:
        self.trainer = trainer
        self.hook = hook

    def on_train_begin(self, *_: Any, **__: Any) -> None:
        HOOKS[self.hook](self.trainer.model_wrapped)


def build_model(job: Job, speed: float = 1.0) -> torch.nn.Module:
    """Return the stand-in for a published job, or a real Llama with LoRA for a job without a published time."""
    if job.step_s:
        return PacedModel(job, speed)
    config = LlamaConfig(
        vocab_size=VOCABULARY,
        hidden_size=job.width,
        intermediate_size=2 * job.width,
        num_hidden_layers=job.layers,
        num_attention_heads=2,
    )
    lora = peft.LoraConfig(r=2, target_modules="all-linear", task_type="CAUSAL_LM")
    return peft.get_peft_model(LlamaForCausalLM(config), lora)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("scenario", choices=SCENARIOS)
    for flag in "--steps", "--logging-steps", "--rows", "--passes", "--bucket-mb":
        parser.add_argument(flag, type=int, required=True)
    parser.add_argument("--ddp-hook", choices=HOOKS)
    options = parser.parse_args()
    job = SCENARIOS[options.scenario].job

    torch.manual_seed(0)
    model = build_model(job, float(os.environ["GPU_SPEED"]))
    tokens = torch.randint(VOCABULARY, (DATASET_STEPS * job.passes * job.rows, job.tokens))
    dataset = [{"input_ids": row, "labels": row} for row in tokens]
    arguments = TrainingArguments(
        output_dir="out",
        max_steps=options.steps,
        per_device_train_batch_size=options.rows,
        gradient_accumulation_steps=options.passes,
        optim="adamw_torch_fused",
        learning_rate=0.01 if job.step_s else 0.001,
        lr_scheduler_type="constant",
        logging_steps=options.logging_steps,
        ddp_bucket_cap_mb=options.bucket_mb,
        ddp_find_unused_parameters=False,
        ddp_broadcast_buffers=False,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
        use_cpu=True,
    )
    timer = StepTimer()
    trainer = Trainer(model, arguments, train_dataset=dataset, callbacks=[timer])
    if options.ddp_hook:
        trainer.add_callback(HookInstaller(trainer, options.ddp_hook))
    trainer.train()

    logged = trainer.state.log_history[0]
    report = {
        "began_s": timer.times_s[0],
        "steps_s": [end_s - start_s for start_s, end_s in itertools.pairwise(timer.times_s)],
        "loss": logged["loss"],
        "gradient_norm": logged["grad_norm"],
    }
    Path(os.environ["STEP_REPORT"]).write_text(json.dumps(report))


if __name__ == "__main__":
    main()
