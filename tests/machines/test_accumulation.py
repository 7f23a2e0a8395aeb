"""Machines share a step of several passes, and the script sees what it would see in one process."""

import copy
import multiprocessing
import random
import time
from collections import Counter

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

from paceline.errors import CheckFailed, ModelError, ScriptError
from paceline.job import Job
from paceline.machines.model import MachinesModel
from paceline.machines.turns.delay_audit import DelayAudit
from paceline.machines.turns.rotation import Rotation
from paceline.split.sharing import delays
from tests.support.ranks import run_ranks

WIDTH, CLASSES, PASSES, STEPS = 8, 1200, 4, 3
WAYS = {
    "turns": {"turns": [1, 1]},
    "three turns": {"turns": [2, 1, 1]},
    "shares": {"shares": [1, 1]},
    "pipeline": {"pipeline": 2, "cuts": [1], "micro_batches": 1},
}


class Probe(torch.autograd.Function):
    """Counts the passes that this process computes. A class's attributes are no state of the model."""

    counts, on_forward, on_backward = Counter(), None, None

    @staticmethod
    def forward(ctx, x):
        Probe.counts["forward"] += 1
        if Probe.on_forward:
            Probe.on_forward()
        return x.clone()

    @staticmethod
    def backward(ctx, gradient):
        Probe.counts["backward"] += 1
        if Probe.on_backward:
            Probe.on_backward()
        return gradient


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.linear, self.scale, self.recomputes = nn.Linear(WIDTH, WIDTH), 1.0, False

    def compute(self, x):
        return x + self.scale * self.linear(Probe.apply(x)).tanh()

    def forward(self, x):
        return checkpoint(self.compute, x, use_reentrant=False) if self.recomputes else self.compute(x)


class Model(nn.Module):
    """Its logits are too large to be sent unasked."""

    def __init__(self, is_tied=False, middle=None):
        super().__init__()
        self.embedding, self.blocks = nn.Embedding(CLASSES, WIDTH), nn.Sequential(Block(), Block())
        self.norm, self.head = middle or nn.LayerNorm(WIDTH), nn.Linear(WIDTH, CLASSES, bias=False)
        if is_tied:
            self.head.weight = self.embedding.weight

    def forward(self, ids):
        hidden = self.norm(self.blocks(self.embedding(ids)).flatten(0, 1))
        logits = self.head(hidden)
        return {"loss": F.cross_entropy(logits, ids.flatten()), "logits": logits, "hidden": hidden}


def batches(lengths=(4,)):
    generator = torch.Generator().manual_seed(1)
    sizes = [PASSES] * (STEPS - 1) + [PASSES - 1]  # The last step is shorter.

    def draw(index):
        return torch.randint(CLASSES, (2, lengths[index % len(lengths)]), generator=generator)

    return [[draw(step + index) for index in range(size)] for step, size in enumerate(sizes)]


def train(model, one_pass, data, finish=lambda: None):
    """Return what the passes have returned, and the model's state after plain SGD."""
    seen = []
    for step in data:
        results = [one_pass(model, ids) for ids in step]
        finish()
        with torch.no_grad():
            for each in model.parameters():
                if each.grad is not None:
                    each -= 0.1 * each.grad
        model.zero_grad()
        seen += [torch.as_tensor(each).detach().clone() for each in results]
    return seen, {name: each.clone() for name, each in model.state_dict().items()}


def on_machines(way, function):
    """Call `function` on each machine, with its mesh and a function that splits a model."""
    settings = WAYS[way]
    job = Job(machines=len(settings.get("turns", "ab")), parallel=settings)

    def rank(mesh):
        mesh.parallel = job.parallel
        return function(mesh, lambda model: MachinesModel(model, [torch.optim.SGD(model.parameters())], mesh, job))

    return run_ranks({"pipeline": job.machines}, rank, 45, links=True)


