"""A paged optimizer gets paged state back. bitsandbytes pages only on a GPU, so a stand-in keeps its interface."""

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from paceline.model.optimizers.snapshot import restore, snapshot
from paceline.run.launcher.threads import launch_threads


class Registry:
    def __init__(self) -> None:
        self.paged_tensors: list[Tensor] = []


class PagedMomentum(torch.optim.Optimizer):
    is_paged = True

    def __init__(self, parameters: Any) -> None:
        super().__init__(parameters, {"lr": 0.1})
        self.page_mng = Registry()

    def get_state_buffer(self, parameter: Tensor, dtype: torch.dtype) -> Tensor:
        buffer: Any = torch.zeros(parameter.shape, dtype=dtype)
        buffer.is_paged = True
        self.page_mng.paged_tensors.append(buffer)
        return buffer

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        for parameter in self.param_groups[0]["params"]:
            if not (state := self.state[parameter]):
                state["state1"] = self.get_state_buffer(parameter, torch.float32)
            assert getattr(state["state1"], "is_paged", False), "the kernel rejects an ordinary CPU tensor"
            parameter.sub_(state["state1"].mul_(0.5).add_(parameter.grad), alpha=0.1)


def test_a_snapshot_holds_the_state_once_and_restores_it_paged() -> None:
    first, second = (PagedMomentum([nn.Parameter(torch.zeros(1000))]) for _ in range(2))
    first.param_groups[0]["params"][0].grad = torch.ones(1000)
    first.step()
    data = snapshot(first)
    assert len(data) < 5000
    for _ in range(2):
        restore(second, data)
        (buffer,) = second.page_mng.paged_tensors
        assert [state["state1"] is buffer for state in second.state.values()] == [True]
        assert torch.equal(buffer, torch.ones(1000))


@pytest.mark.parametrize("settings", [{"via": "allreduce"}, {"every": 2}], ids=str)
def test_a_resumed_run_equals_an_uninterrupted_one(settings: dict[str, Any], tmp_path: Path) -> None:
    def train(worker: Any) -> None:
        model = nn.Linear(2, 1)
        model, optimizer = worker.prepare(model, PagedMomentum(model.parameters()))
        for _ in worker.steps(worker.args["steps"]):
            model(torch.ones(1, 2)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()

    common = {"workers": 1, "runs": str(tmp_path), "lease_s": 1000.0, "save_every": 2, **settings}
    expected = launch_threads(train, args={"steps": 12}, **common).weights()
    short = launch_threads(train, args={"steps": 8}, **common)
    resumed = launch_threads(train, resume=short.folder, args={"steps": 12}, **common)
    torch.testing.assert_close(resumed.weights(), expected)
