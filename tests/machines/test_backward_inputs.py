"""`backward(inputs=...)` gives each listed tensor its gradient once, in whole runs with a patched PyTorch."""

import pytest
import torch
from torch import nn

import paceline
from tests.machines.pool import assert_weights


def train(worker=None):
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Sequential(nn.Linear(4, 4), nn.Tanh()) for _ in range(2))).double()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    data = torch.randn(2, 3, 4).double()
    scale = torch.ones((), dtype=torch.float64, requires_grad=True)
    if worker:
        model, optimizer = worker.prepare(model, optimizer)
    weight = model[0][0].weight
    for inputs in (list(model.parameters()), weight, [weight, weight], [scale, weight], None, [weight]):
        model(data[0]).sin().mean().backward()
        for x in data:
            loss = scale * model(x).square().mean() + weight.square().sum()
            loss.backward(inputs=inputs)
        if scale.grad is not None:
            weight.grad.add_(scale.grad)
        optimizer.step()
        optimizer.zero_grad()
    return None if worker else model.state_dict()


def train_two_players(worker=None):
    """The critic's loss still has the generator's graph, which is freed and whose weights have changed since."""
    torch.manual_seed(0)
    players = nn.ModuleList(nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4)) for _ in range(2)).double()
    optimizer = torch.optim.SGD(players.parameters(), lr=0.1)
    if worker:
        players, optimizer = worker.prepare(players, optimizer)
    generator, critic = players
    for noise in torch.linspace(-1, 1, 48).double().view(3, 4, 4):
        fake = generator(noise)
        torch.autograd.backward([critic(fake).square().mean()], inputs=list(generator.parameters()))
        optimizer.step()
        optimizer.zero_grad()
        critic(fake).sin().mean().backward(inputs=list(critic.parameters()))
        optimizer.step()
        optimizer.zero_grad()
    return None if worker else players.state_dict()


WAYS = {
    "turns": {"machines": 2, "turns": "1,1"},
    "shares": {"machines": 2, "shares": "2,1"},
    "pipeline": {"machines": 2, "pipeline": 2},
    "chosen": {"machines": 2},
    "pipeline on one host": {"workers": 1, "pipeline": 2},
}


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("script", [train, train_two_players])
def test_each_listed_tensor_gets_its_gradient_once(tmp_path, script, way):
    run = paceline.launch(f"{__file__}:{script.__name__}", threads=1, runs=tmp_path, progress=False, **WAYS[way])
    assert_weights(run.weights(), script(), 1e-10)


def train_one_weight(worker):
    model = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(model.weight)
    model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=1.0))
    for has_penalty in (False, True):
        loss = model(torch.ones(2, 1)).float().mean() / 16
        if has_penalty:
            loss = loss + model.weight.sum() / 4
        loss.backward(inputs=[model.weight])
    optimizer.step()


@pytest.mark.parametrize("way", ["turns", "shares"])
def test_the_loss_scale_is_removed_from_the_gradients_once(tmp_path, way):
    settings = WAYS[way] | {"precision": "fp16", "threads": 1, "runs": tmp_path}
    run = paceline.launch(f"{__file__}:train_one_weight", progress=False, **settings)
    assert run.weights()["weight"].item() == -(2 / 16 + 1 / 4)
