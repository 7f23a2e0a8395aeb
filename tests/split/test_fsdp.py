"""FSDP gives the weights of one process, or a clear error."""

import functools

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from paceline.errors import ModelError, ScriptError
from paceline.job import Job
from paceline.split.split_model import SplitModel
from paceline.train.patches import table
from tests.split.split_cases import WIDTH, WORDS, Block, Tied, Trial, batch, mean_loss
from tests.support.ranks import run_ranks


class Experts(Block):
    """Each rank's data selects other experts, and the last expert is never used."""

    def __init__(self):
        super().__init__()
        self.experts = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(WIDTH + 1))

    def forward(self, x):
        return super().forward(torch.stack([self.experts[row[0].argmax()](row) for row in x]))


class RareHead(Tied):
    def __init__(self):
        super().__init__()
        self.rare, self.never = nn.Linear(WORDS, WORDS), nn.Linear(2, 2)
        self.scale = nn.Parameter(torch.ones(WORDS))

    def forward(self, ids):
        rows = zip(super().forward(ids), ids, strict=True)
        return torch.stack([self.rare(row) * self.scale if own[0] < 2 else row for row, own in rows])


class Checkpointed(Tied):
    def __init__(self, reentrant):
        super().__init__()
        self.reentrant = reentrant

    def forward(self, ids):
        x = self.embed(ids)
        for module in (*self.blocks, self.head):
            x = checkpoint(module, x, use_reentrant=self.reentrant)
        return x


class Reordered(Tied):
    def features(self, ids):
        x = self.blocks[0](self.blocks[0](self.blocks[2](self.embed(ids))))
        return self.blocks[1](x) if ids.shape[1] == 3 else x


class ReachingIn(Tied):
    def features(self, ids):
        return self.blocks[0].norm(super().features(ids)) @ self.blocks[1].down_proj.weight[:, :WIDTH]


def frozen():
    model = Tied(Experts)
    for module in (model.embed, model.blocks[1], model.blocks[2].up_proj):
        module.requires_grad_(False)
    return model


def shared():
    model = Tied()
    model.blocks[1].up_proj.weight = model.blocks[0].up_proj.weight
    model.blocks.append(model.blocks[2])
    return model


def masked():
    model = Tied()
    for parameter in (model.embed.weight, model.blocks[0].up_proj.weight):
        parameter.register_hook(torch.tril)
    return model


def sequential():
    return nn.Sequential(nn.Embedding(WORDS, 5), nn.Linear(5, 7), nn.ReLU(inplace=True), nn.Linear(7, WORDS))


def evaluating_in_between(model, ids):
    with torch.inference_mode():
        model(ids)
    loss = mean_loss(model, ids)
    with torch.no_grad():
        model(ids)
    model.zero_grad()
    return loss


CASES = {
    "optimizer state and gradients from before": {"warm": True},
    "unused in blocks": {"build": lambda: Tied(Experts)},
    "unused outside": {"build": RareHead},
    "frozen": {"build": frozen},
    "shared": {"build": shared},
    "gradient hooks": {"build": masked},
    "in-place activation": {"build": sequential},
    "no blocks": {"build": lambda: nn.Embedding(WORDS, WORDS)},
    "blocks repeated and skipped": {"build": Reordered},
    "parts of blocks used outside them": {"build": ReachingIn},
    "recomputed": {"recompute": True},
    "own checkpoints": {"build": functools.partial(Checkpointed, False)},
    "reentrant checkpoints": {"build": functools.partial(Checkpointed, True)},
    "submodule calls": {"loss": lambda model, ids: model.head(model.features(ids)).square().mean()},
    "two calls": {"loss": lambda model, ids: (model(ids) * model(ids.flip(1))).mean()},
    "standalone parameter": {"build": RareHead, "loss": lambda model, ids: (model(ids) * model.scale).mean()},
    "evaluation": {"loss": evaluating_in_between},
    "two models": {
        "build": lambda: nn.ModuleList([Tied(), sequential()]),
        "loss": lambda models, ids: mean_loss(models[ids.shape[1] % 2], ids),
    },
}


def test_matches_one_process():
    def rank(mesh):
        for name, case in CASES.items():
            print(name)
            Trial(mesh, **case).train()

    run_ranks({"fsdp": 2}, rank, timeout_s=240)


def test_references_from_before_the_split_reach_the_shards():
    def rank(mesh):
        trial = Trial(mesh, frozen)
        trial.train(1)
        trial.model.to(mesh.device)
        for parameter in (*trial.parameters, *trial.whole.parameters()):
            parameter.requires_grad = True
        trial.train(2)
        trial.backward(0)
        for old, whole in zip(trial.parameters, trial.whole.parameters(), strict=True):
            assert old.shape == whole.shape
            assert whole.grad is None or old.grad.norm().item() == pytest.approx(whole.grad.norm().item())

    run_ranks({"fsdp": 2}, rank)


