"""The pairing and the arithmetic of `python -m benchmarks compressed_loss`, on a task that needs no download."""

from types import SimpleNamespace

import pytest
import torch
from torch import Tensor, nn

from benchmarks.compressed_loss.comparison import LABELS, compare
from benchmarks.compressed_loss.tasks import Examples, Task
from benchmarks.compressed_loss.training import EXACT, Losses, Sender, fine_tune


class Classifier(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Dropout(0.1), nn.Linear(100, 4))

    def forward(self, features: Tensor, labels: Tensor) -> SimpleNamespace:
        return SimpleNamespace(loss=nn.functional.cross_entropy(self.layers(features), labels))


def examples() -> Examples:
    features = torch.randn(300, 100, generator=torch.Generator().manual_seed(0))
    return {"features": features, "labels": features[:, :4].argmax(1)}


TASK = Task("a linear classifier", Classifier, examples, held_out=50, rows=8, learning_rate=0.02)


def test_runs_with_one_seed_differ_only_by_their_codec() -> None:
    exact = fine_tune(TASK, EXACT, seed=0, steps=30)
    assert exact.after < exact.before
    assert fine_tune(TASK, EXACT, seed=0, steps=30) == exact
    assert fine_tune(TASK, EXACT, seed=1, steps=30).before != exact.before
    compressed = fine_tune(TASK, "int8", seed=0, steps=30)
    assert compressed.before == exact.before
    assert compressed.after != exact.after
    assert compressed.after == pytest.approx(exact.after, rel=1e-3)


@pytest.mark.parametrize("codec", [codec for codec in LABELS if codec != EXACT])
def test_a_sender_keeps_what_it_has_not_sent(codec: str) -> None:
    gradients = torch.randn(3, 30, 50, generator=torch.Generator().manual_seed(0))
    sender = Sender(codec)
    sent = torch.stack([sender.transmit(0, gradient) for gradient in gradients])
    assert not torch.equal(sent, gradients)
    [residual] = sender.residuals.state_dict()["residuals"]
    torch.testing.assert_close(sent.sum(0) + residual.view(30, 50), gradients.sum(0), atol=0.05, rtol=0)


def test_the_lost_share_compares_runs_with_the_same_seed() -> None:
    runs = {
        EXACT: [Losses(4, 3), Losses(4, 2), Losses(5, 1)],
        "int4": [Losses(4, 3.01), Losses(4, 1.98), Losses(5, 1.08)],
        "int2": [Losses(4, 3.04), Losses(4, 2.08), Losses(5, 1.16)],
    }
    four_bits, two_bits = compare("LoRA", runs)
    assert (four_bits["ratio"], four_bits["spread"], four_bits["passed"]) == (1, [-1, 2], True)
    assert (two_bits["ratio"], two_bits["passed"]) == (4, False)
    assert "4 bits: 3.0100, 1.9800, 1.0800" in four_bits["how"]


def test_a_task_that_does_not_improve_has_no_result() -> None:
    with pytest.raises(ValueError, match="did not improve"):
        list(compare("LoRA", {EXACT: [Losses(3, 4)], "int4": [Losses(3, 5)]}))