def assert_like_one_process(way, one_pass, build=Model, data=None, check=lambda mesh, split: None):
    torch.manual_seed(0)
    initial, data = build().double(), data or batches()
    expected = train(copy.deepcopy(initial), one_pass, data)

    def run(mesh, split):
        split = split(model := copy.deepcopy(initial))
        Probe.counts.clear()
        torch.testing.assert_close(train(model, one_pass, data, split.finish_gradients), expected, rtol=0, atol=1e-10)
        return check(mesh, split)

    return on_machines(way, run)


# Loops ----------------------------------------------------------------------------------------------------------------


def unread(model, ids):
    loss = model(ids)["loss"] / PASSES
    loss.backward()
    return loss.detach()


def read(model, ids):
    return unread(model, ids).item()


def changed_in_place(model, ids):
    output = model(ids)
    loss, before = output["loss"], output["loss"].detach() * 1
    alias = loss.detach()
    loss /= PASSES
    loss.unsqueeze_(0).backward()
    return torch.stack([before, alias])


def own_loss(model, ids):
    logits = model(ids)["logits"].view(*ids.shape, -1)
    loss = F.cross_entropy(logits[:, :-1].float().flatten(0, 1), ids[:, 1:].flatten(), label_smoothing=0.1).double()
    loss.backward()
    return (logits.argmax(-1) == ids).sum()


def reads_gradient(model, ids):
    unread(model, ids)
    return model.norm.weight.grad.sum() + model.blocks[0].linear.weight.grad.sum()


def with_penalty(model, ids):
    (loss := model(ids)["hidden"].square().mean() + model.norm.weight.square().sum()).backward()
    return loss


def two_calls(model, ids):
    (loss := (model(ids)["hidden"] * model(ids.flip(1))["hidden"]).mean()).backward()
    return loss


def reuses_its_input(model, ids):
    loss = unread(model, ids := ids.clone())
    ids.zero_()
    return loss


def edits_a_weight(model, ids):
    loss = unread(model, ids)
    with torch.no_grad():
        model.blocks[0].linear.weight.mul_(0.9)
    return loss


def freezes_a_weight(model, ids):
    loss = unread(model, ids)
    for is_trained in False, True:
        model.blocks[0].linear.weight.requires_grad_(is_trained)
        with torch.no_grad():
            loss = loss + model(ids)["loss"]
    return loss


def changes_an_attribute(model, ids):
    for block in model.blocks:
        block.recomputes, block.scale = True, float(ids[0, 0]) / CLASSES
    return unread(model, ids)


def skips_a_pass(model, ids):
    return unread(model, ids) if ids[0, 0] % 3 else model(ids)["loss"]


def discards_gradients(model, ids):
    loss = unread(model, ids)
    if not ids[0, 0] % 3:
        model.zero_grad()
    return loss


LOOPS = [
    *(unread, read, changed_in_place, own_loss, reads_gradient, with_penalty, two_calls, reuses_its_input),
    *(edits_a_weight, freezes_a_weight, changes_an_attribute, skips_a_pass, discards_gradients),
]


@pytest.mark.parametrize("way", ["turns", "shares", "pipeline"])
@pytest.mark.parametrize("one_pass", LOOPS, ids=lambda each: each.__name__)
@pytest.mark.usefixtures("probe_may_wait")
def test_a_loop_means_what_it_means_in_one_process(way, one_pass):
    assert_like_one_process(way, one_pass)


@pytest.mark.parametrize("way", ["three turns", "pipeline"])
@pytest.mark.parametrize("is_tied", [False, True])
def test_rows_of_varying_length_whose_logits_are_read_only_now_and_then(way, is_tied):
    def one_pass(model, ids):
        output = model(ids)
        (output["loss"] + (output["logits"].mean() if ids.shape[1] == 9 else 0)).backward()
        return output["hidden"].sum() if ids.shape[1] == 7 else output["loss"]

    assert_like_one_process(way, one_pass, lambda: Model(is_tied), batches((4, 5, 6, 4, 7, 9)))


