"""A divided batch gives one process's result for any model, and divides the parts that treat each row alone."""

import logging
import queue
import types

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.utils.rnn import pack_padded_sequence, pad_packed_sequence
from torch.utils.checkpoint import checkpoint

from paceline.errors import CheckFailed
from paceline.machines.divided import audits, bodies, division, mixing
from paceline.split.sharing import audit_schedule, outputs
from tests.support.ways import run_way

STEPS, ROWS, LENGTH, WIDTH = 7, 9, 4, 6
OWN_ROWS = [{6}, {3}]
LATE = 4
"""From this step, the batches have large values, repeated ids, positives and unequal lengths."""

computed = queue.SimpleQueue()  # A trial would undo additions to a list.


def is_real_pass():
    """Trials run in a dispatch mode."""
    return torch.is_grad_enabled() and not torch._C._len_torch_dispatch_stack()


class Counted(nn.Linear):
    def forward(self, x):
        if is_real_pass():
            computed.put(len(x))
        return super().forward(x)


def block():
    return nn.Sequential(Counted(WIDTH, WIDTH), nn.Tanh())


class Model(nn.Module):
    """Two blocks, and then `rest(model, hidden, batch)`."""

    def __init__(self, rest, **modules):
        super().__init__()
        self.blocks, self.rest, self.calls = nn.ModuleList([block(), block()]), rest, 0
        self.scale = nn.Parameter(torch.tensor(1.0))
        for name, module in modules.items():
            self.add_module(name, module)

    def forward(self, x, batch):
        self.calls += 1
        for each in self.blocks:
            x = each(x)
        return self.rest(self, x, batch)


def make_batch(step):
    generator, is_late = torch.Generator().manual_seed(step), step >= LATE
    x = torch.randn(ROWS, LENGTH, WIDTH, generator=generator, dtype=torch.float64)
    found = (torch.rand(ROWS, LENGTH, generator=generator) < 0.4) & is_late
    ids, lengths = torch.arange(ROWS) % (4 if is_late else ROWS), torch.full((ROWS,), LENGTH)
    lengths[-3:] -= int(is_late)
    sizes = torch.rand(ROWS, generator=generator).double() * (1 + 30 * is_late)
    return x, {"found": found, "ids": ids, "lengths": lengths, "sizes": sizes}


def fit(make, split=None, step_of=None):
    torch.manual_seed(0)
    model = make().double()
    parted = split(model) if split else None
    for step in range(STEPS):
        if parted:
            parted.shared.steps = lambda step=step: step
        x, batch = make_batch(step)
        if step_of:
            step_of(model, x, batch, parted)
        else:
            model(x, batch).sin().mean().backward()
        if parted:
            parted.finish_gradients()
        with torch.no_grad():
            for each in [shard.parameter for shard in parted.shards] if parted else model.parameters():
                if each.grad is not None:
                    each -= 0.02 * each.grad
                each.grad = None
    return {name: each.clone() for name, each in model.state_dict().items()}


def divide(make, step_of=None, **constants):
    """Return each rank's weights, the numbers of rows in its blocks, and its warnings."""

    def rank(split):
        warnings = queue.SimpleQueue()
        (handler := logging.Handler(logging.WARNING)).emit = lambda record: warnings.put(record.getMessage())
        logging.getLogger("paceline").addHandler(handler)
        for name, value in constants.items():
            modules = audits, bodies, division, outputs, audit_schedule
            setattr(next(each for each in modules if hasattr(each, name)), name, value)
        drained(computed)
        return fit(make, split, step_of), set(drained(computed)), drained(warnings)

    return zip(*run_way("shares", rank, timeout_s=120), strict=True)


def drained(items):
    return [items.get() for _ in range(items.qsize())]


def assert_exact(make, step_of=None, **constants):
    weights, rows, warnings = divide(make, step_of, **constants)
    for each in weights:
        torch.testing.assert_close(each, fit(make, None, step_of), rtol=1e-9, atol=1e-11)
    torch.testing.assert_close(*weights, rtol=0, atol=0)
    return list(rows), warnings[0]


def contrastive(model, hidden, batch):
    return F.cross_entropy(model.scale * hidden[:, 0] @ hidden[:, 1].T, torch.arange(len(hidden)))


