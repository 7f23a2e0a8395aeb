"""A pipelined model trains like the same model in one process."""

import random
from collections import namedtuple
from dataclasses import dataclass

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from paceline.split.link_mesh import LinkMesh
from paceline.split.pipeline import stage_assignment, stages
from paceline.split.sharing.messages import Channel, LinkChannel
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
Pair = namedtuple("Pair", "hidden penalty")


@pytest.mark.parametrize(("ranks", "tied", "threaded", "steps"), [(2, True, True, 4), (3, False, False, 2)])
def test_schedules(run_ranks, ranks, tied, threaded, steps):
    def check(mesh):
        if not threaded:
            stages.THREADED_DEVICES = ()
        batches = list(token_batches(steps))
        batches[0]["labels"][:3] = -100  # a micro-batch without tokens
        for schedule, explicit in ("gpipe", False), ("interleaved", False), ("1f1b", True), ("interleaved", True):
            options = {"explicit": explicit, "weight": count_tokens, "schedule": schedule}
            pipeline = assert_trains_alike(mesh, LanguageModel(tied), token_loss, batches, **options)
            assert pipeline.shared.placement.holders("embedding.weight") == (0,)
            assert pipeline.shared.placement.holders("head.weight") == (0 if tied else ranks - 1,)

    run_ranks({"pipeline": ranks}, check)


def unet(net, x):
    first = net.blocks[0](stem := net.stem(x))
    return net.head(net.blocks[3](net.blocks[2](net.blocks[1](first)) + first * stem) + stem)


def outer_residual(net, x):
    for block in net.blocks:
        x = x + block(net.stem(x)) / 4
    return net.head(x)


def checkpointed(net, x):
    x = net.stem(x)
    for block in net.blocks:
        x = checkpoint(block, x, use_reentrant=False)
    return net.head(x)


class Penalized(Block):
    def forward(self, x):
        return Pair(super().forward(x), x.square().mean(1, keepdim=True))


def penalized(net, x):
    total = 0
    for block in net.blocks:
        x, penalty = block(x)
        total = total + penalty / 10
    return net.head(x) + total


def unlike_layers():
    torch.manual_seed(0)
    relu = nn.ReLU(inplace=True)
    layers = nn.Unflatten(1, (2, 3)), nn.Conv1d(2, 4, 2), relu, nn.Flatten(), nn.Linear(8, 5), relu, nn.Linear(5, 3)
    return nn.Sequential(*layers).double()


def shared_and_frozen():
    net = Net()
    net.blocks[3].linear.weight = net.blocks[1].linear.weight
    net.stem.requires_grad_(False)
    net.blocks[0].requires_grad_(False)
    return net


MODELS = {
    "skips over a cut": lambda: Net(unet),
    "residuals outside the blocks": lambda: Net(outer_residual),
    "own checkpointing": lambda: Net(checkpointed),
    "auxiliary loss per example": lambda: Net(penalized, Penalized),
    "blocks called twice": lambda: Net(lambda net, x: chain(net, net.blocks(x)) / 4),
    "batch second in the blocks": lambda: Net(lambda net, x: chain(net, torch.stack([x, -x])).sum(0)),
    "unlike layers": unlike_layers,
    "shared and frozen weights": shared_and_frozen,
}


@pytest.mark.parametrize("name", MODELS)
def test_model_structures(run_ranks, name):
    def check(mesh):
        for explicit in (False, True):
            assert_trains_alike(mesh, MODELS[name](), square, vectors((7, 1, 5)), explicit=explicit)

    run_ranks(TWO, check)


def accumulated(model, x):
    square(model, x[:2]).backward()
    return square(model, x[2:])


LOSSES = {
    "contrastive": contrastive,
    "maximum": lambda model, x: model(x).max(),
    "accumulated": accumulated,
    "inner module": chain,
    "single blocks": unet,
    "penalty on replicated weights": lambda model, x: square(model, x) + model.stem.weight.square().sum(),
}


@pytest.mark.parametrize("name", LOSSES)
def test_the_plain_loop_accepts_any_loss(run_ranks, name):
    def check(mesh):
        assert_trains_alike(mesh, Net(), lambda model, x: LOSSES[name](model, x).mean(), vectors())

    run_ranks(TWO, check)


def test_batch_norm_on_whole_batches_and_inputs_that_only_look_batched(run_ranks):
    def check(mesh):
        assert_trains_alike(mesh, Net(block=lambda: nn.BatchNorm1d(WIDTH)), square, vectors(), micro_batches=1)
        model = Net(lambda net, x: net.norm(chain(net, x)), norm=nn.BatchNorm1d(2))
        assert_trains_alike(mesh, model, square, vectors())
        split(model, mesh)
        model(vectors()[0])
        assert model.norm.num_batches_tracked == 1
        mask = torch.ones(WIDTH, WIDTH).tril().double()
        for rows in (WIDTH, 4), (4, WIDTH):
            masked = Net(lambda net, x, mask: chain(net, x @ mask))
            assert_trains_alike(mesh, masked, lambda model, x: model(x, mask).mean(), vectors(rows))

    run_ranks(TWO, check)


def test_a_flat_sequential_keeps_tied_weights_on_one_rank(run_ranks):
    def check(mesh):
        parts = LanguageModel(layers=2)
        model = nn.Sequential(parts.embedding, *parts.blocks, parts.norm, parts.head)
        assert assert_trains_alike(mesh, model, token_loss, token_batches(2)).shared.placement.holders("4.weight") == (
            0,
        )

    run_ranks(TWO, check)