@pytest.mark.parametrize("way", WAYS)
def test_a_gradient_hook_sees_the_whole_gradient_of_each_pass(way):
    def one_pass(model, ids):
        handle = model.norm.weight.register_hook(lambda gradient: gradient.clamp(-0.01, 0.01))
        loss = unread(model, ids)
        handle.remove()
        return loss

    assert_like_one_process(way, one_pass)


def test_a_pass_may_be_differentiated_twice():
    def one_pass(model, ids):
        output = model(ids)
        output["loss"].backward(retain_graph=True)
        output["hidden"].mean().backward()
        return output["loss"]

    assert_like_one_process("turns", one_pass)


def gradient_penalty(model, ids):
    if ids[0, 0] % 2:
        return unread(model, ids)
    loss = F.cross_entropy(model(ids)["logits"], ids.flip(0).flatten()) + model.head.weight.square().mean()
    penalty = sum(each.square().sum() for each in torch.autograd.grad(loss, model.parameters(), create_graph=True))
    (loss + penalty).backward()
    return penalty


def gradient_norms(model, ids):
    losses = model(ids)["loss"], model(ids.flip(1))["hidden"].square().mean()
    weight = model.blocks[0].linear.weight
    norms = [torch.autograd.grad(each, weight, retain_graph=True)[0].norm() for each in (*losses, sum(losses))]
    (losses[0] + losses[1] * norms[0] / norms[2]).backward()
    return norms[1]


def assigned_gradients(model, ids):
    gradients = torch.autograd.grad(loss := model(ids)["loss"], model.parameters())
    for weight, gradient in zip(model.parameters(), gradients, strict=True):
        weight.grad = gradient if weight.grad is None else weight.grad + gradient
    return loss


@pytest.mark.parametrize("middle", [nn.LayerNorm, nn.BatchNorm1d])
@pytest.mark.parametrize("one_pass", [gradient_penalty, gradient_norms, assigned_gradients], ids=lambda f: f.__name__)
def test_autograd_grad_differentiates_a_pass_of_any_machine(one_pass, middle, monkeypatch):
    # Under `create_graph=True`, a custom function fails a check. This one only counts the passes.
    monkeypatch.setattr("paceline.split.sharing.script_graph.is_known_function", lambda each: each is Probe)
    assert_like_one_process("turns", one_pass, lambda: Model(middle=middle(WIDTH)))


def test_autograd_grad_has_the_dropout_and_the_precision_of_the_pass():
    def run(mesh, split):
        torch.manual_seed(0)
        split(model := Model(middle=nn.Dropout(0.5)))
        for ids in batches()[0]:
            with torch.autocast("cpu"):
                loss = model(ids)["loss"]
            (found,) = torch.autograd.grad(loss, model.head.weight, retain_graph=True)
            loss.backward()
            assert found.equal(model.head.weight.grad)
            model.zero_grad()

    on_machines("turns", run)


@pytest.mark.parametrize(
    ("reason", "middle"), [("overwritten", nn.Identity), ("changes attributes", lambda: Counting())]
)
def test_autograd_grad_refuses_a_pass_that_cannot_be_repeated(reason, middle):
    def run(mesh, split):
        split(model := Model(middle=middle()))
        loss = model(ids := batches()[0][0])["hidden"].sum()
        ids += reason == "overwritten"
        torch.autograd.grad(loss, model.head.weight)

    with pytest.raises(ModelError, match=reason):
        on_machines("turns", run)


# What is computed and sent --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("one_pass", [read, own_loss], ids=lambda each: each.__name__)
def test_each_pass_is_computed_once_and_its_logits_stay_where_they_are(one_pass):
    def check(mesh, split):
        assert split.shared.deliveries.fetched_bytes == 0
        return Probe.counts["forward"] // 2, Probe.counts["backward"] // 2

    assert assert_like_one_process("three turns", one_pass, check=check) == [(5, 5), (3, 3), (3, 3)]


