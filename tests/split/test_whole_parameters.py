"""Reads and writes of a split model's parameters and gradients give the results of one process, or a clear error."""

import copy
import io
from unittest import mock

import pytest
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector, prune, vector_to_parameters

from paceline.errors import ModelError
from paceline.split.whole.values import SplitValues
from paceline.train.patches import table
from tests.split.split_cases import Block, Tied, Trial, batch, mean_loss
from tests.support.ranks import run_ranks

TENSOR = {"tensor": 2, "tensor_plan": {"up_proj": "packed_colwise", "down_proj": "rowwise"}}
PIPELINE = {"pipeline": 2, "micro_batches": 2}
SPLITS = {"tensor": TENSOR, "pipeline": PIPELINE, "fsdp": {"fsdp": 2}}


class Gated(Block):
    """Its first layer is fused, so tensor ranks hold two separate ranges of it."""

    def __init__(self):
        super().__init__()
        self.up_proj = nn.Linear(6, 20)

    def forward(self, x):
        gate, value = self.up_proj(self.norm(x) + self.shift).chunk(2, -1)
        return x + self.gain * self.down_proj(gate.tanh() * value)


def ramp(like):
    return torch.linspace(-0.3, 0.3, like.numel(), dtype=like.dtype).view(like.shape)


def reads(model):
    weight, file = model.blocks[2].up_proj.weight, io.BytesIO()
    torch.save([dict(model.named_parameters()), weight.detach().cpu(), weight.grad], file)
    with torch.inference_mode():
        inferred = weight.reshape(-1)[3:9].float() * 2
    return [
        [(p.shape, p.numel(), p.grad is None) for p in model.parameters()],
        [float(f"{weight.norm():.4f}"), float(f"{model.blocks[0].gain.data:.3f}"), len(repr(weight.grad))],
        torch.tensor([p.grad.norm() for p in model.parameters()]),
        torch.cat([p.grad.flatten() for p in model.parameters()]),
        [weight.grad.sum(), weight.grad.max(), weight.data.norm(1), weight.grad.abs().mean(), weight.T[1].sum()],
        [weight.detach().numpy().copy(), weight[3].tolist(), copy.deepcopy(weight), inferred],
        [torch.linalg.svdvals(weight), weight.square().sum(), parameters_to_vector(model.parameters())],
        torch.load(io.BytesIO(file.getvalue())),
    ]


@torch.no_grad()
def writes_to_weights(model):
    for parameter in model.parameters():
        parameter.data = parameter.data.clamp(-0.4, 0.4)
        parameter.data.add_(parameter.grad, alpha=-0.01)
        parameter.mul_(ramp(parameter) > -0.25)
        parameter -= 0.1 * ramp(parameter)
    for weight in (model.embed.weight, model.blocks[2].up_proj.weight, model.blocks[0].down_proj.weight):
        weight[5] = weight[1]
        weight[0].zero_()
        weight.data[:, 2] *= 0.5
        weight.view(-1)[7::5].add_(0.1)
        weight.div_(weight.norm(dim=1, keepdim=True) + 1)
        weight[weight.abs() < 0.02] = 0.03
    torch._foreach_lerp_(list(model.blocks[0].parameters()), list(model.blocks[2].parameters()), 0.25)
    vector_to_parameters(parameters_to_vector(model.parameters()).roll(1), model.parameters())
    model.to("cpu")
    state = model.state_dict()
    state["blocks.2.up_proj.weight"].mul_(0.9)[4].data.add_(0.1)
    state["blocks.0.offset"] += 1
    state["head.weight"].clone().zero_()


def swaps_data(model):
    backup = [parameter.data for parameter in model.parameters()]
    for parameter in model.parameters():
        parameter.data = ramp(parameter)
    swapped = parameters_to_vector(model.parameters())
    for parameter, old in zip(model.parameters(), backup, strict=True):
        parameter.data = old
    return swapped


def writes_to_gradients(model):
    earlier = [parameter.grad for parameter in model.parameters()]
    for parameter in model.parameters():
        parameter.grad = parameter.grad.sign() * 0.1
        parameter.grad.data = parameter.grad.data + ramp(parameter)
        parameter.grad /= 2
    model.embed.weight.grad[torch.tensor([1, 9])] = 0
    model.blocks[2].up_proj.weight.grad.data[3:12].mul_(2)
    model.blocks[0].up_proj.bias.grad = None
    return [earlier, [parameter.grad is None for parameter in model.parameters()]]


def draws(model):
    """The ranks' generators differ, and the first is that of one process."""
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.add_(torch.randn_like(parameter), alpha=0.01)
    for initialize in (nn.init.orthogonal_, nn.init.trunc_normal_, nn.init.xavier_uniform_, nn.init.normal_):
        initialize(model.blocks[2].up_proj.weight)
        yield model.blocks[2].up_proj.weight.clone()
    model.blocks[0].down_proj.reset_parameters()


class Projection(torch.autograd.Function):
    """Takes a weight as an argument, as fused losses do."""

    @staticmethod
    def forward(ctx, x, weight):
        ctx.save_for_backward(x, weight)
        return x @ weight.T

    @staticmethod
    def backward(ctx, gradient):
        x, weight = ctx.saved_tensors
        return gradient @ weight, gradient.T @ x


