"""Which outputs of a model can be put together from those of some rows."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from paceline.config.parallel import Parallel
from paceline.errors import ModelError
from paceline.machines.divided.division import describe_terms, find_division, weighted_mean
from paceline.model.passes.micro_batches import Workload
from paceline.split.link_mesh import LinkMesh
from paceline.split.pass_observer import PassObserver

torch.manual_seed(0)
MODEL, X = nn.Linear(3, 4), torch.randn(6, 5, 3)
MODEL.gate = nn.Parameter(torch.zeros(()))
Y, WEIGHTS = torch.randint(4, (6, 5)), torch.tensor([1.0, 5.0, 0.2, 2.0])
PADDED = Y.clone()
PADDED[3, 1:] = PADDED[4] = -100  # The trial passes see no padding.


def rules(function, y=Y):
    work = Workload(lambda batch: function(MODEL(batch[0]), batch[1]), (X, y))
    return find_division(MODEL, work, LinkMesh(Parallel(), 0, None, torch.device("cpu"))).rules


def token_losses(logits, y):
    return F.cross_entropy(logits.mT, y, reduction="none")


def added_in_place(logits, y):
    loss = F.cross_entropy(logits.mT, y)
    loss += logits.mean()
    loss /= 2
    return loss


MEANS = {
    "tokens": lambda logits, y: F.cross_entropy(logits.mT, y),
    "class weights": lambda logits, y: nn.CrossEntropyLoss(WEIGHTS, label_smoothing=0.1)(logits.mT, y),
    "scaled": lambda logits, y: 0.5 * F.nll_loss(logits.log_softmax(-1).mT, y).float() / 4,
    "elements": lambda logits, y: F.mse_loss(logits[..., 0], y.float()),
    "selected": lambda logits, y: logits[y >= 0].square().mean(),
    "masked": lambda logits, y: token_losses(logits, y).sum() / (y >= 0).sum(),
    "clamped": lambda logits, y: token_losses(logits, y).sum() / (y >= 0).sum().clamp(min=1),
    "several": lambda logits, y: sum([F.cross_entropy(logits.mT, y), 0.1 * logits.square().mean()]) - logits.mean() / 2,
    "in place": added_in_place,
}


@pytest.mark.parametrize("name", MEANS)
@pytest.mark.parametrize("parts", [[3, 3], [4, 1, 1]], ids=str)
def test_means_combine_by_what_they_count(name, parts):
    assert rules(MEANS[name]) == ["mean"]
    with PassObserver() as observer:
        losses = [MEANS[name](MODEL(x), y) for x, y in zip(X.split(parts), PADDED.split(parts), strict=True)]
    found = weighted_mean(*zip(*(describe_terms(observer.terms(each)) for each in losses), strict=True))
    torch.testing.assert_close(found, MEANS[name](MODEL(X), PADDED).detach())


def test_rows_sums_and_constants():
    def outputs(logits, y):
        return (
            logits,
            logits.transpose(0, 1),
            logits.flatten(0, 1),
            token_losses(logits, y).sum() / 30,
            MODEL.bias * 2,
            None,
        )

    assert rules(outputs) == [0, 1, 0, "sum", "same", "same"]


def test_a_squeezed_output_needs_two_rows_in_each_part():
    work = Workload(lambda x: MODEL(x)[:, 0, 0].squeeze(), X)
    division = find_division(MODEL, work, LinkMesh(Parallel(), 0, None, torch.device("cpu")))
    assert (division.rules, division.min_rows) == ([0], 2)


kept = []


@pytest.mark.parametrize(
    ("function", "reason"),
    [
        (lambda logits, y: logits - logits.mean(0), "depends on the other examples"),
        (lambda logits, y: logits[:, 0] @ logits[:, 1].T, "depends on the other examples"),
        (
            lambda logits, y: F.cross_entropy(logits[:, 0] @ logits[:, 1].T, torch.arange(len(y))),
            "no sum of means",
        ),
        (lambda logits, y: F.cross_entropy(logits.mT, y) * logits.mean(), "no sum of means"),
        (lambda logits, y: logits.max(), "no sum of means"),
        (lambda logits, y: logits[torch.randperm(len(y))], "permutation"),
        (lambda logits, y: logits * torch.rand(()), "depends on the other examples"),
        (lambda logits, y: logits.flip(0) if torch.rand(()) < 0.05 else logits, "depends on the other examples"),
        (lambda logits, y: logits + MODEL.gate * logits.mean(0), "depends on the other examples"),
        (lambda logits, y: (logits, len(logits)), "int that depends"),
        (lambda logits, y: torch.distributions.Categorical(logits=logits), "cannot be sent"),
        (lambda logits, y: setattr(MODEL, "scale", logits.max().item()) or logits, "updates the attribute scale"),
        (lambda logits, y: kept.append(logits.mean()) or logits, "a hook or an attribute"),
    ],
)
def test_outputs_that_need_the_whole_batch(function, reason):
    with pytest.raises(ModelError, match=reason):
        rules(function)