@pytest.mark.parametrize("way", ["turns", "shares"])
def test_gradients_are_sent_once_in_a_step_and_during_the_last_backward_pass(way, monkeypatch):
    monkeypatch.setattr("paceline.machines.divided.bodies.CHEAP_BYTES", 0)  # The model stays one body.

    def run(mesh, split):
        split, sent = split(model := Model().double()), []
        for _ in range(3):
            marks = [mesh.links.sent_bytes]
            for ids in batches()[0]:
                unread(model, ids)
            mesh.backlog.drain()
            marks.append(mesh.links.sent_bytes)
            split.finish_gradients()
            sent.append((marks[1] - marks[0], mesh.links.sent_bytes - marks[1]))
        return sent[-1], sum(each.nbytes for each in model.parameters())

    for (during, after), gradient_bytes in on_machines(way, run):
        assert gradient_bytes < during < 1.1 * gradient_bytes + PASSES * 4 * CLASSES * 8 * (way == "shares")
        assert after < 550  # Only the manifest follows, with up to 350 bytes of samples for the check of the sum.


@pytest.mark.parametrize("one_pass", [unread, own_loss], ids=lambda each: each.__name__)
def test_forward_passes_run_at_the_same_time_unless_the_script_reads_them(one_pass):
    together = multiprocessing.get_context("fork").Barrier(2)
    lengths = (4,) if one_pass is own_loss else range(3, 20)

    def run(mesh, split):
        split, data = split(model := Model()), batches(lengths)
        train(model, one_pass, data[:1], split.finish_gradients)
        Probe.on_forward = lambda: together.wait(30)
        train(model, one_pass, data[1:2], split.finish_gradients)

    on_machines("turns", run)


@pytest.fixture
def probe_may_wait(monkeypatch):
    """`Probe` reads class attributes in its backward pass, which therefore would not be queued."""
    monkeypatch.setattr(delays, "is_known_function", lambda _: True)


@pytest.mark.usefixtures("probe_may_wait")
def test_a_pipeline_starts_the_next_pass_before_the_backward_pass_of_the_last():
    has_begun = multiprocessing.get_context("fork").Event()

    def run(mesh, split):
        split = split(model := Model())
        train(model, unread, batches()[:1], split.finish_gradients)
        Probe.counts.clear()
        if mesh.rank:  # The last stage cannot end its first forward pass until the first stage has begun a second.
            Probe.on_forward = lambda: has_begun.wait(30) or pytest.fail("the first stage has waited")
        else:
            Probe.on_forward = lambda: Probe.counts["forward"] == 2 and has_begun.set()
        train(model, unread, batches()[:1], split.finish_gradients)

    on_machines("pipeline", run)


@pytest.mark.usefixtures("probe_may_wait")
def test_a_stage_without_spare_memory_holds_one_pass():
    def run(mesh, split):
        split, held = split(model := Model()), []
        train(model, unread, batches()[:1], split.finish_gradients)
        split.pipeline.queue.spend(0, 1, 1)
        Probe.counts.clear()
        Probe.on_forward = lambda: held.append(Probe.counts["forward"] - Probe.counts["backward"])
        train(model, unread, batches(), split.finish_gradients)
        return max(held)

    assert on_machines("pipeline", run) == [1, 1]


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("is_tied", [False, True])
@pytest.mark.usefixtures("probe_may_wait")
def test_neither_timing_nor_a_wrong_guess_of_the_last_pass_changes_a_bit(way, is_tied):
    def run(mesh, split, guess):
        torch.manual_seed(0)
        split, chance = split(model := Model(is_tied)), random.Random(guess + mesh.rank)
        mesh.links.delay = lambda: time.sleep(0.004 * chance.random())

        def finish():
            split.finish_gradients()
            split.shared.gradients.expected_passes = guess

        return train(model, unread, batches(), finish)

    first, second = (on_machines(way, lambda *args, guess=guess: run(*args, guess)) for guess in (PASSES, 2))
    for each in (*first, *second):
        torch.testing.assert_close(each, first[0], rtol=0, atol=0)


