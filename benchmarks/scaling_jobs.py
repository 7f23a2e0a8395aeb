"""The training jobs of the `scaling` benchmark. One loop serves a plain process, DDP and paceline.

`python -m benchmarks.scaling_jobs RECIPE WEIGHTS` trains without paceline, on two ranks if RANK is set.
SYNCHRONIZE then says how: "ddp", "powersgd", or the number of steps between two averages of post-local SGD.
"""

from __future__ import annotations

import json
import os
import sys
import sysconfig
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import torch
from safetensors.torch import save_file
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

MINILM, MODULES = "sentence-transformers/all-MiniLM-L6-v2", 32
POWERSGD_RANK = 8


class Recipe(NamedTuple):
    """One pass over `examples` in all, in batches of `batch` on each machine."""

    task: str
    examples: int
    batch: int
    lr: float
    seed: int = 0


class Task(NamedTuple):
    model: nn.Module
    train: tuple[Tensor, ...]
    held_out: tuple[Tensor, ...]
    loss_of: Callable[..., Tensor]


def lora(examples: int) -> Task:
    """The job of `examples.finetune`."""
    from examples import finetune

    train, held_out = finetune.source_tokens(128, examples, 32)
    return Task(finetune.build(), (train,), (held_out,), finetune.loss_of)


def gpt(examples: int) -> Task:
    """The byte-level GPT of `examples.bytes_lm`, from scratch."""
    from examples import bytes_lm

    train, held_out = bytes_lm.data(6.0, 64)
    model = bytes_lm.GPT(64, 128, 2, 4)
    return Task(model, train[torch.randperm(len(train))[:examples]], held_out[::4], bytes_lm.loss_of)


def minilm(examples: int) -> Task:
    """Fine-tune all of MiniLM to tell which large module of the standard library a passage is from."""
    from transformers import AutoModelForSequenceClassification, AutoTokenizer

    paths = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"), key=lambda path: (path.stat().st_size, path))
    texts = [" ".join(path.read_text("utf-8").split()) for path in paths[-MODULES:]]
    rows = [(text[at : at + 100], label) for label, text in enumerate(texts) for at in range(0, len(text), 100)]
    order = torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))[: 1024 + examples]
    passages, labels = zip(*(rows[index] for index in order.tolist()), strict=True)
    tokenizer = AutoTokenizer.from_pretrained(MINILM)
    tokens = tokenizer(list(passages), truncation=True, padding=True, max_length=32, return_tensors="pt")
    data = TensorDataset(tokens.input_ids, tokens.attention_mask, torch.tensor(labels))
    model = AutoModelForSequenceClassification.from_pretrained(MINILM, num_labels=MODULES).train()
    return Task(model, data[1024:], data[:1024], lambda model, ids, mask, labels: model(ids, mask, labels=labels).loss)


def task_of(recipe: Recipe) -> Task:
    torch.manual_seed(recipe.seed)
    task = {"lora": lora, "gpt": gpt, "minilm": minilm}[recipe.task](recipe.examples)
    if len(task.train[0]) < recipe.examples:
        raise ValueError(f"{recipe.task} has {len(task.train[0])} examples, and {recipe.examples} are needed")
    return task


def fit(recipe: Recipe, worker: Any = None, rank: int | None = None) -> nn.Module:
    """Train with fused AdamW, clipping, and a learning rate that warms up for a tenth of the run and decays to zero."""
    task = task_of(recipe)
    model, tensors = task.model, task.train
    method = "" if rank is None else os.environ["SYNCHRONIZE"]
    if rank is not None:
        torch.distributed.init_process_group("gloo", init_method=os.environ["DDP_STORE"], rank=rank, world_size=2)
        tensors = tuple(tensor[rank::2] for tensor in tensors)
    if method in ("ddp", "powersgd"):
        model = _with_ddp(model, compresses=method == "powersgd")
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.AdamW(trained, lr=recipe.lr, betas=(0.9, 0.95), weight_decay=0.1, fused=True)
    if method.isdigit():
        optimizer = _with_local_steps(optimizer, int(method))
    loader: Any = DataLoader(TensorDataset(*tensors), batch_size=recipe.batch)
    if worker is not None:
        model, optimizer, loader = worker.prepare(model, optimizer, loader)
    steps = len(loader)
    for _ in range(1) if worker is None else worker.epochs(1):
        for step, batch in enumerate(loader):
            optimizer.param_groups[0]["lr"] = recipe.lr * min((step + 1) / 0.1, (steps - step) / 0.9) / steps
            task.loss_of(model, *batch).backward()
            nn.utils.clip_grad_norm_(trained, 1.0)
            optimizer.step()
            optimizer.zero_grad()
    if method.isdigit():
        _average(trained)
    return task.model


def _with_local_steps(optimizer: torch.optim.Optimizer, period: int) -> Any:
    """Return PyTorch's post-local SGD without a synchronous warm-up. Both ranks have seeded the same weights."""
    from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
    from torch.distributed.optim import PostLocalSGDOptimizer

    return PostLocalSGDOptimizer(optimizer, PeriodicModelAverager(period))


def _average(parameters: list[nn.Parameter]) -> None:
    """Average the steps since the last period's end, as paceline does when a run ends."""
    from torch.distributed.algorithms.model_averaging.utils import average_parameters

    average_parameters(iter(parameters), torch.distributed.group.WORLD)


def _with_ddp(model: nn.Module, compresses: bool) -> nn.Module:
    from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook as power

    if not compresses:
        return nn.parallel.DistributedDataParallel(model, broadcast_buffers=False, init_sync=False)
    wrapped = nn.parallel.DistributedDataParallel(model, bucket_cap_mb=1000)  # Gloo may reorder several buckets
    state = power.PowerSGDState(None, matrix_approximation_rank=POWERSGD_RANK, start_powerSGD_iter=10)
    wrapped.register_comm_hook(state, power.powerSGD_hook)
    return wrapped


def train(worker: Any) -> None:
    fit(Recipe(**worker.args), worker)


@torch.no_grad()
def held_out_loss(recipe: Recipe, weights: dict[str, Tensor]) -> float:
    """Evaluate the task's model with these trained weights."""
    task = task_of(recipe)
    for name, parameter in task.model.eval().named_parameters():
        if parameter.requires_grad:
            parameter.copy_(weights[name])
    batches = DataLoader(TensorDataset(*task.held_out), batch_size=8)
    return sum(task.loss_of(task.model, *batch).item() for batch in batches) / len(batches)


if __name__ == "__main__":
    rank = int(os.environ["RANK"]) if "RANK" in os.environ else None
    result = fit(Recipe(*json.loads(sys.argv[1])), rank=rank)
    if not rank:
        save_file({name: p.detach() for name, p in result.named_parameters() if p.requires_grad}, sys.argv[2])
    if rank is not None:
        torch.distributed.barrier()
        os._exit(0)  # On a busy host, a rank sometimes hangs while it destroys the Gloo group.
