"""Autocast covers every way to call a model, and weights that train are float32."""

import inspect
from dataclasses import dataclass
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint
from torch.utils.flop_counter import FlopCounterMode

from paceline.errors import ModelError
from paceline.model.passes.precision import apply_autocast, widen


@dataclass(frozen=True)
class Output:
    logits: dict[str, Tensor]


class Routed(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.expert, self.router = nn.Linear(4, 4), nn.Linear(4, 4)

    def route(self, x: Tensor) -> Tensor:
        with torch.autocast("cpu", enabled=False):
            gates = self.router(x).softmax(-1)
        return self.expert(self.expert(x).tanh() * gates)

    def forward(self, x: Tensor) -> Output:
        return Output({"main": checkpoint(self.route, x, use_reentrant=False)})


@pytest.mark.parametrize("call", ["plain", "forward", "own checkpoint", "own autocast"])
def test_equals_autocast_by_hand(call: str) -> None:
    plain, model, x = Routed(), Routed(), torch.randn(3, 4)
    with torch.autocast("cpu", torch.bfloat16):
        expected = plain(x).logits["main"].float()
    with torch.autocast("cpu", torch.bfloat16):
        expected = expected + plain.expert(x).float()
    apply_autocast(model, "bf16")
    with torch.autocast("cpu", torch.bfloat16, enabled=call == "own autocast"):
        function = model.forward if call == "forward" else model
        output = checkpoint(model, x, use_reentrant=False) if call == "own checkpoint" else function(x)
    found = output.logits["main"] + model.expert(x)
    (expected.square().sum() + found.square().sum()).backward()
    assert output.logits["main"].dtype == (torch.bfloat16 if call == "own autocast" else torch.float32)
    assert found.equal(expected)
    assert all(p.grad.equal(q.grad) for p, q in zip(model.parameters(), plain.parameters(), strict=True))
    assert inspect.signature(model.forward) == inspect.signature(plain.forward)


@pytest.mark.parametrize(("precision", "frozen_dtype"), [("bf16", torch.bfloat16), ("fp16", torch.float32)])
def test_a_model_loaded_in_bf16(precision: str, frozen_dtype: torch.dtype) -> None:
    model = nn.Sequential(nn.LayerNorm(4), nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 4)).bfloat16()
    model[:2].requires_grad_(False)
    optimizer = torch.optim.Adagrad(model[2:].parameters(), lr=1e-5)
    widen(model, [optimizer], precision)
    apply_autocast(model, precision)
    model(torch.randn(3, 4)).square().sum().backward()
    optimizer.step()
    assert model[1].weight.dtype == frozen_dtype
    assert optimizer.state[model[3].weight]["sum"].dtype == torch.float32
    assert (model[2].weight != 1).all(), "bfloat16 would round this update away"


@pytest.mark.parametrize("is_trained", [True, False])
def test_split_blocks_keep_no_half_weights_and_multiply_once(is_trained: bool) -> None:
    def run(is_split: bool) -> Any:
        torch.manual_seed(0)
        model, x, sizes = nn.Linear(16, 16).requires_grad_(is_trained), torch.randn(2, 3, 16, requires_grad=True), []
        apply_autocast(model, "bf16", [model] if is_split else [])
        saving = torch.autograd.graph.saved_tensors_hooks(lambda t: sizes.append(t.numel()) or t, lambda t: t)
        with saving, FlopCounterMode(display=False) as counter:
            model(x).sum().backward()
        assert (256 in sizes) != is_split
        return x.grad, model.weight.grad, counter.get_total_flops()

    torch.testing.assert_close(run(True), run(False), rtol=0, atol=0)


def test_errors() -> None:
    with pytest.raises(ModelError, match="float64 model"):
        widen(Routed().double(), [], "bf16")
    apply_autocast(model := Routed(), "bf16")
    with pytest.raises(ModelError, match=r"autocast to torch\.float16"), torch.autocast("cpu", torch.float16):
        model(torch.ones(1, 4))
