"""Several optimizers update their own parameters independently, and together match one process."""

import copy

import pytest
import torch
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from torch import nn

from paceline.errors import FrameError, OptimizerError
from paceline.model.describe import describe, enclosing_optimizer
from paceline.model.layout import lay_out
from paceline.model.spec import ALL_OPTIMIZERS, FROZEN, difference
from tests.support.shards import Cluster, assert_close, random_gradients


def generator():
    return nn.Sequential(nn.Linear(3, 7), nn.BatchNorm1d(7), nn.Linear(7, 4))


def critic():
    return nn.Sequential(nn.Linear(4, 9), nn.BatchNorm1d(9, affine=False), nn.Linear(9, 1))


def pair():
    """Two models that take turns, and their optimizers."""
    torch.manual_seed(0)
    both = nn.ModuleList([generator(), critic()]).double()
    return both, torch.optim.AdamW(both[0].parameters(), lr=0.01), torch.optim.SGD(both[1].parameters(), lr=0.1)


# The description


def test_parameters_belong_to_one_optimizer_and_buffers_to_all():
    both, first, second = pair()
    both[0][0].bias.requires_grad_(False)
    both.append(nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2)))  # in no optimizer
    both.register_buffer("round", torch.tensor(0))
    spec = describe(both, [first, second])
    assert {t.name: (t.optimizer_index, t.group) for t in spec.tensors if t.name[:1] in "01"} == {
        "0.0.weight": (0, 0),
        "0.0.bias": (0, FROZEN),
        "0.1.weight": (0, 0),
        "0.1.bias": (0, 0),
        "0.2.weight": (0, 0),
        "0.2.bias": (0, 0),
        "1.0.weight": (1, 0),
        "1.0.bias": (1, 0),
        "1.2.weight": (1, 0),
        "1.2.bias": (1, 0),
    }
    assert all((t.optimizer_index, t.group) == (0, FROZEN) for t in spec.tensors if t.name[0] == "2")
    assert {b.optimizer_index for b in spec.buffers} == {ALL_OPTIMIZERS}
    for optimizer_index in range(2):
        chunks = [chunk for chunk in lay_out(spec, 2, 100).of_optimizer(optimizer_index) if chunk.kind == "buffer"]
        assert sorted(s.tensor for chunk in chunks for s in chunk.slices) == list(range(len(spec.buffers)))
    assert {b.optimizer_index for b in describe(both, [first, second], here=True).buffers} == {0}, (
        "one copy, in shared memory"
    )
    assert [enclosing_optimizer(both, module, spec) for module in (both[0][1], both[1][1], both[2])] == [0, 1, 0]
    assert [o.cls for o in spec.optimizers] == ["torch.optim.adamw:AdamW", "torch.optim.sgd:SGD"]


def test_one_model_with_an_optimizer_for_its_embeddings_and_one_for_the_rest():
    model = nn.Sequential(nn.Embedding(5, 3), nn.Linear(3, 2), nn.BatchNorm1d(2))
    rest = [*model[1].parameters(), *model[2].parameters()]
    groups = [{"params": rest[:1]}, {"params": rest[1:]}]
    spec = describe(model, [torch.optim.Adagrad(model[0].parameters()), torch.optim.SGD(groups, lr=0.1)])
    assert [(t.optimizer_index, t.group) for t in spec.tensors] == [(0, 0), (1, 0), (1, 1), (1, 1), (1, 1)]


def test_a_critic_may_be_switched_off_at_first():
    both, first, second = pair()
    both[1].requires_grad_(False)
    assert {t.group for t in describe(both, [first, second]).tensors} == {0}
    both[1][0].weight.requires_grad_(True)
    frozen = {t.name for t in describe(both, [first, second]).tensors if t.group == FROZEN}
    assert frozen == {"1.0.bias", "1.2.weight", "1.2.bias"}, "which it does not train"


def test_overlapping_or_foreign_parameters_raise():
    both, first, second = pair()
    again = torch.optim.SGD([both[0][2].bias, *both[1].parameters()], lr=0.1)
    with pytest.raises(OptimizerError, match=r"0\.2\.bias is in optimizer 0 and in optimizer 1"):
        describe(both, [first, again])
    stranger = torch.optim.Adam(critic().parameters())
    with pytest.raises(OptimizerError, match=r"optimizer 2 \(Adam\) has no parameter of the models"):
        describe(both, [first, second, stranger])
    stray = torch.optim.SGD([*both[1].parameters(), nn.Parameter(torch.zeros(2, 5))], lr=0.1)
    with pytest.raises(OptimizerError, match=r"optimizer 1 \(SGD\)'s param group 0 has a tensor .*\(2, 5\)"):
        describe(both, [first, stray])


def test_difference_names_the_optimizer():
    both, first, second = pair()
    spec = describe(both, [first, second])
    assert difference(spec, describe(both, [first, second])) is None
    assert difference(spec, describe(both, [first])) == "it has 1 optimizer, not 2"
    moved = torch.optim.AdamW([*both[0].parameters(), both[1][0].weight], lr=0.01)
    rest = torch.optim.SGD([p for p in both[1].parameters() if p is not both[1][0].weight], lr=0.1)
    assert difference(spec, describe(both, [moved, rest])) == "parameter 1.0.weight has optimizer 0, not 1"
    second.param_groups[0]["lr"] = 0.2
    assert difference(spec, describe(both, [first, second])) == "optimizer 1's param group 0 has lr = 0.2, not 0.1"


