"""Passes that probe, time or recompute a model leave it as one process would have it."""

import collections
import copy
import random
import threading

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

from paceline.errors import CheckFailed, ModelError
from paceline.model.passes.model_state import ModelState
from paceline.model.passes.recompute import apply_recompute
from paceline.model.passes.trials import trial_pass, undone
from paceline.split.sharing.dataflow import Dataflow
from tests.split.pipeline.models import WIDTH, Block, Net, chain, square, vectors
from tests.support.ways import run_way

CPU = torch.device("cpu")
PIPELINES = ["pipeline on one host", "pipeline", "chosen pipeline"]
OTHERS = ["shares", "chosen shares", "alone"]
LOG = []


class Statistics:
    def __init__(self):
        self.calls, self.lengths = 0, collections.Counter()


class Busy(nn.Module):
    """Changes every kind of state in each call."""

    def __init__(self):
        super().__init__()
        self.linear, self.statistics = nn.Linear(WIDTH, WIDTH), Statistics()
        self.register_parameter("late", None)
        self.register_buffer("total", torch.zeros(()))
        self.calls, self.ticks, self.array = 0, torch.zeros(()), np.zeros(2)
        self.nested, self.recent = {"sizes": [0], "seen": set()}, collections.deque([0], maxlen=2)
        self.generators = [torch.Generator(), random.Random(1), np.random.default_rng(2), np.random.RandomState(3)]

    def draw(self):
        own, *others = self.generators
        return [torch.rand((), generator=own).item(), *(each.random() for each in others)]

    def forward(self, x):
        self.calls += 1
        self.statistics.calls += 1
        self.statistics.lengths[len(x)] += 1
        self.total += 1
        self.ticks += 1
        self.array += 1
        self.nested["sizes"].append(len(x))
        self.nested["seen"].add(self.calls)
        self.recent.append(self.calls)
        if self.late is None:
            self.late, self.extra = nn.Parameter(torch.ones(())), nn.Tanh()
            self.register_buffer("cache", torch.ones(WIDTH))
            self.linear.register_forward_hook(lambda module, args, output: 2 * output)
        factor = sum(self.draw()) + len(self.nested["sizes"]) + self.statistics.calls + self.array[0] + self.ticks
        return self.extra(self.linear(x) * factor / 50)

    def describe(self):
        counts = self.calls, vars(self.statistics), self.total.item(), self.ticks.item(), self.array.tolist()
        names = list(self.state_dict()), list(self._modules), len(self.linear._forward_hooks)
        return counts, names, self.nested, list(self.recent), self.draw()


@pytest.mark.parametrize("carries_over", [False, True])
@pytest.mark.parametrize("earlier_calls", [0, 1])
def test_trials_leave_no_trace(carries_over, earlier_calls):
    model, x = Busy(), torch.ones(2, WIDTH)
    for _ in range(earlier_calls):
        model(x)
    reference, sizes, total = copy.deepcopy(model), model.nested["sizes"], model.total
    with undone(model, model):
        for _ in range(2):
            with trial_pass(model, CPU, carries_over) as changes:
                model(x)
            assert changes.buffers == ["total"]
        assert model.calls == earlier_calls + 2 * carries_over
    assert model.describe() == reference.describe()
    assert model.nested["sizes"] is sizes
    assert model.total is total


def test_weights_gradients_and_the_variables_of_hooks_are_restored():
    model, outputs, calls = nn.Linear(300, 300), {}, 0
    model.bias.grad = torch.ones(300)
    expected = copy.deepcopy(model.state_dict())

    def hook(module, args, output):
        nonlocal calls
        calls, outputs["latest"] = calls + 1, output
        LOG.append(random.random())

    def function():
        model.weight.data[:5].mul_(2)
        model.bias.data = torch.zeros(300)
        model.weight.register_hook(torch.zeros_like)
        with torch.enable_grad():
            model(torch.rand(300)).sum().backward()
        model.weight.requires_grad_(False)

    model.register_forward_hook(hook)
    states = torch.get_rng_state(), random.getstate()
    with undone(model, function), trial_pass(model, CPU):
        function()
    torch.testing.assert_close(model.state_dict(), expected, atol=0, rtol=0)
    assert (calls, outputs, LOG, model.weight.grad) == (0, {}, [], None)
    assert model.bias.grad.equal(torch.ones(300))
    assert (torch.get_rng_state().equal(states[0]), random.getstate()) == (True, states[1])
    model.weight.sum().backward()
    assert model.weight.grad.all()


def test_an_object_that_threads_share_keeps_its_changes():
    model = Busy()
    model.statistics.lock = threading.Lock()
    with ModelState(model).replayed():
        model.statistics.calls = 5
    assert model.statistics.calls == 5


def test_recomputation_repeats_no_change():
    torch.manual_seed(0)
    reference = nn.Sequential(Busy(), Busy())
    apply_recompute(model := copy.deepcopy(reference), 1)
    for each in (model, reference):
        for _ in range(2):
            (each(torch.ones(2, WIDTH)) + each(torch.ones(1, WIDTH))).sum().backward()
    assert [block.describe() for block in model] == [block.describe() for block in reference]
    torch.testing.assert_close(*([p.grad for p in each.parameters()] for each in (model, reference)), atol=0, rtol=0)


