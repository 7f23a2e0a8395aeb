"""Habits of public training scripts: `torch.nn`'s transformer, direct calls of `forward`, and custom exporters."""

import pytest
import torch
from torch import nn

from paceline.model.passes.precision import apply_autocast
from tests.support.ranks import run_ranks
from tests.support.tensor_parallel import compare_training, split

pytestmark = pytest.mark.filterwarnings("ignore:The PyTorch API of nested tensors")
PADDING = torch.arange(5) >= torch.tensor([[4], [2], [3]])


def encoder():
    torch.manual_seed(0)
    return nn.TransformerEncoder(nn.TransformerEncoderLayer(8, 2, 32, dropout=0.0, batch_first=True), 2)


@torch.no_grad()
def evaluate(model):
    x = torch.arange(120.0).sin().view(3, 5, 8)
    return [model.eval()(x, src_key_padding_mask=mask) for mask in (PADDING, None)]


def direct_loss(model):
    return model.forward(torch.randn(3, 5, 8, dtype=torch.float64)).sin().mean()


class Attention(nn.Module):
    def __init__(self):
        super().__init__()
        self.n_local_heads = 2
        self.wq, self.wk, self.wv, self.wo = (nn.Linear(8, 8) for _ in range(4))

    def forward(self, x):
        qkv = (each(x).unflatten(-1, (self.n_local_heads, 4)).transpose(1, 2) for each in (self.wq, self.wk, self.wv))
        return self.wo(nn.functional.scaled_dot_product_attention(*qkv).transpose(1, 2).flatten(2))


def test_an_encoder_evaluates_in_mixed_precision():
    model = encoder()
    apply_autocast(model, "bf16")
    torch.testing.assert_close(evaluate(model), evaluate(encoder()), atol=0.05, rtol=0)
    assert torch.backends.mha.get_fastpath_enabled()


def test_tensor_parallelism_with_an_encoder_and_direct_calls():
    def check(mesh):
        model = encoder()
        assert "layers.1.linear2.weight" in split(model, mesh)
        torch.testing.assert_close(evaluate(model), evaluate(encoder()))
        needs_fallback = nn.Sequential(nn.Linear(8, 16), nn.Softmax(-1), nn.Linear(16, 8))
        for model in (encoder(), Attention(), needs_fallback):
            assert compare_training(mesh, model, direct_loss)[0] < 1e-12

    run_ranks({"tensor": 2}, check)
