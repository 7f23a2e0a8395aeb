"""Tensor parallelism trains as one process does, or raises."""

import copy

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from examples.bytes_lm import GPT, loss_of
from paceline import Job
from paceline.config.parallel import Parallel, parse
from paceline.errors import JobError, ModelError
from paceline.split.split_model import SplitModel
from paceline.split.tensor.plan import make_plan
from tests.split.split_cases import WIDTH, Tied, Trial
from tests.support.ranks import run_ranks
from tests.support.tensor_parallel import compare_training, split

ATTENTION = {"qkv": "fused_qkv", "out": "rowwise", "heads": "divide"}
GROUPED = {"packed": "colwise:2,1,1", "merge": "rowwise", "norm": "replicated_with_grad_allreduce"}
PAIR, GATED = {"0": "colwise", "2": "rowwise"}, {"gate": "colwise", "up": "colwise", "down": "rowwise"}


def gpt(heads=4):
    torch.manual_seed(0)
    return GPT(context=8, width=4 * heads, layers=2, heads=heads)


def gpt_loss(model):
    tokens = torch.randint(256, (3, 7))
    return loss_of(model, tokens[:, :-1], tokens[:, 1:])


def mlp(*middle):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, 64), *middle, nn.Linear(64, 8))


def square_loss(model):
    return model(torch.randn(3, 5, 8, dtype=torch.float64)).square().mean()