# Updates

KINDS = {
    "adam": lambda ps: torch.optim.Adam(ps, lr=0.01),
    "momentum": lambda ps: torch.optim.SGD(ps, lr=0.1, momentum=0.9),
    "whole": lambda ps: torch.optim.Adafactor(ps, lr=0.01),
}


@settings(max_examples=40, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(
    kinds=st.lists(st.sampled_from(sorted(KINDS)), min_size=2, max_size=2),
    shards=st.integers(1, 3),
    piece_bytes=st.sampled_from([24, 200, 10_000]),
    steps=st.lists(st.tuples(st.integers(0, 1), st.floats(0.1, 9), st.booleans()), max_size=6),
)
def test_optimizers_that_take_turns_equal_one_process(kinds, shards, piece_bytes, steps):
    """Each step is of one optimizer, with a weight between its two workers. An update may wait, summed, for its norm
    while the other optimizer's is made."""
    both, _, _ = pair()
    optimizers = [KINDS[kind](model.parameters()) for kind, model in zip(kinds, both, strict=True)]
    cluster = Cluster(both, *optimizers, shards=shards, piece_bytes=piece_bytes, workers=2)
    draws, held = torch.Generator().manual_seed(len(steps)), {}
    for step, (optimizer_index, weight, waits) in enumerate(steps):
        if optimizer_index in held:
            cluster.apply(held.pop(optimizer_index), optimizer_index=optimizer_index)
        gradients = [random_gradients(both, draws) for _ in range(2)]
        shares = [weight / (weight + 1), 1 / (weight + 1)]
        keys = [cluster.push(worker, step, gradients[worker], optimizer_index) for worker in range(2)]
        squared = cluster.reduce([(key, share, 0.0) for key, share in zip(keys, shares, strict=True)], optimizer_index)
        for name, parameter in both.named_parameters():
            parameter.grad = sum(share * g[name] for share, g in zip(shares, gradients, strict=True))
        norm = nn.utils.clip_grad_norm_(both[optimizer_index].parameters(), 2.0)
        torch.testing.assert_close(squared**0.5, float(norm), rtol=1e-12, atol=0)
        optimizers[optimizer_index].step()
        held[optimizer_index] = min(1.0, 2.0 / (squared**0.5 + 1e-6))
        if not waits:
            cluster.apply(held.pop(optimizer_index), optimizer_index=optimizer_index)
    for optimizer_index, scale in held.items():
        cluster.apply(scale, optimizer_index=optimizer_index)
    made = [sum(index == each for index, _, _ in steps) for each in range(2)]
    assert all(store.versions == made for store in cluster.stores)
    assert not any(len(store.staged) for store in cluster.stores)
    assert_close(cluster.pull(), both.state_dict(), 1e-12 if "whole" not in kinds else 1e-6)


def test_an_update_touches_its_own_optimizer_alone():
    """Chunk after chunk, as without clipping: parameters, buffers, optimizer state, and what is remembered."""
    both, first, second = pair()
    cluster = Cluster(both, first, second, shards=2, piece_bytes=100)
    before = copy.deepcopy(cluster.pull())
    for model in cluster.models[0]:
        model[1].running_mean.fill_(5.0)
        model[1].num_batches_tracked.fill_(3)
    key = cluster.push(0, 0, random_gradients(both, torch.Generator().manual_seed(1)), optimizer_index=1)
    for store in cluster.stores:
        given = [
            chunk
            for chunks in store.update([(key, 1.0, 0.0)], 1, ({"lr": 0.1},), optimizer_index=1)
            for chunk in chunks
        ]
        assert sorted(chunk.index for chunk in given) == [p.index for p in store.chunks if p.optimizer_index == 1]
        assert store.versions == [0, 1]
        states = {chunk.optimizer_index: store.edits.state(chunk)[0] for chunk in store.chunks if chunk.kind == "param"}
        assert not states.get(0)
    cluster.newest = 1
    after = cluster.pull()
    changed = {name for name, value in after.items() if not torch.equal(value, before[name])}
    buffers = {name for name in after if name.endswith(("running_mean", "num_batches_tracked"))}
    assert changed == buffers | {name for name, _ in both.named_parameters() if name[0] == "1"}


def test_a_read_is_remembered_by_optimizer():
    both, first, second = pair()
    cluster = Cluster(both, first, second)
    gradients = random_gradients(both, torch.Generator().manual_seed(1))
    for store in cluster.stores:
        store.remember(0, optimizer_index=1)
    with pytest.raises(FrameError, match="worker 0"):
        cluster.update([(cluster.push(0, 0, gradients), 1.0, 0.5)])
    for store in cluster.stores:
        store.remember(0)
    for optimizer_index in range(2):
        cluster.update([(cluster.push(0, 1, gradients, optimizer_index), 1.0, 0.5)], optimizer_index=optimizer_index)
    assert cluster.versions == [1, 1]


def test_nonfinite_gradients_are_checked_per_optimizer():
    both, first, second = pair()
    (replica,) = Cluster(both, first, second).replicas
    gradients = random_gradients(both, torch.Generator().manual_seed(1))
    gradients["1.0.weight"][0, 0] = float("nan")
    assert replica.first_nonfinite(gradients) is None
    assert replica.first_nonfinite(gradients, optimizer_index=1) == "1.0.weight"
