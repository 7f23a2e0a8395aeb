"""Training equals one process for every memory layout, dtype, optimizer kernel and backend."""

import contextlib
import functools
import itertools
import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn, optim

from paceline.run.launcher.threads import launch_threads
from tests.train.test_resume import back_to, numbers

SHAPE = (4, 3, 2, 5)
STEPS = 6
LAYOUTS: dict[str, Callable[[Tensor], Tensor]] = {
    "contiguous": torch.clone,
    "channels_last": lambda values: values.contiguous(memory_format=torch.channels_last),
    "transposed": lambda values: values.transpose(0, 3).contiguous().transpose(0, 3),
    "sliced": lambda values: values.repeat_interleave(2, dim=3)[..., ::2],
}
TOLERANCES = {torch.float64: 1e-6, torch.float32: 1e-5, torch.float16: 5e-3, torch.bfloat16: 3e-2}
OPTIMIZERS: dict[str, Callable[..., optim.Optimizer]] = {
    "sgd": functools.partial(optim.SGD, lr=0.03, momentum=0.8),
    "adamw": functools.partial(optim.AdamW, lr=0.05, betas=(0.8, 0.9), eps=0.1),
    "adagrad": functools.partial(optim.Adagrad, lr=0.1, initial_accumulator_value=0.5),
}
KERNELS = [{}, {"fused": True}, {"foreach": True}]
BACKENDS: dict[str, dict[str, Any]] = {
    "servers": {"workers": 2, "servers": 2},
    "allreduce": {"workers": 2, "via": "allreduce"},
    # These three equal one process only with one worker.
    "shared": {"workers": 1, "via": "shared"},
    "gossip": {"workers": 1, "via": "gossip:complete"},
    "local_steps": {"workers": 1, "every": 2, "outer": "sgd:1.0"},
}


def fit(worker: Any, name: str, seed: int) -> dict[str, Tensor]:
    """Train one parameter of each layout, dtype and kernel; without a worker, by PyTorch's reference kernels."""
    generator = torch.Generator().manual_seed(seed)
    model, groups = nn.ParameterDict(), []
    for layout, dtype, kernel in itertools.product(LAYOUTS, TOLERANCES, KERNELS):
        parameter = nn.Parameter(LAYOUTS[layout]((torch.rand(SHAPE, generator=generator) - 0.5).to(dtype)))
        model["_".join([layout, str(dtype).removeprefix("torch."), *kernel])] = parameter
        groups.append({"params": [parameter], **(kernel if worker else {})})
    optimizer = OPTIMIZERS[name](groups)
    targets = torch.randn(SHAPE, generator=generator) + torch.randn(STEPS * 4, *SHAPE, generator=generator)
    size = 4 // (worker.world * worker.job.accumulate) if worker else 4
    loader = torch.utils.data.DataLoader(targets, batch_size=size)
    if worker:
        model, optimizer, loader = worker.prepare(model, optimizer, loader)
    for target in loader:
        with worker.accumulate() if worker else contextlib.nullcontext():
            sum((p - target).square().mean(0).sum() / 4 for p in model.values()).backward()
            optimizer.step()
            optimizer.zero_grad()
    return model.state_dict()


def assert_close(found: dict[str, Tensor], expected: dict[str, Tensor]) -> None:
    errors = {name: float((found[name] - value).abs().max()) for name, value in expected.items()}
    assert not {name: error for name, error in errors.items() if not error < TOLERANCES[expected[name].dtype]}


@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_whole_and_resumed_runs_equal_one_process(name: str, backend: str, tmp_path: Path) -> None:
    choices = random.Random(f"{name} {backend}")
    train = functools.partial(fit, name=name, seed=choices.randrange(2**31))
    settings = BACKENDS[backend] | {"accumulate": choices.choice([1, 2]), "runs": str(tmp_path)}
    # Gossip has no checkpoints. Shared memory is asynchronous, so its saved momentum may be a step behind the weights.
    if backend not in ("gossip", "shared"):
        settings |= {"save_every": 2, "keep": STEPS}
    expected = train(None)
    run = launch_threads(train, **settings)
    assert_close(run.weights(), expected)
    if "save_every" in settings:
        stopped = back_to(run.folder, numbers(run.folder)[0], tmp_path / "stopped")
        assert_close(launch_threads(train, resume=stopped, **settings).weights(), expected)