def mined(model, hidden, batch):
    distances = torch.cdist(hidden[:, 0], hidden[:, 1])
    return (distances.diag() - distances.min(1).values + 1).relu().mean()


def ctc(model, hidden, batch):
    labels = 1 + batch["ids"][:, None] % 3
    return F.ctc_loss(hidden.log_softmax(-1).transpose(0, 1), labels, batch["lengths"], torch.ones_like(batch["ids"]))


def kept(model, hidden, batch):
    model.penalty = hidden.square().mean()
    return hidden + model.penalty


AT_ONCE = {
    "contrastive": contrastive,
    "mining": mined,
    "ctc": ctc,
    "a loop over the rows": lambda _, hidden, batch: sum(
        h[:n].mean() for h, n in zip(hidden, batch["lengths"], strict=True)
    ),
    "mixup": lambda _, hidden, batch: hidden + 0.3 * hidden[torch.randperm(len(hidden))],
    "a kept tensor": kept,
}


@pytest.mark.parametrize("name", AT_ONCE)
@pytest.mark.parametrize("eager_bytes", [0, outputs.EAGER_BYTES])
def test_code_that_combines_rows_runs_on_the_joined_outputs(name, eager_bytes):
    assert assert_exact(lambda: Model(AT_ONCE[name]), EAGER_BYTES=eager_bytes) == (OWN_ROWS, [])


def same_ids(model, hidden, batch):
    same = (batch["ids"][:, None] == batch["ids"]).double()
    return (same / same.sum(1, keepdim=True)) @ hidden[:, 0]


def capacity(model, hidden, batch):
    return hidden * (batch["found"].flatten().cumsum(0) <= 5).view_as(batch["found"])[..., None]


def later_rows(model, hidden, batch):
    hidden = hidden.clone()
    hidden[4:] += hidden[:-4].detach().clone()
    return hidden


def unpacked(model, hidden, batch):
    packed = pack_padded_sequence(hidden, batch["lengths"], batch_first=True, enforce_sorted=False)
    return pad_packed_sequence(packed, batch_first=True)[0].mean(1)


def clipped(gradient):
    return gradient / (100 * gradient.norm()).clamp(min=1)


def hooked(model, hidden, batch):
    if hidden.requires_grad and model.calls > LATE:
        (hidden := hidden.clone()).register_hook(clipped)
    return hidden


class Clip(torch.autograd.Function):
    forward = staticmethod(lambda ctx, x: x.clone())
    backward = staticmethod(lambda ctx, gradient: clipped(gradient))


class Reverse(torch.autograd.Function):
    forward = staticmethod(lambda ctx, x: x.clone())
    backward = staticmethod(lambda ctx, gradient: -gradient)


PLANTED = {
    "a gradient hook": hooked,
    "an autograd function": lambda _, h, batch: Clip.apply(h),
    "frequent ids": lambda _, h, batch: (
        h + F.embedding(batch["ids"], _.scale.expand(9, 1), scale_grad_by_freq=True)[:, None]
    ),
    "NumPy": lambda _, h, batch: h / max(2, batch["sizes"].numpy().max()),
    "positives as a number": lambda _, h, batch: h.square().sum() / max(1, batch["found"].sum().item()),
    "positives as a length": lambda _, h, batch: h.square().sum() / max(1, len(h[batch["found"]])),
    "a clamped count": lambda _, h, batch: h.square().sum() / batch["found"].sum().clamp(min=4),
    "a clamped maximum": lambda _, h, batch: h / batch["sizes"].max().clamp(min=2),
    "a maximum as a number": lambda _, h, batch: h / max(2, *batch["sizes"].tolist()),
    "a condition on a sum": lambda _, h, batch: h * (0.5 if batch["sizes"].sum() > 100 else 1.0),
    "a condition on any row": lambda _, h, batch: h * (0.5 if (batch["lengths"] < LENGTH).any() else 1.0),
    "a weight that ramps up": lambda model, h, _: h + max(0, model.calls - LATE) * h.mean(0),
    "a gated neighbour": lambda _, h, batch: torch.where(batch["found"][..., None], h.roll(1, 0), h),
    "a warm-up": lambda model, h, _: h + h.flip(0) if model.calls > LATE else h,
    "a late neighbour": lambda model, h, _: h + max(0, model.calls - LATE) * h[torch.arange(len(h)).roll(1)],
    "a late matrix": lambda model, h, _: h[:, 0] + max(0, model.calls - LATE) * h.new_ones(len(h), len(h)) @ h[:, 1],
    "a gated position": lambda _, h, batch: h + (batch["found"] * torch.arange(len(h))[:, None])[..., None] * 0.1,
    "a table of positions": lambda _, h, b: h + b["found"][..., None] * torch.linspace(0, 1, 99)[: len(h), None, None],
    "a mask of positions": lambda _, h, b: h + (b["found"] & (torch.arange(len(h)) >= 6)[:, None])[..., None] * 0.1,
    "sorted rows": lambda _, h, batch: h + h[batch["ids"].argsort(stable=True)],
    "repeated ids": same_ids,
    "an expert's capacity": capacity,
    "later rows": later_rows,
    "large batches": lambda _, h, batch: h - h.mean(0) if len(h) > 6 else h,
    "the longest sequence": unpacked,
}


