"""`worker.backward` on unsplit workers."""

import functools
from pathlib import Path

import pytest
import torch
from torch.utils.data import DataLoader

import paceline
from paceline.errors import DataError, ScriptError
from paceline.train.micro_batches import BatchLoss
from tests.split.worker import scripts


def train(worker: paceline.Worker) -> None:
    *prepared, loader = worker.prepare(*scripts.build(), DataLoader(scripts.dataset(), scripts.BATCH // 2))
    sizes = set()
    prepared[0].register_forward_pre_hook(lambda _, inputs: sizes.add(len(inputs[0])))
    for _ in range(scripts.EPOCHS):
        for batch in loader:
            scripts.step(worker, *prepared, batch)
    assert sizes == {4, 2, 1}
    with pytest.raises(DataError, match="whole batch"):
        worker.backward(torch.mean, torch.ones(4), weight=7)
    with pytest.raises(ScriptError, match="in place of a function"):
        worker.backward(torch.ones(()), torch.ones(4))
    with pytest.raises(ScriptError, match="shape"):
        worker.backward(torch.square, torch.ones(4))


def test_two_workers_equal_one_process(tmp_path: Path) -> None:
    run = scripts.launch(train, tmp_path, "micro_batches=3", workers=2, args={"backward": True})
    scripts.assert_weights(run.weights(), scripts.one_process()[0])


def test_a_micro_batch_without_tokens_adds_nothing() -> None:
    model, (x, y) = scripts.Net(), scripts.dataset()[:6]
    y[:2] = -100
    expected = scripts.loss_of(model, (x, y))
    loss = BatchLoss(functools.partial(scripts.loss_of, model), (x, y), scripts.tokens_of, None).accumulate(3)
    torch.testing.assert_close(loss, expected)
    torch.testing.assert_close([p.grad for p in model.parameters()], torch.autograd.grad(expected, model.parameters()))


def test_the_scaled_gradient_reaches_the_graph_that_made_the_batch() -> None:
    leaf, scaler = torch.arange(4.0, requires_grad=True), torch.amp.GradScaler("cpu", init_scale=8.0)
    assert BatchLoss(lambda batch: batch["x"].mean(), {"x": leaf * leaf}, None, scaler).accumulate(3) == 3.5
    torch.testing.assert_close(leaf.grad, 4 * leaf.detach())
