"""A backward pass waits in the queue only if the script cannot change what it reads."""

import copy
import sys
import types

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from benchmarks.paced.jobs import Job as PacedJob
from benchmarks.paced.model import PacedModel
from paceline.machines.turns.turn import Report
from paceline.split.sharing import delays, messages
from paceline.split.sharing.kept_graphs import KeptGraphs
from paceline.split.sharing.outputs import Summary
from tests.machines.test_accumulation import on_machines, train

WIDTH = 6
WAYS = ["turns", "three turns", "pipeline"]
OUTSIDE = types.SimpleNamespace()
FACTOR = 1.0


@pytest.fixture(autouse=True, scope="module")
def _known_records():
    """Each fork would otherwise search all classes for them."""
    for kind in Report, Summary:
        messages._find_record(kind.__module__, kind.__qualname__)


def batches():
    return torch.randn(3, 6, 2, WIDTH, generator=torch.Generator().manual_seed(1), dtype=torch.float64)


class Block(nn.Module):
    """Applies `use(self, hidden)` between two layers. The first one keeps `use` inside the graph."""

    def __init__(self, use):
        super().__init__()
        self.first, self.second = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH)
        self.frozen = nn.Parameter(torch.rand(WIDTH), requires_grad=False)
        self.register_buffer("bank", torch.rand(2, WIDTH))
        self.plain = torch.rand(WIDTH, dtype=torch.float64)
        self.array = np.linspace(1, 2, WIDTH)
        self.known = nn.Sequential(nn.LeakyReLU(0.5), nn.BatchNorm1d(WIDTH, affine=False).eval(), nn.Tanh())
        self.scale = 1.0
        self.use = use

    def forward(self, x):
        return self.second(self.use(self, self.first(x))).tanh()


def build(use):
    torch.manual_seed(0)
    return nn.Sequential(Block(use), Block(use)).double()


def reset_outside():
    global FACTOR
    FACTOR = ByClass.factor = 1.0
    OUTSIDE.tensor = torch.linspace(1, 2, WIDTH, dtype=torch.float64)


def assert_like_one_process(way, use, one_pass):
    """Return the most passes that each machine has had in its queue after `one_pass`."""

    def fit(prepare):
        reset_outside()
        model = build(use)
        split = prepare(model)
        queued = [0]

        def counted(model, x):
            result = one_pass(model, x)
            queued.append(len(split.shared.gradients.queue) if split else 0)
            return result

        seen, state = train(model, counted, batches(), split.finish_gradients if split else lambda: None)
        return (seen, {name: each for name, each in state.items() if "weight" in name}), max(queued)

    expected, _ = fit(lambda _: None)
    results = on_machines(way, lambda _, split: fit(split))
    for found, _ in results:
        torch.testing.assert_close(found, expected, rtol=0, atol=1e-10)
    return [queued for _, queued in results]


def plain_pass(model, x):
    (loss := model(x).square().mean()).backward()
    return loss.detach()


def then(change):
    def one_pass(model, x):
        loss = plain_pass(model, x)
        for block in model:
            change(block)
        return loss

    return one_pass


# What the script changes after backward() -----------------------------------------------------------------------------