@pytest.mark.parametrize("name", PLANTED)
def test_models_that_couple_only_later_batches_or_rows_stay_exact(name):
    """Joining counts as costly, so a loss is divided if it can be. No audit is scheduled after the first passes."""
    rows, warnings = assert_exact(lambda: Model(PLANTED[name]), CHEAP_BYTES=0)
    assert (rows, warnings) == (OWN_ROWS, [])


def test_a_batch_with_more_rows_than_before_is_audited():
    def step_of(model, x, batch, _):
        model(x if model.calls >= LATE else x[:6], None).sin().mean().backward()

    make = lambda: Model(lambda _, hidden, batch: hidden / max(1, len(hidden) - 6))  # noqa: E731
    assert assert_exact(make, step_of) == ([{4, 6}, {2, 3}], [])


def test_indexing_and_selecting_within_rows_keep_a_model_in_one_piece():
    def rest(model, hidden, batch):
        if is_real_pass():
            computed.put(len(hidden))
        last, routed = hidden[torch.arange(len(hidden)), batch["lengths"] - 1], hidden.clone()
        routed[hidden[..., 0] > 0] = hidden[hidden[..., 0] > 0].sin()
        chosen = hidden.softmax(1).gather(2, batch["found"].long()[..., None]) * F.one_hot(batch["ids"], 9)[:, None, :1]
        last += hidden.flatten(0, 1)[LENGTH * torch.arange(len(hidden)) + 1]
        last += torch.empty(len(hidden), 1).copy_(batch["sizes"][:, None]) + torch.ones(len(hidden), 1)
        return last[:, None] + routed.cumsum(1) + Reverse.apply(chosen)

    assert assert_exact(lambda: Model(rest)) == (OWN_ROWS, [])


class Hidden(Model):
    """Its coupling is in a library's module, which only audits can see through."""

    __module__ = "torch.nn"


def test_a_scheduled_audit_that_comes_too_late_fails_a_check():
    make = lambda: Hidden(lambda model, h, _: h + max(0, model.calls - 3) * h.mean(0))  # noqa: E731
    with pytest.raises(CheckFailed, match="Hidden cannot be divided as before: the model's output for an example"):
        divide(make, TIME_SHARE=1e9, _SETTINGS=())  # Its counter causes no audits then.
    assert_exact(make, TIME_SHARE=1e9)  # That audit comes before the first update with the coupling.


@pytest.mark.parametrize("cheap_bytes", [0, bodies.CHEAP_BYTES])
def test_an_own_mean_is_divided_only_where_joining_is_costly(cheap_bytes):
    def rest(model, hidden, batch):
        if is_real_pass():
            computed.put(100 + len(hidden))
        return F.cross_entropy(hidden.mT, batch["found"].long())

    rows, _ = assert_exact(lambda: Model(rest), CHEAP_BYTES=cheap_bytes)
    assert rows == ([{6, 109}, {3, 109}] if cheap_bytes else [{6, 106}, {3, 103}])