def assert_trains_alike(split, model):
    reference, ranks = copy.deepcopy(model), split(model)
    for x in vectors():
        losses = [square(each, x) for each in (model, reference)]
        torch.testing.assert_close(*losses)
        sum(losses).backward()
    ranks.finish_gradients()
    for own, whole in zip(model.parameters(), reference.parameters(), strict=True):
        torch.testing.assert_close((own.clone(), own.grad.clone()), (whole, whole.grad))


class PreparedOnce(Block):
    is_ready = False

    def forward(self, x):
        if not self.is_ready:
            self.is_ready = True
            self.linear.register_forward_hook(lambda module, args, output: 2 * output)
            self.register_buffer("table", torch.arange(WIDTH), persistent=False)
        return super().forward(x) + self.table / 10


@pytest.mark.parametrize("way", PIPELINES + OTHERS)
def test_lazy_hooks_and_caches_are_built_once(way):
    run_way(way, lambda split: assert_trains_alike(split, Net(block=PreparedOnce)))


def counted(net, x):
    net.calls.append("forward")
    if not hasattr(net, "projection"):
        net.projection = torch.randn(WIDTH, WIDTH, dtype=x.dtype)
    return chain(net, x @ net.projection)


@pytest.mark.parametrize("way", OTHERS)
def test_counters_and_a_lazy_random_projection_are_those_of_one_process(way):
    def check(split):
        model = Net(counted)
        model.calls = []
        reference, _ = copy.deepcopy(model), split(model)
        found = []
        for each in (model, reference):
            torch.manual_seed(1)
            found.append([square(each, x) for x in vectors()])
        torch.testing.assert_close(*found)
        assert model.calls == reference.calls

    run_way(way, check)


class NormalizedOnce(Block):
    """Sets its bias from the first batch, as the activation norm of a flow does."""

    is_ready = False

    def forward(self, x):
        if not self.is_ready:
            self.is_ready = True
            self.linear.bias.data.copy_(-x.mean(0))
        return super().forward(x)


@pytest.mark.parametrize("way", ["chosen pipeline", "chosen shares"])
def test_an_initialization_from_data_sees_the_whole_first_batch(way):
    run_way(way, lambda split: assert_trains_alike(split, Net(block=NormalizedOnce)))


class RescaledOnce(Block):
    is_ready = False

    def forward(self, x):
        if not self.is_ready:
            self.is_ready = True
            self.linear.weight.data.mul_(0.5)
        return super().forward(x)


@pytest.mark.parametrize("way", ["pipeline on one host", "alone", "chosen shares"])
def test_a_weight_is_rescaled_once(way):
    run_way(way, lambda split: assert_trains_alike(split, Net(block=RescaledOnce)))


class Growing(Block):
    def forward(self, x):
        if not hasattr(self, "gain"):
            self.gain = nn.Parameter(torch.ones(()))
        return self.gain * super().forward(x)


def test_a_pipeline_stops_at_a_block_that_creates_a_parameter():
    with pytest.raises(CheckFailed, match=r"creates parameters.*call the model once before creating the optimizer"):
        run_way("pipeline on one host", lambda split: assert_trains_alike(split, Net(block=Growing)))


def test_a_pipeline_refuses_a_first_pass_that_it_would_change():
    with pytest.raises(ModelError, match=r"blocks\.0"):
        run_way("pipeline on one host", lambda split: assert_trains_alike(split, Net(block=NormalizedOnce)))


class Operators(TorchDispatchMode):
    """Records the operators below a `Dataflow`, and stands in for cuDNN."""

    def __init__(self):
        super().__init__()
        self.random = []

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        if torch.Tag.nondeterministic_seeded in func.tags:
            self.random.append(args)
            return torch.zeros(1)
        return func(*args, **(kwargs or {}))


@pytest.mark.parametrize("kind", [nn.LSTM, nn.GRU, nn.RNN])
@pytest.mark.parametrize("is_packed", [False, True])
def test_a_trial_turns_off_recurrent_dropout_before_any_kernel_sees_it(kind, is_packed):
    layer, x = kind(3, 4, num_layers=2, dropout=0.5), torch.ones(5, 2, 3)
    x = nn.utils.rnn.pack_padded_sequence(x, [5, 3]) if is_packed else x
    with torch.no_grad(), Operators() as operators, Dataflow({}, 0.5) as flow:
        found = layer(x)[0]
    assert (operators.random, flow.is_random, flow.is_repeatable) == ([], True, True)
    torch.testing.assert_close(found.data, layer.eval()(x)[0].data)


def test_cudnn_never_gets_a_dropout_state_for_no_dropout():
    with Operators() as operators, Dataflow({}, 0.5):
        torch._cudnn_init_dropout_state(0.5, True, 7, dtype=torch.uint8, device=CPU)
    assert operators.random == [(0.5, True, 7)]


@pytest.mark.filterwarnings("error")
def test_a_penalty_with_a_graph_is_read_without_a_warning():
    model = nn.Linear(1, 1)
    state = ModelState(model)
    model.penalty = model.weight.sum() * 0 + 3
    warned_always = torch.is_warn_always_enabled()
    torch.set_warn_always(True)  # PyTorch otherwise warns only once in a process.
    try:
        numbers = state.read_numbers()
    finally:
        torch.set_warn_always(warned_always)
    assert numbers["penalty", id(vars(model))] == 3