@pytest.mark.parametrize("way", ["turns", "pipeline"])
@pytest.mark.usefixtures("probe_may_wait")
def test_an_error_in_queued_work_names_its_pass(way, monkeypatch):
    monkeypatch.setattr(DelayAudit, "is_due", lambda _: False)  # The error would occur in its repeated pass.

    def fail_third():
        if Probe.counts["backward"] == 3:
            raise ZeroDivisionError("in a custom function")

    def run(mesh, split):
        split = split(model := Model())
        train(model, unread, batches()[:1], split.finish_gradients)
        Probe.counts.clear()
        Probe.on_backward = fail_third if mesh.rank else None
        train(model, unread, batches(), split.finish_gradients)

    with pytest.raises(ModelError, match=r"ZeroDivisionError in the backward pass of pass 3 .*: in a custom function"):
        on_machines(way, run)


@pytest.mark.parametrize("reader", [0, 1])
def test_one_machine_of_a_divided_batch_may_read_gradients_alone(reader):
    def run(mesh, split):
        def one_pass(model, ids):
            unread(model, ids)
            return model.norm.weight.grad.sum() if mesh.rank == reader else 0

        torch.manual_seed(0)
        expected = train(copy.deepcopy(model := Model().double()), one_pass, batches())
        torch.testing.assert_close(train(model, one_pass, batches(), split(model).finish_gradients), expected)

    on_machines("shares", run)


def test_machines_that_read_gradients_after_other_passes_get_an_error():
    def run(mesh, split):
        split = split(model := Model())
        train(model, unread, batches()[:1], split.finish_gradients)
        for index, ids in enumerate(batches()[0][:2]):
            if mesh.rank == index == 1:
                time.sleep(0.1)
            unread(model, ids)
            if mesh.rank == index == 0:
                assert model.norm.weight.grad is not None
        split.finish_gradients()

    with pytest.raises(ScriptError, match=r"reads gradients after \d backward passes"):
        on_machines("turns", run)


# State of the forward pass --------------------------------------------------------------------------------------------


class Counting(nn.Module):
    def __init__(self):
        super().__init__()
        self.calls, self.sizes = 0, []

    def forward(self, x):
        self.calls += 1
        self.sizes.append(len(x))
        return x * self.calls / sum(self.sizes)


class Averaging(nn.Module):
    """Its output depends on a buffer, which it writes without raising the version."""

    def __init__(self):
        super().__init__()
        self.register_buffer("mean", torch.zeros(WIDTH))

    def forward(self, x):
        self.mean.data.lerp_(x.detach().mean(0), 0.5)
        return x - self.mean.clone()


class Recomputed(nn.Module):
    """An activation checkpoint updates the running statistics a second time."""

    def __init__(self):
        super().__init__()
        self.norm = nn.BatchNorm1d(WIDTH)

    def forward(self, x):
        return checkpoint(lambda x: self.norm(x).tanh(), x, use_reentrant=False)


class Clamping(nn.Linear):
    def __init__(self):
        super().__init__(WIDTH, WIDTH)

    def forward(self, x):
        self.weight.data.mul_(0.9)
        return super().forward(x)


class OwnGenerator(nn.Module):
    def __init__(self):
        super().__init__()
        self.chance = random.Random(0)

    def forward(self, x):
        return x * self.chance.random()


class Keeping(nn.Module):
    def forward(self, x):
        self.kept = x.square().mean()
        return x


STATES = {
    "batch norm": lambda: nn.BatchNorm1d(WIDTH),
    "spectral norm": lambda: nn.utils.parametrizations.spectral_norm(nn.Linear(WIDTH, WIDTH)),
    **{kind.__name__: kind for kind in (Counting, Averaging, Recomputed, Clamping, OwnGenerator, Keeping)},
}


@pytest.mark.parametrize("state", STATES)
def test_the_state_of_a_forward_pass_ends_as_in_one_process(state):
    def one_pass(model, ids):
        (loss := model(ids)["loss"] + getattr(model.norm, "kept", 0)).backward()
        return loss

    def check(mesh, split):
        return Probe.counts["forward"] // 2, Probe.counts["backward"] // 2

    counts = assert_like_one_process("turns", one_pass, lambda: Model(middle=STATES[state]()), check=check)
    total = STEPS * PASSES - 1
    forward, backward = (sum(column) for column in zip(*counts, strict=True))
    assert forward == (total + 1 if state in ("batch norm", "spectral norm", "Averaging") else 2 * total)
    assert backward == (2 * total if state in ("Recomputed", "Keeping") else total + 1)