def test_an_own_mean_is_divided_if_the_models_own_code_is_slow(monkeypatch):
    seconds = queue.SimpleQueue()
    monkeypatch.setattr(mixing, "time", types.SimpleNamespace(perf_counter=seconds.qsize))

    def rest(model, hidden, batch):
        seconds.put(1)
        if is_real_pass():
            computed.put(100 + len(hidden))
        return F.cross_entropy(hidden.mT, batch["found"].long())

    rows, _ = assert_exact(lambda: Model(rest), MAX_OWN_S=division.MAX_OWN_S)
    assert rows == [{6, 106}, {3, 103}]


def test_a_squeezed_output_is_divided_in_one_piece():
    def rest(model, hidden, batch):
        if is_real_pass():
            computed.put(len(hidden))
        return hidden.sum((1, 2), keepdim=True).squeeze()

    assert assert_exact(lambda: Model(rest)) == (OWN_ROWS, [])


def test_consecutive_bodies_send_nothing_between_them():
    def sent(depth):
        def rank(split):
            model = Model(contrastive).double()
            model.blocks = nn.ModuleList(block().double().requires_grad_(index == 0) for index in range(depth))
            mesh, (x, batch) = split(model).mesh, make_batch(0)
            for _ in range(2):
                before = mesh.links.sent_bytes
                model(x.repeat(1, 2000, 1), batch).backward()
            return mesh.links.sent_bytes - before

        return run_way("shares", rank)[0]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(audits, "FIRST_PASSES", 0)
        assert 6 * 8000 * WIDTH * 8 < sent(1) < sent(4) < 1.05 * sent(1)


def normalized(model, hidden, batch):
    return model.head(model.norm(hidden).relu_())


def padded_mean(model, hidden, batch):
    labels = torch.where(batch["lengths"][:, None] < LENGTH, -100, batch["found"].long())
    return F.cross_entropy(model.norm(hidden).mT, labels)


NORMS = {
    "inside": normalized,
    "before a loss that one machine lacks": padded_mean,
    "checkpointed": lambda model, h, _: checkpoint(model.head, model.norm(h), use_reentrant=False),
    "in a checkpoint": lambda model, h, _: checkpoint(model.norm, h, use_reentrant=False),
    "in a reentrant checkpoint": lambda model, h, _: checkpoint(model.norm, h, use_reentrant=True),
    "on constants": lambda model, h, _: h * model.norm(model.head[0].weight[None, :LENGTH]),
    "functional": lambda model, h, _: F.batch_norm(h, None, None, training=True),
    "before a contrastive loss": lambda model, h, batch: contrastive(model, model.norm(h), batch),
}


@pytest.mark.parametrize("name", NORMS)
def test_batch_norm_uses_the_whole_batch(name):
    make = lambda: Model(NORMS[name], norm=nn.BatchNorm1d(LENGTH), head=block())  # noqa: E731
    assert assert_exact(make, CHEAP_BYTES=0) == (OWN_ROWS, [])


def test_a_network_with_batch_norm_is_one_body():
    class Network(nn.Sequential):
        def forward(self, x, batch):
            return super().forward(x)

    make = lambda: Network(block(), nn.BatchNorm1d(LENGTH, momentum=None), block(), nn.SyncBatchNorm(LENGTH))  # noqa: E731
    assert assert_exact(make) == (OWN_ROWS, [])


@pytest.mark.parametrize("is_reentrant", [False, True])
def test_a_checkpoint_outside_a_body_repeats_the_same_dropout(is_reentrant):
    def rest(model, hidden, batch):
        return contrastive(model, checkpoint(model.head, hidden, use_reentrant=is_reentrant), batch)

    assert_exact(lambda: Model(rest, head=nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Dropout(0.5))))


def test_a_module_that_changes_its_arguments_is_computed_whole():
    class Collecting(nn.Linear):
        def forward(self, x, skips):
            skips.append(x := super().forward(x))
            return x

    def rest(model, hidden, batch):
        return contrastive(model, model.head(hidden, skips := []) + skips[0].cos(), batch)

    assert assert_exact(lambda: Model(rest, head=Collecting(WIDTH, WIDTH))) == (OWN_ROWS, [])