class GroupedAttention(nn.Module):
    """Four query heads and two key-value heads in one layer, with a norm for each head."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.packed, self.norm, self.merge = nn.Linear(8, 32), nn.LayerNorm(4), nn.Linear(16, 8)

    def forward(self, x):
        q, kv = self.packed(x).unflatten(-1, (-1, 4)).transpose(1, 2).chunk(2, dim=1)
        mixed = nn.functional.scaled_dot_product_attention(self.norm(q), *kv.chunk(2, dim=1), enable_gqa=True)
        return self.merge(mixed.transpose(1, 2).flatten(2))


class SparsityPenalty(nn.Module):
    def forward(self, x):
        self.penalty = x.abs().mean()
        return x


class GatedMlp(nn.Module):
    def __init__(self, skip_dropout=0.0):
        super().__init__()
        torch.manual_seed(0)
        self.gate, self.down, self.up = nn.Linear(8, 16), nn.Linear(16, 8), nn.Linear(8, 16)
        self.skip = nn.Dropout(skip_dropout)

    def forward(self, x):
        hidden = self.gate(x).sigmoid() * self.up(x)
        return self.skip(x) + self.down(hidden)


class WidthFromInput(nn.Module):
    """The rules match this attention, but a rank's heads do not fill the input's width."""

    def __init__(self):
        super().__init__()
        self.n_head, self.c_attn, self.c_proj = 2, nn.Linear(8, 24), nn.Linear(8, 8)
        self.q_norm, self.dropout = nn.LayerNorm(4), nn.Dropout(0.3)

    def forward(self, x):
        q, k, v = (each.unflatten(-1, (self.n_head, -1)).transpose(1, 2) for each in self.c_attn(x).chunk(3, -1))
        mixed = self.dropout((self.q_norm(q) @ k.mT).softmax(-1)) @ v
        return self.c_proj(mixed.transpose(1, 2).reshape(x.shape))


class ReadsWeight(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(8, 8)

    def forward(self, x):
        return x @ self.layer.weight


class NeedsHook(nn.Module):
    """The comparison runs without hooks, so it cannot see that this module mixes features."""

    def __init__(self):
        super().__init__()
        self.register_forward_pre_hook(lambda module, args: (*args, -1))

    def forward(self, x, dim):
        return x.softmax(dim)


def width_from_input():
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Sequential(WidthFromInput(), GatedMlp(), nn.Dropout(rate)) for rate in (0.1, 0.1, 0.2)))


@pytest.mark.parametrize(("ranks", "adamw"), [(2, {"foreach": True}), (2, {"fused": True}), (3, {})])
def test_the_example_gpt_matches_one_process(ranks, adamw):
    def train(mesh):
        return compare_training(mesh, gpt(heads=6), gpt_loss, **adamw)

    for difference, names in run_ranks({"tensor": ranks}, train):
        assert difference < 1e-12
        assert {f"blocks.1.{layer}.weight" for layer in ("qkv", "out", "mlp.0", "mlp.2")} < names


def test_each_style_matches_one_process():
    def gradient_penalty(model):
        x = torch.randn(3, 8, dtype=torch.float64, requires_grad=True)
        return torch.autograd.grad(model(x).square().sum(), x, create_graph=True)[0].square().sum()

    def recomputed(model):
        return square_loss(lambda x: checkpoint(model, x, use_reentrant=False))

    def evaluates_first(model):
        with torch.inference_mode():
            gpt_loss(model)
        return gpt_loss(model)

    def train(mesh):
        declared, padded = GroupedAttention(), nn.Sequential(nn.Embedding(6, 4, padding_idx=4))
        declared.tp_plan = GROUPED
        cases = {
            "tied vocabulary": (gpt(), gpt_loss, {"byte": "embedding_rowwise", "head": "colwise_gather_output"}),
            "padding": (padded, lambda model: model(torch.arange(6)).sum(), {"0": "embedding_rowwise"}),
            "standalone": (gpt(heads=3), gpt_loss, {"qkv": "colwise_gather_output", "out": "rowwise_split_input"}),
            "grouped": (GroupedAttention(), recomputed, GROUPED),
            "declared": (declared, square_loss),
            "inference": (gpt(), evaluates_first, ATTENTION | {"mlp.0": "colwise_gather_output"}),
            "second derivative": (GatedMlp(), gradient_penalty),
            "residual dropout": (mlp(nn.ReLU(inplace=True)).append(nn.Dropout(0.5)), square_loss),
        }
        return {name: compare_training(mesh, *case)[0] for name, case in cases.items()}

    for differences in run_ranks({"tensor": 2}, train):
        assert differences == pytest.approx(dict.fromkeys(differences, 0), abs=1e-12)


def test_an_automatic_plan_falls_back_to_an_exact_one_and_says_so_once(monkeypatch):
    notices = []
    monkeypatch.setattr("paceline.utils.log.notice", notices.append)

    def train(mesh):
        torch.manual_seed(0)
        pruned = mlp(nn.Tanh())
        nn.utils.parametrizations.weight_norm(pruned[0])
        deep = nn.Sequential(nn.Linear(8, 7), nn.Tanh(), nn.Linear(7, 5), nn.Tanh(), nn.Linear(5, 4), nn.Linear(4, 3))
        for model, loss, reason, layers in [
            (width_from_input(), square_loss, "breaks 0,", ["2.0.c_attn", "2.0.c_proj", "2.1.up"]),
            (deep, square_loss, "no built-in rule", ["0", "4", "5"]),
            (gpt(heads=3), gpt_loss, "heads = 3", ["blocks.1.qkv", "blocks.1.out", "blocks.1.mlp.0"]),
            (mlp(NeedsHook()), square_loss, "cannot be verified", ["0", "2"]),
            (pruned, square_loss, "cannot split 0", ["2"]),
            (mlp(nn.Softmax(-1)), square_loss, "changes Sequential", ["0", "2"]),
            (GatedMlp(skip_dropout=0.5), square_loss, "in training mode", ["gate", "down"]),
            (mlp(), lambda model: square_loss(model[0]) + square_loss(model), "outside a call", ["0", "1"]),
        ]:
            difference, names = compare_training(mesh, model, loss, steps=2)
            assert difference < 1e-12
            assert {f"{layer}.weight" for layer in layers} <= names
            assert [reason in each for each in notices if "falls back" in each] == [True], notices
            notices.clear()

        model, widths = nn.Sequential(nn.Sequential(nn.Sequential(WidthFromInput(), GatedMlp()))), []
        for layer in (model[0][0][0].c_attn, model[0][0][1].up):
            layer.register_forward_hook(lambda module, args, output: widths.append(output.shape[-1]))
        split(model, mesh)
        model(torch.ones(1, 2, 8))
        assert widths == [24, 8], "the MLP beside the attention keeps its split activations"

    run_ranks({"tensor": 2}, train)


@pytest.mark.parametrize("parallel", ["tensor=2,fsdp=2", "tensor=2,pipeline=2"])
def test_the_fallback_combines_with_other_splits(parallel):
    def build():
        model = Tied()
        for block in model.blocks:
            block.norm = nn.Sequential(nn.Linear(WIDTH, 4), nn.Softmax(-1), nn.Linear(4, WIDTH))
        return model

    run_ranks(parallel, lambda mesh: Trial(mesh, build, recompute=True).train(2))


def test_a_wrong_plan_raises_in_the_first_forward_pass():
    def attempt(mesh):
        zeroed = gpt()
        for block in zeroed.blocks:
            nn.init.zeros_(block.out.weight)
        for model, loss, table, message in [
            (zeroed, gpt_loss, ATTENTION | {"qkv": "colwise"}, "changes blocks.0"),
            (gpt(), gpt_loss, {"qkv": "fused_qkv", "out": "rowwise"}, "changes blocks.0"),
            (GroupedAttention(), square_loss, GROUPED | {"norm": "replicated"}, "the gradient of norm"),
            (mlp(nn.Softmax(-1)), square_loss, PAIR, "changes Sequential"),
            (mlp(nn.LayerNorm(64)), square_loss, PAIR, "breaks Sequential"),
            (GatedMlp(skip_dropout=0.5), square_loss, GATED, "differs between tensor ranks"),
            (mlp(), lambda model: model(torch.ones(2, 8).double() + mesh.rank).sum(), None, "different inputs"),
            (mlp(SparsityPenalty()), square_loss, PAIR, "the attribute 1.penalty"),
            (mlp(), lambda model: square_loss(model[0]), {"0": "colwise", "1": "rowwise"}, "outside a call of its"),
            (nn.Sequential(ReadsWeight(), ReadsWeight()), square_loss, None, "Even the fallback.*reads directly"),
            (mlp(), square_loss, {"0": "colwise"}, "followed by a rowwise layer"),
        ]:
            with pytest.raises(ModelError, match=message):
                compare_training(mesh, model, loss, table, steps=1)

    run_ranks({"tensor": 2}, attempt)


def test_a_wrong_plan_raises_under_a_pipeline_with_recomputation():
    job = Job(parallel={"tensor": 2, "pipeline": 2, "tensor_plan": ATTENTION | {"qkv": "colwise"}}, recompute=True)

    def attempt(mesh):
        model = gpt()
        SplitModel(model, [torch.optim.SGD(model.parameters())], mesh, job, lambda: 1.0)
        gpt_loss(model)

    with pytest.raises(ModelError, match=r"changes blocks\.0"):
        run_ranks(job.parallel, attempt)


def test_dropout_masks_differ_only_where_activations_are_split():
    def masks(mesh):
        model, seen = mlp(nn.Dropout(0.5)), []
        model[1].register_forward_hook(lambda module, args, output: seen.append(output == 0))
        split(model, mesh)
        x = torch.ones(4, 8)
        model(x)
        checkpoint(model, x, use_reentrant=False).sum().backward()
        first, second, recomputed = seen
        assert not torch.equal(first, second)
        assert torch.equal(second, recomputed)
        return first, torch.get_rng_state()

    (mask, state), (other_mask, other_state) = run_ranks({"tensor": 2}, masks)
    assert not torch.equal(mask, other_mask)
    assert torch.equal(state, other_state)


def test_a_copy_has_its_own_weights_and_runs_under_autocast():
    def run(mesh):
        model, x = GroupedAttention(), torch.randn(2, 3, 8)
        expected = model(x)
        split(model, mesh, GROUPED)
        copied = copy.deepcopy(model)
        for parameter in model.parameters():
            nn.init.zeros_(parameter)
        with torch.autocast("cpu"):
            torch.testing.assert_close(copied(x), expected.bfloat16(), atol=0.02, rtol=0.02)

    run_ranks({"tensor": 2}, run)


def test_layers_with_one_input_share_the_backward_all_reduce(monkeypatch):
    def count(mesh):
        model, calls, all_reduce = GatedMlp(), [], torch.distributed.all_reduce
        split(model, mesh)
        loss = model(torch.ones(2, 8, requires_grad=True)).sum()
        monkeypatch.setattr(torch.distributed, "all_reduce", lambda *a, **k: calls.append(all_reduce(*a, **k)))
        loss.backward()
        return len(calls)

    assert run_ranks({"tensor": 2}, count) == [1, 1]


@pytest.mark.parametrize(
    ("heads", "ranks", "table", "message"),
    [
        (9, 2, ATTENTION, "tensor=2 does not divide blocks.0.heads = 9.*tensor=3"),
        (12, 8, ATTENTION, "tensor=6"),
        (1, 2, ATTENTION, "no size above 1"),
        (4, 2, {"blocks.*.qvk": "colwise"}, r"matches no module.*blocks\.\d\.qkv"),
        (4, 2, {"qkv": "divide"}, "matches no integer attribute"),
        (4, 2, {"norm1": "colwise"}, "cannot split blocks.0.norm1"),
        (4, 2, {"out": "fused_qkv"}, "16 output features"),
        (4, 2, {"head": "colwise_gather_output"}, "byte.weight and head.weight are tied"),
        (4, 2, {"qkv": "replicated"}, "no layers to split"),
    ],
)
def test_a_plan_that_does_not_fit_raises(heads, ranks, table, message):
    with pytest.raises(ModelError, match=message):
        make_plan(gpt(heads), ranks, table)


def test_an_unknown_style_leaves_its_whole_sublayer_replicated(monkeypatch):
    model, warnings = gpt(), []
    monkeypatch.setattr("paceline.utils.log.notice", warnings.append)
    styles = ATTENTION | {"mlp.0": "colwise", "mlp.2": "unheard_of"}
    model.tp_plan = {f"blocks.*.{name}": style for name, style in styles.items()}
    assert set(make_plan(model, 2, None)) == {f"blocks.{index}.{name}" for index in (0, 1) for name in ATTENTION}
    assert "blocks.*.mlp" in warnings[0]


def test_the_table_is_a_job_setting():
    parallel = Job(parallel={"tensor": 2, "tensor_plan": GROUPED}).parallel
    assert parse(parallel.to_table()) == parallel
    assert Parallel(tensor_plan={"mlp": {"0": "colwise"}}).tensor_plan == {"mlp.0": "colwise"}
    with pytest.raises(JobError, match="colwise"):
        Parallel(tensor_plan={"qkv": "colwize"})
