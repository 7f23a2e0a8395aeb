"""What the programs in `loops` share: their options, the model, the data and the report of their steps.

The machines of a run share one command, so what differs between them is in the environment: GPU_SPEED is the relative
speed of this machine's GPU, and STEP_REPORT is the file for its step times.
"""

import argparse
import json
import os
import time
from pathlib import Path

import torch
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, RandomSampler

from benchmarks.paced.ddp_hooks import HOOKS
from benchmarks.paced.jobs import SCENARIOS, Job
from benchmarks.paced.model import VOCABULARY, PacedModel

DATASET_STEPS = 256
"""The least length of an epoch. It is fixed, so that runs of different lengths shuffle their rows alike."""
MAX_GRADIENT_NORM = 1.0

Batch = dict[str, Tensor]


class Workload:
    """The model and the data that the command line asks for.

    Attributes:
        mode: "plain" for one process, "ddp" for one of DDP's ranks, or "paceline" for one of paceline's machines.
        hosts: The scenario's number of hosts, also in one process.
        steps: The number of optimizer steps.
        rows: The batch size of a pass in this process.
        passes: The number of passes whose gradients this process accumulates in a step.
    """

    def __init__(self) -> None:
        parser = argparse.ArgumentParser(description="Train the job of one scenario, and report the steps.")
        parser.add_argument("scenario", choices=SCENARIOS)
        parser.add_argument("--mode", choices=("plain", "ddp", "paceline"), required=True)
        for flag in "--hosts", "--steps", "--rows", "--passes", "--bucket-mb":
            parser.add_argument(flag, type=int, required=True)
        parser.add_argument("--ddp-hook", choices=HOOKS)
        options = parser.parse_args()
        self.mode: str = options.mode
        self.hosts: int = options.hosts
        self.steps: int = options.steps
        self.rows: int = options.rows
        self.passes: int = options.passes
        self.bucket_mb: int = options.bucket_mb
        self._ddp_hook: str | None = options.ddp_hook

        job = SCENARIOS[options.scenario].job.divisible_among(self.hosts)
        self.learning_rate = 0.01 if job.step_s else 0.001
        torch.manual_seed(0)
        self.model = build_model(job, float(os.environ["GPU_SPEED"]))
        self.train_set = TokenRows(max(DATASET_STEPS, self.steps) * job.passes * job.rows, job.tokens)
        # The evaluation is short, but has a row for each of DDP's ranks.
        self.eval_set = TokenRows(max(job.rows, self.hosts), job.tokens)

    def optimizer(self) -> torch.optim.Optimizer:
        """Return the optimizer that Trainer would build."""
        trained = [parameter for parameter in self.model.parameters() if parameter.requires_grad]
        return torch.optim.AdamW(trained, self.learning_rate, weight_decay=0.0, fused=True)

    def train_loader(self) -> DataLoader[Batch]:
        """Return a loader that shuffles as DistributedSampler does, so that a step has the same rows on every side."""
        sampler = RandomSampler(self.train_set, generator=torch.Generator().manual_seed(0))
        return DataLoader(self.train_set, self.rows, sampler=sampler)

    def eval_loader(self) -> DataLoader[Batch]:
        return DataLoader(self.eval_set, self.rows)

    def register_ddp_hook(self, model: DistributedDataParallel) -> None:
        """Compress the model's gradients if the command line names one of `HOOKS`."""
        if self._ddp_hook:
            HOOKS[self._ddp_hook](model)


class StepReport:
    """The times and the results of this process's steps. Call `begin`, then `end_step` after each step, then `write`.

    Attributes:
        losses: The mean loss of each step. The loop appends them.
        gradient_norms: The gradient norm of each step, if the loop gets to see it.
    """

    def __init__(self) -> None:
        self.losses: list[float] = []
        self.gradient_norms: list[float] = []
        self._times_s: list[float] = []

    def begin(self) -> None:
        self._times_s = [time.monotonic()]

    def end_step(self) -> None:
        self._times_s.append(time.monotonic())

    def write(self) -> None:
        report = {"times_s": self._times_s, "losses": self.losses, "gradient_norms": self.gradient_norms}
        Path(os.environ["STEP_REPORT"]).write_text(json.dumps(report))


def build_model(job: Job, speed: float = 1.0) -> torch.nn.Module:
    """Return the stand-in for a job with a step time, or a real Llama with LoRA for a job without one."""
    if job.step_s:
        return PacedModel(job, speed)
    # These imports take seconds, which a loop without these libraries should not pay.
    import peft
    from transformers import LlamaConfig, LlamaForCausalLM

    config = LlamaConfig(
        vocab_size=VOCABULARY,
        hidden_size=job.width,
        intermediate_size=2 * job.width,
        num_hidden_layers=job.layers,
        num_attention_heads=2,
    )
    lora = peft.LoraConfig(r=2, target_modules="all-linear", task_type="CAUSAL_LM")
    return peft.get_peft_model(LlamaForCausalLM(config), lora)


class TokenRows(torch.utils.data.Dataset[Batch]):
    """Rows of random tokens, which are their own labels."""

    def __init__(self, count: int, tokens: int) -> None:
        self._tokens = torch.randint(VOCABULARY, (count, tokens))

    def __len__(self) -> int:
        return len(self._tokens)

    def __getitem__(self, index: int) -> Batch:
        return {"input_ids": self._tokens[index], "labels": self._tokens[index]}
