"""Scripts that a pipeline would train incorrectly raise in their first step."""

import copy

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from paceline.errors import ModelError, PacelineError
from tests.split.pipeline.models import (
    WIDTH,
    Block,
    LanguageModel,
    Net,
    chain,
    contrastive,
    count_tokens,
    square,
    token_loss,
    vectors,
)
from tests.support.pipelines import assert_trains_alike, split, token_batches

TWO = {"pipeline": 2}


class Stashing(Block):
    def forward(self, x):
        self.auxiliary = self.linear(x).square().mean()
        return super().forward(x)


class Accumulating(Block):
    def forward(self, state):
        return super().forward(state[0]), state[1] + state[0].square().mean()


def stashed(model, output):
    return output.mean() + sum(getattr(block, "auxiliary", 0) for block in model.blocks)


def hooked():
    model, features = Net(), []
    model.blocks[1].register_forward_hook(lambda module, args, output: features.append(output.detach()))
    return model


def penalty(model, x):
    return square(model, x) + sum(parameter.square().sum() for parameter in model.parameters())


def twice(model, x):
    (loss := square(model, x)).backward(retain_graph=True)
    return loss


def one_checkpoint(reentrant):
    return Net(lambda net, x: checkpoint(net.blocks, net.stem(x), use_reentrant=reentrant))


BOTH = {
    "batch norm": (lambda: Net(block=lambda: nn.BatchNorm1d(WIDTH)), square, "batch norm"),
    "batch norm in the stem": (lambda: Net(stem=nn.BatchNorm1d(WIDTH)), square, "stem.running_mean"),
    "batch statistics": (lambda: Net(lambda net, x: chain(net, x - x.mean(0))), square, "micro-batches"),
    "patches of the whole batch": (
        lambda: Net(lambda net, x: chain(net, x + torch.ones(7 * WIDTH).view(x.shape))),
        square,
        "vision-language batch, set parallel.micro_batches = 1",
    ),
    "penalty": (Net, penalty, "weight_decay"),
    "hook": (hooked, square, "blocks.1 is collected through a hook"),
    "attribute in the loss": (lambda: Net(block=Stashing), lambda model, x: stashed(model, model(x)), "attribute"),
    "attribute in forward": (lambda: Net(lambda net, x: stashed(net, chain(net, x)), Stashing), square, "attribute"),
    "reentrant checkpoint": (lambda: one_checkpoint(True), square, "reentrant"),
}
PLAIN = {
    "scalar auxiliary loss": (lambda: Net(lambda net, x: net.blocks((x, 0))[1], Accumulating), square, "auxiliary"),
    "noise": (lambda: Net(lambda net, x: net.blocks(x + (noise := torch.randn_like(x))) - noise), square, "random"),
    "one draw per batch": (lambda: Net(lambda net, x: chain(net, x * torch.rand(()).item())), square, "micro-batches"),
    "changing path": (lambda: Net(lambda net, x: net.blocks[len(x) % 2 :](x)), square, "depends on the data"),
    "checkpoint over a cut": (lambda: one_checkpoint(False), square, "spans two"),
    "two backward passes": (Net, twice, "backward twice"),
    "input gradient": (Net, lambda model, x: torch.autograd.grad(square(model, x.requires_grad_()), x), "autograd"),
    "copy": (Net, lambda model, x: copy.deepcopy(model), "cannot be copied"),
}
EXPLICIT = {
    "contrastive loss": (Net, contrastive, "contrastive"),
    "summed loss": (Net, lambda model, x: model(x).sum(), "return a mean"),
    "no loss": (Net, lambda model, x: model(x), "one element"),
}


@pytest.mark.parametrize(
    ("name", "explicit"), [(name, False) for name in BOTH | PLAIN] + [(name, True) for name in BOTH | EXPLICIT]
)
def test_the_first_step_raises(run_ranks, name, explicit):
    build, loss_of, message = (BOTH | PLAIN | EXPLICIT)[name]

    def step(mesh):
        model, batch = build(), vectors()[0]
        pipeline = split(model, mesh)
        if explicit:
            pipeline.shared.backward(lambda micro: loss_of(model, micro), batch)
        else:
            loss_of(model, batch).backward()

    with pytest.raises(PacelineError) as raised:
        run_ranks(TWO, step)
    assert message in str(raised.value)


class FunctionalHead(LanguageModel):
    def forward(self, ids):
        return self.blocks(self.embedding(ids)) @ self.embedding.weight.T


def test_errors_name_the_setting_that_fixes_them(run_ranks):
    def check(mesh):
        def train(model, **options):
            assert_trains_alike(mesh, model, token_loss, token_batches(2), **options)

        with pytest.raises(ModelError, match=r"embedding\.weight.*parallel\.replicate"):
            train(FunctionalHead())
        train(FunctionalHead(), replicate=("embedding",))
        for options, message in (
            ({"explicit": True}, "counts its tokens"),
            ({"explicit": True, "weight": lambda batch: -count_tokens(batch)}, "finite count"),
            ({"schedule": "1f1b"}, r"worker\.backward"),
            ({"cuts": (6,)}, "from 1 to 5"),
            ({"replicate": ("haed",)}, "did you mean 'head'"),
            ({"blocks": ("blocks.0",)}, "2 stages"),
        ):
            with pytest.raises(PacelineError, match=message):
                train(LanguageModel(), **options)

    run_ranks(TWO, check)