def test_pytorch_transformer_with_padding(run_ranks):
    def check(mesh):
        torch.manual_seed(0)
        model = nn.Transformer(WIDTH, 2, 2, 1, 8, dropout=0, batch_first=True).double()
        x = torch.randn(5, 4, WIDTH).double()
        batch = x, torch.arange(4) > torch.arange(5)[:, None]

        def loss_of(model, batch):
            return model(batch[0], batch[0], src_key_padding_mask=batch[1]).sin().mean()

        assert_trains_alike(mesh, model.eval(), loss_of, [batch], cuts=(1,))
        with torch.no_grad():
            expected = loss_of(model, batch)
            split(model, mesh, cuts=(1,))
            assert loss_of(model, batch) == expected

    run_ranks(TWO, check)


def test_a_string_argument_selects_the_path_of_a_compiled_model(run_ranks):
    def check(mesh):
        def loss_of(model, x):
            compiled = torch.compile(model, backend="eager")
            return (compiled(x, "chain") * compiled(x, "unet")).mean()

        model = Net(lambda net, x, mode: chain(net, x) if mode == "chain" else unet(net, x))
        assert_trains_alike(mesh, model, loss_of, vectors((4,)))

    run_ranks(TWO, check)


def test_dropout_does_not_depend_on_cuts_or_checkpointing(run_ranks):
    def run(mesh, function, cut):
        def block():
            return nn.Sequential(Block(), nn.Dropout(0.3))

        model = Net(lambda net, x: function(net, x := net.drop(x)) + x[:, :2], block, drop=nn.Dropout(0.3))
        split(model, mesh, cuts=(cut,))
        random.seed(0)
        x = torch.ones(6, WIDTH).double()
        first, second = model(x), model(x)
        assert not first.equal(second)
        assert not first[:2].equal(first[2:4])
        first.sum().backward()
        gradient, draws = model.stem.weight.grad.tolist(), (torch.rand(()).item(), random.random())
        with torch.no_grad():
            return first.tolist(), gradient, draws, model(x).tolist(), torch.rand(()).item()

    results = run_ranks(TWO, lambda mesh: [run(mesh, chain, 1), run(mesh, chain, 3), run(mesh, checkpointed, 2)])
    assert all(each == results[0][0] for rank in results for each in rank)


def test_evaluation_autocast_and_spans(run_ranks):
    def check(mesh):
        model, reference, x = Net(unet).float(), Net(unet).float(), vectors()[0].float()
        pipeline, state = split(model, mesh), torch.get_rng_state()
        for mode in (torch.no_grad, torch.inference_mode):
            with mode():
                tolerance = 1e-6 if isinstance(mesh, LinkMesh) else 0  # Machines evaluate in micro-batches.
                torch.testing.assert_close(model(x), reference(x), atol=tolerance, rtol=0)
        for each in (model, reference):
            with torch.autocast("cpu", torch.bfloat16):
                loss = square(each, x)
            loss.backward()
        torch.testing.assert_close(model.stem.weight.grad, reference.stem.weight.grad, atol=0.02, rtol=0.02)
        assert torch.get_rng_state().equal(state)
        expected = [(mesh.rank, mesh.rank, index, kind) for kind in ("forward", "backward") for index in range(3)]
        assert [span[:4] for span in pipeline.take_spans() if span.kind != "weights"] == expected
        assert not pipeline.take_spans()

    run_ranks(TWO, check)


@pytest.mark.parametrize(
    ("slowdowns", "costs", "cuts"),
    [((1, 2), [1] * 6, (4,)), ((2, 1), [1] * 6, (2,)), ((1, 1), [1] * 5 + [5], (5,)), ((1, 1), [1] * 6, (3,))],
)
def test_balancing_follows_measured_time(run_ranks, slowdowns, costs, cuts):
    def check(mesh):
        elapsed, moves, model = [], [], Net(layers=6)
        stage_assignment.read_clock = lambda device: sum(elapsed)
        for block, cost in zip(model.blocks, costs, strict=True):
            block.register_forward_hook(lambda *_, cost=cost: elapsed.append(cost * slowdowns[mesh.rank]))

        def prepare(pipeline):
            pipeline.enable_balancing(lambda: moves.append(pipeline.shared.placement.cuts))

        assert assert_trains_alike(mesh, model, square, vectors(), prepare=prepare).shared.placement.cuts == cuts
        assert assert_trains_alike(
            mesh, model, square, vectors(), prepare=prepare, cuts=(1,)
        ).shared.placement.cuts == (1,)
        assert moves == ([] if cuts == (3,) else [cuts])

    run_ranks(TWO, check)


def test_messages_keep_structure_shapes_and_dtypes(run_ranks):
    @dataclass
    class Record:
        text: str

    tensors = [torch.ones(0, 3), torch.tensor(True), torch.rand(3, 4).T.bfloat16(), torch.arange(4)[::4]]
    others = {1: Pair(None, 2.5), "long": (Record("x" * 9000), torch.Size([2]))}

    def check(mesh):
        channel = LinkChannel(mesh) if isinstance(mesh, LinkMesh) else Channel(mesh)
        received = channel.broadcast((tensors, others) if mesh.rank else None, 1)
        torch.testing.assert_close(received[0], tensors, rtol=0, atol=0)
        assert received[1] == others

    run_ranks(TWO, check)