class ByGlobal(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        return x.clone()

    @staticmethod
    def backward(ctx, gradient):
        return scaled_by_global(gradient)


def scaled_by_global(gradient):
    return gradient * FACTOR


class ByClass(ByGlobal):
    factor = 1.0

    @staticmethod
    def backward(ctx, gradient):
        return gradient * ByClass.factor


class ByContext(torch.autograd.Function):
    """Its code is self-contained, so only the type of `source` decides."""

    @staticmethod
    def forward(ctx, x, source):
        ctx.source = source
        return x.clone()

    @staticmethod
    def backward(ctx, gradient):
        return gradient * getattr(ctx.source, "scale", ctx.source), None


def hooked(block, hidden):
    if hidden.requires_grad:
        hidden.register_hook(lambda gradient: gradient * block.scale)
    return hidden


def in_place_on_a_view(block, hidden):
    hidden = hidden.clone()
    hidden[:, :3].mul_(block.plain[:3])
    return hidden


def packed(block, hidden):
    with torch.autograd.graph.saved_tensors_hooks(lambda x: x.detach(), lambda x: x * block.scale):
        return hidden.sin()


def shrink_global(_):
    global FACTOR
    FACTOR *= 0.9


def shrink_class(_):
    ByClass.factor *= 0.9


def shrink_scale(block):
    block.scale *= 0.9


def shrink_array(array):
    array *= 0.9


def change_known_layers(block):
    block.known[0].negative_slope *= 0.9
    block.known[1].running_var.data.mul_(0.9)


def recomputed(function, is_reentrant=False):
    return lambda block, hidden: checkpoint(function(block), hidden, use_reentrant=is_reentrant)


CHANGES = {
    "buffer": (lambda b, h: h * b.bank, lambda b: b.bank.mul_(0.9)),
    "buffer through data": (lambda b, h: h * b.bank[0], lambda b: b.bank.data.mul_(0.9)),
    "buffer through numpy": (lambda b, h: h * b.bank.detach(), lambda b: shrink_array(b.bank.numpy())),
    "buffer as a layer's input": (lambda b, h: h + b.first(b.bank), lambda b: b.bank.data.mul_(0.9)),
    "weight as a layer's input": (lambda b, h: h + b.first(b.frozen), lambda b: b.frozen.data.mul_(0.9)),
    "attribute": (lambda b, h: h * b.plain, lambda b: b.plain.data.mul_(0.9)),
    "array": (lambda b, h: h * torch.from_numpy(b.array), lambda b: shrink_array(b.array)),
    "global tensor": (lambda b, h: h * OUTSIDE.tensor, lambda b: OUTSIDE.tensor.data.mul_(0.9)),
    "frozen weight": (lambda b, h: h * b.frozen, lambda b: b.frozen.mul_(0.9)),
    "frozen weight through data": (lambda b, h: h * b.frozen, lambda b: b.frozen.data.mul_(0.9)),
    "in place on a view": (in_place_on_a_view, lambda b: b.plain.data.mul_(0.9)),
    "function with a global": (lambda b, h: ByGlobal.apply(h), shrink_global),
    "function with a class attribute": (lambda b, h: ByClass.apply(h), shrink_class),
    "function with a module": (lambda b, h: ByContext.apply(h, b), shrink_scale),
    "function with a tensor": (lambda b, h: ByContext.apply(h, b.plain), lambda b: b.plain.mul_(0.9)),
    "hook": (hooked, shrink_scale),
    "unpack hook": (packed, shrink_scale),
    "checkpoint with a global": (recomputed(lambda b: lambda h: (h * FACTOR).sin()), shrink_global),
    "reentrant checkpoint": (recomputed(lambda b: lambda h: (h * FACTOR).sin(), True), shrink_global),
    "checkpoint with an argument": (
        lambda b, h: checkpoint(torch.mul, h, b.plain, use_reentrant=False),
        lambda b: b.plain.data.mul_(0.9),
    ),
    "checkpoint of known layers": (recomputed(lambda b: b.known), change_known_layers),
}


@pytest.mark.parametrize("way", ["turns", "pipeline"])
@pytest.mark.parametrize("name", CHANGES)
def test_a_change_after_backward_does_not_reach_that_pass(way, name):
    use, change = CHANGES[name]
    assert_like_one_process(way, use, then(change))


@pytest.mark.parametrize("way", WAYS)
def test_a_large_tensor_of_the_script_is_not_copied_and_the_pass_runs_at_once(way, monkeypatch):
    monkeypatch.setattr(delays, "MAX_COPIED_BYTES", 8)
    use, change = CHANGES["buffer through data"]
    assert not any(assert_like_one_process(way, use, then(change)))


@pytest.mark.parametrize("way", ["turns", "pipeline"])
def test_the_script_may_reuse_the_gradient_that_it_has_passed(way):
    def one_pass(model, x):
        gradient = x.clone()
        model(x).backward(gradient)
        gradient.zero_()
        return 0

    assert any(assert_like_one_process(way, lambda b, h: h, one_pass))


@pytest.mark.parametrize("way", ["turns", "pipeline"])
def test_a_hook_does_not_see_the_passes_before_it_was_registered(way):
    def one_pass(model, x):
        loss = plain_pass(model, x)
        with model[0].first.weight.register_hook(lambda gradient: gradient * 0), torch.no_grad():
            return loss + model(x).sum()

    assert_like_one_process(way, lambda b, h: h, one_pass)


@pytest.mark.parametrize("way", ["turns", "pipeline"])
@pytest.mark.parametrize(
    "name", ["buffer through data", "global tensor", "checkpoint of known layers", "self-contained function"]
)
def test_a_pass_that_owns_what_it_reads_is_queued(way, name):
    use, change = CHANGES.get(name, (lambda b, h: ByContext.apply(h, b.scale), shrink_scale))
    assert assert_like_one_process(way, use, then(change))[0]


# Ordinary models keep their overlap -----------------------------------------------------------------------------------


def llama(folder, bits=0, is_reentrant=None):
    transformers = pytest.importorskip("transformers")
    peft = pytest.importorskip("peft")
    config = transformers.LlamaConfig(
        vocab_size=64, hidden_size=64, intermediate_size=64, num_hidden_layers=2, num_attention_heads=2
    )
    model = transformers.LlamaForCausalLM(config)
    if bits:
        model.save_pretrained(folder)
        quantization = transformers.BitsAndBytesConfig(**{f"load_in_{bits}bit": True})
        model = transformers.AutoModelForCausalLM.from_pretrained(folder, quantization_config=quantization)
    if is_reentrant is not None:
        model.gradient_checkpointing_enable({"use_reentrant": is_reentrant})
    lora = peft.LoraConfig(r=2, target_modules="all-linear", lora_dropout=0.1, task_type="CAUSAL_LM")
    return peft.get_peft_model(model, lora)


def bert(_):
    transformers = pytest.importorskip("transformers")
    config = transformers.BertConfig(vocab_size=64, hidden_size=16, num_hidden_layers=2, num_attention_heads=2)
    return transformers.BertForMaskedLM(config)


MODELS = {
    "lora": llama,
    "checkpoints": lambda folder: llama(folder, is_reentrant=False),
    "reentrant checkpoints": lambda folder: llama(folder, is_reentrant=True),
    "qlora": lambda folder: llama(folder, bits=4, is_reentrant=False),
    "bert": bert,
    "paced": lambda _: PacedModel(PacedJob(2, 16, 256, 8, "float32", 2, 8, 4)),
}


@pytest.mark.parametrize("way", ["turns", "pipeline"])
@pytest.mark.parametrize("name", MODELS)
def test_the_passes_of_ordinary_models_are_queued(way, name, tmp_path, monkeypatch):
    if name != "bert":  # Its position ids are a buffer.
        monkeypatch.setattr(delays, "MAX_COPIED_BYTES", 0)
    if name == "qlora":  # A fork cannot skip the test.
        pytest.importorskip("bitsandbytes")
    ids = torch.randint(64, (2, 8))
    MODELS["lora" if name == "qlora" else name](tmp_path)  # The forks then need not import the libraries.

    def run(mesh, split):
        torch.manual_seed(0)
        model = MODELS[name](tmp_path / str(mesh.rank)).train()
        split = split(model)
        queue = split.shared.gradients.queue
        for _ in range(2):
            queued = []
            for _ in range(4):
                model(input_ids=ids, labels=ids)["loss"].backward()
                queued.append(len(queue))
            split.finish_gradients()
        return any(queued)

    assert all(on_machines(way, run))


# State that a method or a helper reaches ------------------------------------------------------------------------------

PENALTIES = []
TOTAL = torch.zeros((), dtype=torch.float64)


class Registry:
    penalties = []  # noqa: RUF012
    calls = 0


def keep_in_hiding(penalty):
    """No reading of the code finds this list."""
    getattr(sys.modules[__name__], "penalties".upper()).append(penalty)


class Router(nn.Linear):
    def __init__(self, how):
        super().__init__(WIDTH, WIDTH)
        self.how = how

    def forward(self, x):
        return self.route(super().forward(x))

    def route(self, hidden):
        if self.how == "global":
            PENALTIES.append(hidden.square().mean())
        elif self.how == "class":
            Registry.penalties.append(hidden.square().mean())
        elif self.how == "count":
            Registry.calls += 1
            return hidden / Registry.calls
        elif self.how == "tensor":
            return hidden / TOTAL.add_(1).item()
        return hidden


@pytest.mark.parametrize("way", ["turns", "three turns"])
@pytest.mark.parametrize("how", ["global", "class", "count", "tensor"])
def test_state_that_a_method_reaches_is_that_of_one_process(way, how):
    def one_pass(model, x):
        loss = model(x).square().mean()
        for kept in PENALTIES, Registry.penalties:
            loss = loss + (kept.pop().sum() if kept else 0)
        loss.backward()
        return loss

    def fit(model, finish=lambda: None):
        Registry.calls = 0
        TOTAL.zero_()
        return train(model, one_pass, batches(), finish)

    torch.manual_seed(0)
    initial = nn.Sequential(nn.Linear(WIDTH, WIDTH), Router(how)).double()
    expected = fit(copy.deepcopy(initial))
    for found in on_machines(way, lambda _, split: fit(initial, split(initial).finish_gradients)):
        torch.testing.assert_close(found, expected, rtol=0, atol=1e-10)


class Hiding(nn.Linear):
    """Only the outcome shows that it keeps a tensor."""

    def forward(self, x):
        hidden = super().forward(x)
        keep_in_hiding(hidden if self.keeps_output else hidden.square().mean())
        return hidden


@pytest.mark.parametrize("keeps_output", [False, True])
def test_a_graph_that_is_kept_where_no_snapshot_looks_is_found(keeps_output):
    def one_pass(model, x):
        (loss := model(x).square().mean() + PENALTIES.pop().sum()).backward()
        return loss

    torch.manual_seed(0)
    initial = nn.Sequential(nn.Linear(WIDTH, WIDTH), Hiding(WIDTH, WIDTH)).double()
    initial[1].keeps_output = keeps_output
    expected = train(copy.deepcopy(initial), one_pass, batches())
    for found in on_machines(
        "turns", lambda _, split: train(initial, one_pass, batches(), split(initial).finish_gradients)
    ):
        torch.testing.assert_close(found, expected, rtol=0, atol=1e-10)


def with_garbage(hidden):
    cycle = [hidden.square()]
    cycle.append(cycle)
    return hidden


def with_hook(hidden):
    hidden.register_hook(lambda gradient: gradient * hidden.detach())
    return hidden.sin()


def offloaded(hidden):
    with torch.autograd.graph.saved_tensors_hooks(lambda x: x, lambda x: x):
        return hidden * hidden


def with_graph_break(hidden):
    hidden = hidden.sin()
    torch._dynamo.graph_break()
    return hidden.cos()


def returned_and_kept(hidden):
    keep_in_hiding(inner := [hidden.sin()])
    return {"penalties": inner}


OUTCOMES = {
    "garbage": (with_garbage, False),
    "hook": (with_hook, False),
    "pack hook": (offloaded, False),
    "context": (lambda h: ByContext.apply(h, h.sin()), False),
    "checkpoint": (lambda h: checkpoint(torch.add, h, other=h.sin(), use_reentrant=False), False),
    "compiled": (lambda h: torch.compile(with_graph_break, backend="aot_eager")(h), False),
    "detached": (lambda h: keep_in_hiding(h.detach()) or h, False),
    "closure": (lambda h: keep_in_hiding(lambda: h) or h.sin(), True),
    "container of the output": (returned_and_kept, True),
}


@pytest.mark.parametrize("name", OUTCOMES)
def test_only_a_reference_from_outside_the_output_and_the_graph_keeps_a_tensor(name):
    function, is_kept = OUTCOMES[name]
    watch = KeptGraphs()
    for rows in 2, 3:
        with watch.watching():
            box = [function(torch.ones(rows, requires_grad=True) * 2)]
        assert watch.is_any_kept(box) == is_kept
        PENALTIES.clear()