def test_a_module_that_takes_a_graph_from_an_attribute_is_computed_whole():
    class Shifted(nn.Linear):
        def forward(self, x):
            return super().forward(x) + self.shift

    def rest(model, hidden, batch):
        model.head.shift = hidden.mean(0)
        return model.head(hidden)

    assert assert_exact(lambda: Model(rest, head=Shifted(WIDTH, WIDTH))) == (OWN_ROWS, [])


def test_a_model_under_autocast_is_divided_in_one_piece():
    """Autocast gives its cached copy of a weight a graph, even in a pass without gradients."""

    def rest(model, hidden, batch):
        if is_real_pass():
            computed.put(100 + len(hidden))
        return hidden

    def rank(split):
        model = Model(rest)
        parted = split(model)
        drained(computed)
        with torch.autocast("cpu", torch.bfloat16):
            outputs = [model(make_batch(step)[0].float(), flag) for step, flag in enumerate((None, True))]
        sum(outputs).float().mean().backward()
        parted.finish_gradients()
        return set(drained(computed))

    assert run_way("shares", rank) == [{6, 106}, {3, 103}]


def test_a_later_hook_sees_the_whole_batch_and_its_copies_cause_no_trials():
    kept, trials = [], queue.SimpleQueue()

    def step_of(model, x, batch, parted):
        if model.calls >= 2:
            model.blocks[0].register_forward_hook(lambda *call: kept.append(call[-1]))
        (model(x, batch).sin().mean() + sum(each.std() for each in kept)).backward()
        kept.clear()
        if parted:
            trials.put(parted.shared.audit_budget.total_s)
            assert model.calls < STEPS or len(set(drained(trials)[-3:])) == 1

    assert assert_exact(lambda: Model(lambda _, hidden, batch: hidden), step_of) == (OWN_ROWS, [])


def test_a_weight_of_a_body_and_of_the_rest_counts_once_in_each():
    def rest(model, hidden, batch):
        return contrastive(model, model.blocks[0](hidden @ model.blocks[1][0].weight), batch)

    assert assert_exact(lambda: Model(rest), EAGER_BYTES=0) == (OWN_ROWS, [])


@pytest.mark.parametrize("rest", [contrastive, lambda _, hidden, batch: hidden], ids=["inside", "one body"])
def test_a_second_backward_pass_and_the_gradient_of_an_input(rest):
    def step_of(model, x, batch, _):
        output = model(x.requires_grad_(), batch)
        output.sin().sum().backward(retain_graph=True)
        output.cos().sum().backward()
        model(x.grad, batch).sin().sum().backward()

    assert assert_exact(lambda: Model(rest), step_of) == (OWN_ROWS, [])


@pytest.mark.parametrize("loss", [contrastive, lambda _, hidden, batch: hidden.sin().mean()], ids=["coupled", "mean"])
def test_any_loss_function_of_worker_backward(loss):
    def step_of(model, x, batch, parted):
        loss_fn = lambda pair: loss(model, model(*pair), pair[1])  # noqa: E731
        parted.shared.backward(loss_fn, (x, batch)) if parted else loss_fn((x, batch)).backward()

    make = lambda: Model(normalized, norm=nn.BatchNorm1d(LENGTH), head=block())  # noqa: E731
    assert assert_exact(make, step_of) == (OWN_ROWS, [])


def test_backward_into_a_weight_that_only_the_loop_uses_is_exact():
    def step_of(model, x, batch, _):
        (model.scale * model(x, batch)).sin().mean().backward(inputs=[model.scale])

    _, warnings = assert_exact(lambda: Model(lambda _, hidden, batch: hidden), step_of)
    assert not warnings


def test_a_part_that_fails_is_computed_otherwise():
    def rest(model, hidden, batch):
        if len(hidden) == 3 and model.calls > LATE:
            raise ValueError("too few rows")
        return model.norm(hidden)

    assert assert_exact(lambda: Hidden(rest, norm=nn.BatchNorm1d(LENGTH)))[0] == OWN_ROWS


def test_given_shares_warn_if_nothing_can_be_divided():
    class Graph(Counted):
        def forward(self, x, batch):
            return super().forward(x[batch["ids"].flip(0)])

    rows, (warning,) = assert_exact(lambda: Graph(WIDTH, WIDTH))
    assert rows == [{ROWS}] * 2
    assert warning.startswith("every machine computes the whole batch, because")
