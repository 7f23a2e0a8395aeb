"""The training job of `scaling_gpt`. One loop serves a plain process, DDP and paceline.

`python -m benchmarks.scaling_jobs RECIPE WEIGHTS` trains without paceline, on two ranks if RANK is set.
SYNCHRONIZE then says how: "powersgd", or the number of steps between two averages of post-local SGD.
"""

import json
import os
import sys
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from safetensors.torch import save_file
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

POWERSGD_RANK = 8


class Recipe(NamedTuple):
    """One pass over `examples` in all, in batches of `batch` on each machine."""

    examples: int
    batch: int
    lr: float
    seed: int = 0


class Task(NamedTuple):
    model: nn.Module
    train: tuple[Tensor, ...]
    held_out: tuple[Tensor, ...]
    loss_of: Callable[..., Tensor]


def task_of(recipe: Recipe) -> Task:
    """Return the byte-level GPT of `examples.bytes_lm` with random weights, and its data."""
    from examples import bytes_lm

    torch.manual_seed(recipe.seed)
    train, held_out = bytes_lm.data(6.0, 64)
    if len(train) < recipe.examples:
        raise ValueError(f"The data has {len(train)} examples, and {recipe.examples} are needed.")
    model = bytes_lm.GPT(64, 128, 2, 4)
    return Task(model, train[torch.randperm(len(train))[: recipe.examples]], held_out[::4], bytes_lm.loss_of)


def fit(recipe: Recipe, worker: Any = None, rank: int | None = None) -> nn.Module:
    """Train with fused AdamW, clipping, and a learning rate that warms up for a tenth of the run and decays to zero."""
    task = task_of(recipe)
    model, tensors = task.model, task.train
    method = "" if rank is None else os.environ["SYNCHRONIZE"]
    if rank is not None:
        torch.distributed.init_process_group("gloo", init_method=os.environ["DDP_STORE"], rank=rank, world_size=2)
        tensors = tuple(tensor[rank::2] for tensor in tensors)
    if method == "powersgd":
        model = _with_powersgd(model)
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


def _with_powersgd(model: nn.Module) -> nn.Module:
    from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook as power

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
