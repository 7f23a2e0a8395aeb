"""In every kind of run, error feedback leaves out the part of a huge gradient that the script has not applied."""

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from paceline.run.launcher.threads import launch_threads

SHAPE = (48, 64)
SPIKE_STEP = 2
STEPS = 6

RUNS: dict[str, dict[str, Any]] = {
    "all-reduce": {"workers": 2, "via": "allreduce", "codec": "4bit"},
    "all-reduce of three": {"workers": 3, "via": "allreduce", "codec": "2bit"},
    "servers": {"workers": 2, "codec": "4bit"},
    "servers with top-k": {"workers": 2, "codec": "topk:25%"},
    "local steps": {"workers": 2, "every": 2, "codec": "4bit"},
    "gossip": {"workers": 2, "via": "gossip:ring", "codec": "4bit"},
}


def gradient(rank: int, step: int) -> Tensor:
    return torch.randn(SHAPE, generator=torch.Generator().manual_seed(100 * rank + step))


def descend(folder: Path, guard: str, spike: float, **settings: Any) -> Tensor:
    """Return the sum of the applied gradients. The first worker's gradient is `spike` times as large in one step."""

    def train(worker: Any) -> None:
        model: Any = nn.ParameterDict({"weight": torch.zeros(SHAPE)})
        model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), 1.0))
        for step in range(STEPS):
            factor = spike if (worker.rank, step) == (0, SPIKE_STEP) else 1.0
            (-factor * model["weight"] * gradient(worker.rank, step)).sum().backward()
            if guard == "norm":
                nn.utils.clip_grad_norm_(model.parameters(), 60.0)
            elif guard == "value":
                nn.utils.clip_grad_value_(model.parameters(), 2.0)
            if guard != "skip" or step != SPIKE_STEP:
                optimizer.step()
            optimizer.zero_grad()

    return launch_threads(train, runs=folder, lease_s=1000.0, **settings).weights()["weight"]


@pytest.mark.parametrize("guard", ["skip", "norm", "value"])
@pytest.mark.parametrize("run", RUNS)
def test_a_spike_moves_the_weights_no_further_than_without_a_codec(tmp_path: Path, run: str, guard: str) -> None:
    exact = descend(tmp_path, guard, 1e4, **RUNS[run] | {"codec": "none"})
    assert (descend(tmp_path, guard, 1e4, **RUNS[run]) - exact).norm() < 0.7 * exact.norm()


def test_servers_get_all_of_a_spike_that_is_not_clipped(tmp_path: Path) -> None:
    exact = descend(tmp_path, "", 1e4, workers=2)
    assert (descend(tmp_path, "", 1e4, **RUNS["servers"]) - exact).norm() < 0.001 * exact.norm()