def penalized(model, ids):
    penalty = sum(parameter.square().sum() for parameter in model.parameters())
    logits = Projection.apply(model.features(ids).flatten(0, 1), model.head.weight)
    penalty = penalty + logits.square().mean()
    return mean_loss(model, ids) + 0.01 * penalty + model.blocks[2].up_proj.weight[ids.flatten()].mean()


def edits_by_hand(model):
    weight = model.blocks[2].up_proj.weight
    assert type(weight) is nn.Parameter
    weight.detach().numpy()[3] = 0.25
    model.embed.weight.data = model.embed.weight.data.flip(0)
    weight.grad.numpy()[:, 1] = 1.0
    model.blocks[0].gain.grad = None
    return copy.deepcopy(model.state_dict())


def check_errors(trial):
    model, weight = trial.model, trial.model.blocks[2].up_proj.weight
    mistakes = [
        lambda: setattr(weight, "data", torch.zeros(21, 6)),
        lambda: setattr(model.blocks[2].up_proj, "weight", nn.Parameter(torch.zeros(20, 6))),
        lambda: weight.data.t_(),
        lambda: int(weight.data_ptr()),
        lambda: prune.identity(model.blocks[2].up_proj, "weight"),
    ]
    if trial.mesh.parallel.fsdp > 1:
        mistakes.append(lambda: weight.data.mul_(1 + trial.mesh.rank))
        mistakes.append(lambda: torch.autograd.grad(weight.sum(), [weight]))
    for mistake in mistakes:
        with pytest.raises(ModelError, match=r"blocks\.2\.up_proj\.weight"):
            mistake()
    with pytest.raises(ModelError, match="gain is converted"):
        model.blocks[2].half()
    with table.applied(), pytest.raises(ModelError, match=r"memory of blocks\.2\.up_proj\.weight"):
        torch.zeros(1).data = weight
    stale, weight.data = model.state_dict()["blocks.2.up_proj.weight"], (shared := ramp(weight))
    shared += 1
    with pytest.raises(ModelError, match=r"assigned to blocks\.2\.up_proj\.weight\.data"):
        trial.split.finish_gradients()
    if trial.split.shards_of([weight])[0].is_held or trial.mesh.size > trial.mesh.parallel.pipeline:
        with pytest.raises(ModelError, match="earlier state dict"):
            stale.mul_(2)
    weight.data = trial.whole.blocks[2].up_proj.weight.detach().clone()
    with pytest.raises(ValueError, match="read-only"):
        weight.detach().numpy()[0] = 1
    with pytest.raises(ModelError, match="average_weights"):
        copy.deepcopy(model)
    for call in (lambda: model(batch(0)), trial.split.finish_gradients):
        with pytest.raises(ModelError, match="whole_parameters"), trial.split.whole.opened(trial.split.shards):
            call()


@pytest.mark.parametrize("split", SPLITS)
def test_reads_and_writes_equal_one_process(split):
    def rank(mesh):
        trial = Trial(mesh, lambda: Tied(Gated))
        model, whole = trial.model, trial.whole
        assert all(old is new for old, new in zip(trial.parameters, model.parameters(), strict=True))

        def step():
            trial.split.finish_gradients()
            trial.step()
            for each in (model, whole):
                each.zero_grad()
            trial.compare()

        for idiom in (reads, writes_to_weights, swaps_data, writes_to_gradients):
            trial.backward(0)
            torch.testing.assert_close(idiom(model), idiom(whole), msg=lambda text, idiom=idiom: f"{idiom}: {text}")
            step()

        torch.manual_seed(mesh.index("fsdp"))
        drawn = list(draws(model))
        torch.manual_seed(0)
        torch.testing.assert_close(drawn, list(draws(whole)))

        trial.backward(0)
        with mock.patch.object(SplitValues, "gather", side_effect=AssertionError("this needs no whole tensor")):
            for each in (model, whole):
                norm = torch.stack([parameter.grad.data.norm(2) for parameter in each.blocks[2].up_proj.parameters()])
                each.blocks[2].up_proj.weight.grad.div_(norm.sum()).clamp_(-0.1, 0.1).mul_(torch.ones(6))
        with trial.split.whole.opened(trial.split.shards):
            torch.testing.assert_close(edits_by_hand(model), edits_by_hand(whole))
            if mesh.rank == mesh.size - 1:
                model.blocks[0].up_proj.bias.data.fill_(0.5)
        whole.blocks[0].up_proj.bias.data.fill_(0.5)
        step()

        check_errors(trial)
        trial.loss = penalized
        hooks = [each.blocks[2].up_proj.weight.register_hook(lambda g: g * ramp(g)) for each in (model, whole)]
        trial.backward(1)
        step()
        for hook in hooks:
            hook.remove()
        trial.backward(1)
        if split == "tensor":
            torch.testing.assert_close(
                *(torch.autograd.grad(penalized(each, batch(0)), list(each.parameters())) for each in (model, whole))
            )
        step()

    run_ranks(SPLITS[split], rank, timeout_s=120)