def test_a_meta_model_loads_from_a_mapped_file(tmp_path):
    torch.save(sequential().double().state_dict(), tmp_path / "weights.pt")

    def build():
        with torch.device("meta"):
            model = sequential()
        model.load_state_dict(torch.load(tmp_path / "weights.pt", mmap=True), assign=True)
        return model

    run_ranks({"fsdp": 2}, lambda mesh: Trial(mesh, build).train(1))


def test_buffers_are_averaged_and_a_rank_without_weight_is_ignored():
    def rank(mesh):
        model = nn.Sequential(nn.BatchNorm1d(2, momentum=1.0), nn.Linear(2, 2))
        split = SplitModel(model, [torch.optim.SGD(model.parameters())], mesh, Job(), lambda: (0, 1, 3)[mesh.rank])
        model[0].num_batches_tracked += mesh.rank
        model(torch.full((2, 2), (torch.nan, 4.0, 8.0)[mesh.rank])).mean().backward()
        split.finish_gradients()
        assert 0 < split.gradient_norm() < torch.inf
        return model[0].running_mean.tolist(), model[0].num_batches_tracked.item()

    assert run_ranks({"fsdp": 3}, rank) == [([7.0, 7.0], 3)] * 3


class SideLoss(Block):
    def forward(self, x):
        output = super().forward(x)
        self.side = self.up_proj(output).square().mean()
        return output


def test_a_loss_that_a_block_stores_in_an_attribute_trains():
    def loss(model, ids):
        return mean_loss(model, ids) + sum(block.side for block in model.blocks)

    run_ranks({"fsdp": 2}, lambda mesh: Trial(mesh, lambda: Tied(SideLoss), loss).train())


class Skipping(Tied):
    """Drops whole blocks as `skipped` says, and decodes until a length that depends on the prompt."""

    skipped = ()

    def features(self, ids):
        x = self.embed(ids)
        for index, block in enumerate(self.blocks):
            x = x if index in self.skipped else block(x)
        return x

    @torch.inference_mode()
    def generate(self, ids):
        for _ in range(ids[0, 0]):
            ids = torch.cat([ids, self.head(self.features(ids))[:, -1:].argmax(-1)], 1)
        return ids


def test_ranks_generate_different_lengths_and_skipped_blocks_name_the_cause():
    def rank(mesh):
        trial = Trial(mesh, Skipping)
        for lengths in ([0, 3, 1], [2, 0, 2]):
            prompt = torch.tensor([[lengths[mesh.rank], 4]])
            assert trial.model.generate(prompt).equal(trial.whole.generate(prompt))
            trial.train(1)
        trial.whole.skipped = trial.model.skipped = (1,)
        trial.train(1)
        trial.model.skipped = (mesh.rank,)
        for call in (trial.model.generate, lambda ids: mean_loss(trial.model, ids).backward()):
            with pytest.raises(ScriptError, match=r"diverged.*LayerDrop.*parallel\.blocks"):
                call(torch.ones(1, 2, dtype=torch.long))

    run_ranks({"fsdp": 3}, rank)


def clamp_through_data(layer, _):
    layer.bias.data.clamp_(0, 1)


def test_unsupported_scripts_raise():
    def rank(mesh):
        model = Trial(mesh).model
        with pytest.raises(ScriptError, match=r"block blocks\.0.*block blocks\.1"):
            model.blocks[mesh.rank](torch.ones(WIDTH).double())
        model = Trial(mesh).model
        with pytest.raises(ScriptError, match=r"a call of the model.*state_dict"):
            model.state_dict() if mesh.rank else model(batch(0))
        with table.applied(), pytest.raises(ModelError, match="inputs="):
            mean_loss(model, batch(0)).backward(inputs=list(model.parameters()))
        with pytest.raises(ModelError, match="changes parameter weight in place"):
            Trial(mesh, lambda: nn.Embedding(WORDS, WORDS, max_norm=1)).train()
        for layer in ("head", "blocks.1.norm"):
            model = Trial(mesh).model
            model.get_submodule(layer).register_forward_pre_hook(clamp_through_data)
            with table.applied(), pytest.raises(ModelError, match=f"changes parameter {layer}.bias in place"):
                model(batch(0))
        x = torch.ones(WIDTH).double().requires_grad_()
        with pytest.raises(ModelError, match="create_graph"):
            torch.autograd.grad(Trial(mesh).model.blocks[0](x).sum(), x, create_graph=True)
        with pytest.raises(ModelError, match=r"rank 1 .* shape \(3, 2\), not \(2, 2\)"):
            Trial(mesh, lambda: nn.Linear(2, 2 + mesh.rank))
        with pytest.raises(ModelError, match=r"meta device.*file_backed_parameters"):
            Trial(mesh, lambda: nn.Linear(2, 2, device="meta"))

    run_ranks({"fsdp": 2}, rank)
