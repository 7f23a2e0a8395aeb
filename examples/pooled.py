"""Fine-tune SmolLM2-135M with SFTTrainer and LoRA on two machines behind a slow link, and in one plain process.

    pip install -c constraints.txt ".[huggingface]" trl
    python -m examples.pooled

A step is 8 passes over one row of 256 tokens, and the machines choose how to share it. The text is the source of four
modules of Python's standard library. The first run downloads the model (270 MB). The two machines are processes on this
host with one thread each, and the link between them (100 Mbit/s, 20 ms) is emulated without root. To use real machines
instead, run this on the first, and then run the `paceline join` command that it prints on both:

    paceline serve examples/pooled.py:train --machines 2 --listen 0.0.0.0:7000 --args.steps 100
"""

import itertools
import json
import multiprocessing
import os
import statistics
import sysconfig
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import torch
from datasets import Dataset
from peft import LoraConfig
from transformers import AutoModelForCausalLM, AutoTokenizer, PreTrainedTokenizerBase, TrainerCallback
from trl import SFTConfig, SFTTrainer

import paceline
from paceline.integrations.huggingface import distributed

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
MODULES = ("argparse", "_pydecimal", "tarfile", "turtle")
STEPS, PASSES, TOKENS = 4, 8, 256


def passages(tokenizer: PreTrainedTokenizerBase, count: int) -> Dataset:
    """Return `count` random passages of `TOKENS` tokens."""
    text = "".join(Path(sysconfig.get_path("stdlib"), f"{name}.py").read_text("utf-8") for name in MODULES)
    windows = torch.tensor(tokenizer(text, verbose=False).input_ids).unfold(0, TOKENS, 1)
    return Dataset.from_dict({"input_ids": windows[torch.randint(len(windows), (count,))].tolist()})


class Progress(TrainerCallback):
    """Records when training begins, and the end and the loss of each step."""

    def on_train_begin(self, *_: Any, **__: Any) -> None:
        self.times_s, self.losses = [time.perf_counter()], []

    def on_log(self, *_: Any, logs: dict[str, float], **__: Any) -> None:
        if "loss" in logs:
            self.times_s.append(time.perf_counter())
            self.losses.append(logs["loss"])


def fine_tune(steps: int, worker: paceline.Worker | None = None, name: str = MODEL) -> dict[str, float]:
    """Train on the machines of `worker`, or in one plain process. Return the median step time and the last loss."""
    torch.manual_seed(0)
    tokenizer, progress = AutoTokenizer.from_pretrained(name), Progress()
    trainer_class = distributed(SFTTrainer, worker) if worker else SFTTrainer  # Nothing else differs.
    with tempfile.TemporaryDirectory() as folder:
        args = SFTConfig(
            folder,
            max_steps=steps,
            per_device_train_batch_size=1,
            gradient_accumulation_steps=PASSES,
            train_sampling_strategy="sequential",  # The passages are random already, and both runs get the same order.
            learning_rate=2e-4,
            gradient_checkpointing=False,
            bf16=False,
            use_cpu=worker is None or worker.device.type == "cpu",
            logging_steps=1,
            save_strategy="no",
        )
        trainer = trainer_class(
            AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32),
            args,
            train_dataset=passages(tokenizer, steps * PASSES),
            processing_class=tokenizer,
            peft_config=LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=16, target_modules="all-linear"),
            callbacks=[progress],
        )
        trainer.train()
    seconds = [end - start for start, end in itertools.pairwise(progress.times_s)]
    return {"step_s": statistics.median(seconds[1:] or seconds), "loss": progress.losses[-1]}  # One step is warm-up.


def train(worker: paceline.Worker) -> None:
    report = fine_tune(worker.args.get("steps", STEPS), worker, worker.args.get("model", MODEL))
    if worker.process_rank == 0 and "report" in worker.args:
        Path(worker.args["report"]).write_text(json.dumps(report))


def main() -> None:
    # Both runs use the CPU, and keep freed memory instead of faulting it in again at every step.
    os.environ.update(PACELINE_DEVICE="cpu", MALLOC_MMAP_MAX_="0", MALLOC_TRIM_THRESHOLD_=str(2**31 - 1))
    print(f"Training for {STEPS} steps in one plain process, and then on two machines.", flush=True)
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), torch.set_num_threads, (1,)) as pool:
        alone = pool.submit(fine_tune, STEPS).result(timeout=3600)
    with tempfile.TemporaryDirectory() as folder:
        report = Path(folder, "report.json")
        paceline.launch(train, machines=2, network="100mbit 20ms", threads=1, args={"report": str(report)})
        pooled = json.loads(report.read_text())

    print(f"\n{'':12} {'step':>8} {'last loss':>10}")
    for name, each in (("one process", alone), ("two machines", pooled)):
        print(f"{name:12} {each['step_s']:6.2f} s {each['loss']:10.5f}")
    print(f"Two machines are {alone['step_s'] / pooled['step_s']:.2f} times as fast as one process.")


if __name__ == "__main__":
    main()