def test_a_hook_that_the_script_adds_later_keeps_its_tensor_on_every_machine():
    def one_pass(model, ids):
        features = []
        if ids[0, 0] % 2:
            return unread(model, ids)
        with model.blocks[0].register_forward_hook(lambda *call: features.append(call[-1])):
            (loss := model(ids)["loss"] + features[0].square().mean()).backward()
        return loss

    assert_like_one_process("turns", one_pass)


class Selective(Model):
    def forward(self, ids):
        return super().forward(ids) if ids[0, 0] != 0 else {"loss": None}


def test_an_output_whose_form_depends_on_the_batch_is_awaited():
    data = batches()
    data[2][0][0, 0] = data[2][1][0, 0] = 0

    def one_pass(model, ids):
        if (loss := model(ids)["loss"]) is not None:
            loss.backward()
        return loss is None

    assert_like_one_process("turns", one_pass, Selective, data)


class Growing(nn.Module):
    longest = 8

    def forward(self, x):
        if len(x) > self.longest:
            self.longest = len(x)
        return x


def test_a_change_that_begins_after_machines_have_run_ahead_fails_a_check():
    def run(mesh, split):
        data = batches()
        data[1][2] = torch.ones(2, 9, dtype=torch.int64)
        data[0][1] = data[0][1][:, :3]
        train(model := Model(middle=Growing()), unread, data, split(model).finish_gradients)

    with pytest.raises(CheckFailed, match="a forward pass has begun to have side effects"):
        on_machines("turns", run)


def test_dropout_differs_between_passes_and_repeats_with_the_random_state():
    def run(mesh, split):
        torch.manual_seed(0)
        split(model := Model(middle=nn.Dropout(0.5)))
        ids, state = batches()[0][0], torch.get_rng_state()
        with torch.no_grad():
            expected = model(ids)["hidden"]
        torch.set_rng_state(state)
        masks = [model(ids)["hidden"] for _ in range(6)]
        assert masks[0].equal(expected)
        return [str(each.eq(0).tolist()) for each in masks], torch.rand(()).item()

    first, second = on_machines("turns", run)
    assert first == second
    assert len(set(first[0])) == 6


def test_a_compiled_model_stays_compiled():
    def run(mesh, split):
        Probe.counts.clear()

        # Once Lightning is imported, the model keeps its backend, so a counter in this closure would be its state.
        def backend(graph, _):
            operations = {getattr(node.target, "__name__", "") for node in graph.graph.nodes}
            return lambda *args: [Probe.counts.update(operations), graph(*args)][1]

        model = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, 1))
        split, compiled = split(model), torch.compile(model, backend=backend)
        for _ in range(6):
            compiled(torch.ones(1, WIDTH)).sum().backward()
        split.finish_gradients()
        assert model[2].bias.grad.item() == 6
        return Probe.counts["tanh"], Probe.counts["linear"]

    assert on_machines("turns", run) == [(3, 3), (3, 3)]


# Rotation -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("shares", [(4, 4), (6, 2), (1, 7), (2, 2, 2, 2), (5, 2, 1)], ids=str)
def test_each_machine_gets_its_share_of_equal_passes(shares):
    rotation = Rotation(shares)
    for sizes in (), [256] * 8:
        rotation.plan(sizes)
        ranks = [rotation.take(256) for _ in range(8)]
        assert tuple(map(ranks.count, range(len(shares)))) == shares


def test_known_passes_of_unequal_length_are_balanced():
    rotation, sizes = Rotation([1, 1]), [100, 900, 100, 300, 200, 200]
    rotation.plan(sizes)
    assert sum(size for size in sizes if rotation.take(size)) == 900
