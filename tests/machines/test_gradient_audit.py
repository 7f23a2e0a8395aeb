"""An audit compares the gradients of a divided call with those of the whole batch, and rounding raises no alarm."""

import gc
import logging
import queue
import time
import weakref

import pytest
import torch
from torch import nn

from paceline.errors import CheckFailed
from paceline.machines.divided import bodies, passes
from paceline.machines.turns import delay_audit
from paceline.model.passes import trials
from paceline.split.audit import gradients
from paceline.split.sharing import audit_schedule, delays
from tests.machines import planted_faults
from tests.support.ways import run_way

STEPS, ROWS, WIDTH = 6, 8, 6
WAYS = ["shares", "pipeline", "pipeline on one host"]


class Attach(torch.autograd.Function):
    """Returns the values, and trains the router with `weight` times its penalty."""

    @staticmethod
    def forward(ctx, values, penalty, weight):
        ctx.weight = weight
        return values.clone()

    @staticmethod
    def backward(ctx, gradient):
        return gradient, gradient.new_full((), ctx.weight), None


class Normalize(torch.autograd.Function):
    forward = staticmethod(lambda ctx, x: x.clone())
    backward = staticmethod(lambda ctx, gradient: gradient / gradient.norm().clamp(min=0.05))


class Count(torch.autograd.Function):
    """Its backward pass adds the gradient's largest element to a buffer."""

    @staticmethod
    def forward(ctx, x, router):
        ctx.router = router
        return x.clone()

    @staticmethod
    def backward(ctx, gradient):
        ctx.router.seen += gradient.max()
        return gradient, None


class Router(nn.Module):
    """It counts as a library's module, whose code no trial follows."""

    __module__ = "torch.nn"

    def __init__(self, tail):
        super().__init__()
        self.gate = nn.Linear(WIDTH, WIDTH)
        self.experts = nn.Linear(WIDTH, WIDTH)
        self.tail = tail
        self.register_buffer("seen", torch.zeros(()))
        self.step = 0

    def forward(self, x):
        shares = self.gate(x).softmax(-1)
        return self.tail(self, shares * self.experts(x), shares)


def balanced(weight, start=0):
    return lambda router, x, shares: Attach.apply(x, shares.mean(0).square().sum(), weight * (router.step >= start))


def straight_through(_, x, shares):
    """Its output treats each row alone, and it has no custom function."""
    return x + (shares.mean(0) - shares.mean(0).detach())


def routed(tail):
    return lambda: nn.Sequential(nn.Linear(WIDTH, WIDTH), Router(tail), nn.Linear(WIDTH, WIDTH)).double()


def plain_loop(model, x, _):
    model(x).sin().mean().backward()


def with_loss_function(model, x, parted):
    loss_fn = lambda rows: model(rows).sin().mean()  # noqa: E731
    parted.shared.backward(loss_fn, x) if parted else loss_fn(x).backward()


def fit(make, split=None, step_of=plain_loop, shape=(ROWS, WIDTH), steps=STEPS):
    torch.manual_seed(0)
    model = make()
    data = torch.randn(steps, *shape).to(next(model.parameters()).dtype)
    parted = split(model) if split else None
    for step, x in enumerate(data):
        for module in model.modules():
            vars(module).update({"step": step} if isinstance(module, Router) else {})
        if parted:
            parted.shared.steps = lambda step=step: step
        step_of(model, x, parted)
        if parted:
            parted.finish_gradients()
        with torch.no_grad():
            for each in [shard.parameter for shard in parted.shards] if parted else model.parameters():
                if each.grad is not None:
                    each -= 0.1 * each.grad
                each.grad = None
    return {name: each.clone() for name, each in model.state_dict().items()}


def share(way, make, plant=lambda: None, time_share=1e9, **options):
    """Return the leader's weights, what it has said about its checks, and the number of its audits' passes."""

    def rank(split):
        warnings = queue.SimpleQueue()
        handler = logging.Handler()
        handler.addFilter(lambda record: record.levelno >= logging.WARNING or record.name == "paceline.split.mesh")
        handler.emit = lambda record: warnings.put(record.getMessage())
        logging.getLogger("paceline").addHandler(handler)
        logging.getLogger("paceline").setLevel(logging.INFO)
        audit_schedule.TIME_SHARE = time_share
        runs = queue.SimpleQueue()
        run = gradients._run
        gradients._run = lambda *args, **kwargs: runs.put(None) or run(*args, **kwargs)
        plant()
        weights = fit(make, split, **options)
        return weights, [warnings.get() for _ in range(warnings.qsize())], runs.qsize()

    return run_way(way, rank, timeout_s=120)[0]


def hide_attributes():
    """Leave only the scheduled audits."""
    audit_schedule._SETTINGS = ()


def assert_same(weights, make, **options):
    torch.testing.assert_close(weights, fit(make, **options), rtol=1e-9, atol=1e-11)


COUPLED = {
    "a balancing loss": balanced(1.0),
    "a tiny balancing loss": balanced(1e-6),
    "a normalized gradient": lambda _, x, shares: Normalize.apply(x),
    "a straight-through mean": straight_through,
    "a buffer that the backward pass writes": lambda router, x, shares: Count.apply(x, router),
}


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("name", COUPLED)
def test_a_backward_pass_that_combines_rows_is_found_before_the_first_update(way, name):
    make = routed(COUPLED[name])
    weights, warnings, _ = share(way, make, time_share=0)
    assert_same(weights, make)
    assert len(warnings) == (way != "shares")
    assert all("without micro-batches" in each and each.endswith("No update was affected") for each in warnings)


@pytest.mark.parametrize("way", ["shares", "pipeline"])
def test_a_loss_function_is_audited_too(way):
    make = routed(balanced(1.0))
    weights, _, _ = share(way, make, step_of=with_loss_function)
    assert_same(weights, make, step_of=with_loss_function)


@pytest.mark.parametrize("way", ["shares", "pipeline"])
def test_a_changed_attribute_causes_an_audit_at_once(way):
    make = routed(balanced(1.0, start=4))
    assert_same(share(way, make)[0], make)


@pytest.mark.parametrize("way", ["shares", "pipeline"])
def test_the_first_change_is_audited_without_any_budget(way):
    make = routed(balanced(1.0, start=1))
    assert_same(share(way, make, time_share=0)[0], make)


@pytest.mark.parametrize("way", ["shares", "pipeline"])
def test_a_mismatch_after_passes_without_an_audit_fails_a_check(way):
    with pytest.raises(CheckFailed, match=r"an audit found that .* the gradient of "):
        share(way, routed(balanced(1.0, start=5)), hide_attributes, steps=8)


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("step_of", [plain_loop, with_loss_function])
def test_audits_leave_no_trace(way, step_of):
    def make():
        model = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Dropout(0.3), nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, 2))
        nn.init.zeros_(model[2].weight)
        return model

    often, _, many = share(way, make, step_of=step_of)
    once, _, few = share(way, make, step_of=step_of, time_share=0)
    assert many > few > 0
    torch.testing.assert_close(often, once, rtol=0, atol=0)


@pytest.mark.parametrize("way", ["shares", "pipeline"])
def test_hooks_and_other_tensors_get_no_gradient_from_an_audit(way):
    def step_of(model, x, parted):
        scale, seen = torch.ones((), dtype=torch.float64, requires_grad=True), queue.SimpleQueue()
        scale.register_hook(seen.put)
        loss_fn = lambda rows: (scale * model(rows)).mean()  # noqa: E731
        parted.shared.backward(loss_fn, x)
        parted.finish_gradients()
        assert all(abs(seen.get()) < 10 for _ in range(seen.qsize()))
        assert scale.grad is None or abs(scale.grad) < 10

    assert share(way, routed(lambda _, x, shares: x), step_of=step_of)[2] > 0


class Unsteady(nn.Linear):
    """Its last bits differ in every call, as those of a kernel with atomic additions do."""

    __module__ = "torch.nn"

    def forward(self, x):
        return super().forward(x) * (1 + 1e-7 * (time.perf_counter_ns() % 7 - 3))


class Experts(nn.Module):
    __module__ = "torch.nn"

    def __init__(self, width):
        super().__init__()
        self.gate = nn.Linear(width, 4)
        self.experts = nn.ModuleList(nn.Linear(width, width) for _ in range(4))

    def forward(self, x):
        shares, chosen = self.gate(x).softmax(-1).max(-1, keepdim=True)
        return x + shares * sum((chosen == index) * expert(x) for index, expert in enumerate(self.experts))


def transformer():
    return nn.Sequential(*(nn.TransformerEncoderLayer(32, 4, 64, dropout=0.2, batch_first=True) for _ in range(4)))


def convolutions():
    return nn.Sequential(*(nn.Sequential(nn.Conv1d(16, 16, 3, 1, 1), nn.BatchNorm1d(16), nn.ReLU()) for _ in range(12)))


class Recurrent(nn.LSTM):
    def forward(self, x):
        return super().forward(x)[0]


HARMLESS = {
    "dropout": transformer,
    "batch norm": convolutions,
    "experts": lambda: nn.Sequential(*(Experts(32) for _ in range(4))),
    "unsteady kernels": lambda: nn.Sequential(Unsteady(32, 32), nn.ReLU(), Unsteady(32, 32)),
    "recurrent dropout": lambda: nn.Sequential(*(Recurrent(32, 32, 2, True, True, 0.3) for _ in range(2))),
}


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=["float32", "bfloat16"])
@pytest.mark.parametrize(
    ("way", "name"), [(way, name) for way in WAYS[:2] for name in HARMLESS if (way, name) != ("pipeline", "batch norm")]
)
def test_rounding_and_dropout_raise_no_alarm(way, name, dtype):
    def refuse_mismatches():
        compare = gradients._compare
        gradients._compare = lambda *args: (found := compare(*args)) and pytest.fail(found)

    _, warnings, runs = share(way, lambda: HARMLESS[name]().to(dtype), refuse_mismatches, shape=(ROWS, 16, 32), steps=2)
    assert warnings == []
    assert runs >= 6


@pytest.mark.parametrize("way", ["shares", "pipeline"])
def test_a_small_balancing_loss_is_found_in_bfloat16_with_dropout(way):
    def make():
        return nn.Sequential(nn.Dropout(0.2), *routed(balanced(0.01, start=2))()).bfloat16()

    with pytest.raises(CheckFailed, match="the backward pass adds a term of its own"):
        share(way, make, hide_attributes, steps=8)


def test_a_fault_in_the_division_itself_is_found():
    def double_a_term():
        roots = passes._Output.roots
        passes._Output.roots = lambda self, gradient: roots(self, gradient) * (1 + self._rank)

    make = routed(lambda _, x, shares: x)
    weights, (warning,), _ = share("shares", make, double_a_term)
    assert "differs from that of the whole batch" in warning
    assert_same(weights, make)


class Failing(torch.autograd.Function):
    """Its backward pass fails for a number of rows that only an audit has."""

    @staticmethod
    def forward(ctx, x, rows, error):
        ctx.error = error if len(x) == rows else None
        return x.clone()

    @staticmethod
    def backward(ctx, gradient):
        if ctx.error is not None:
            raise ctx.error
        return gradient, None, None


@pytest.mark.parametrize(("way", "rows"), [("shares", 1), ("pipeline", 2)])
@pytest.mark.parametrize(
    ("error", "words"),
    [(torch.OutOfMemoryError("out of memory"), "is too large to audit"), (ValueError("odd"), "(ValueError: odd)")],
    ids=["memory", "other"],
)
def test_an_audit_that_fails_on_one_machine_ends_the_division(way, rows, error, words):
    make = routed(lambda _, x, shares: Failing.apply(x, rows, error))
    weights, said, _ = share(way, make)
    assert words in said[0]
    assert said[0].endswith("No update was affected")
    assert_same(weights, make)


@pytest.mark.parametrize(("way", "rows"), [("shares", 1), ("pipeline", 2)])
def test_an_audit_that_runs_out_of_memory_leaves_no_activations_behind(way, rows):
    audited = queue.SimpleQueue()  # A trial would undo the changes of a list.

    def fail(_):
        raise torch.OutOfMemoryError("out of memory")

    def tail(_, x, shares):
        if trials.is_auditing() and len(x) == rows:
            audited.put(weakref.ref(shares.untyped_storage()))
            x.register_hook(fail)
        return x

    def rank(split):
        gc.disable()
        fit(routed(tail), split, steps=1)
        return [audited.get()() is not None for _ in range(audited.qsize())]

    is_alive = [each for found in run_way(way, rank) for each in found]
    assert is_alive
    assert not any(is_alive)


def accumulating(model, x, _):
    for rows in x.chunk(4):
        model(rows).sin().mean().backward()


class Rescale(torch.autograd.Function):
    """Its backward pass reads a number that the loop changes after each pass."""

    factor = 1.0
    forward = staticmethod(lambda ctx, x: x.clone())
    backward = staticmethod(lambda ctx, gradient: gradient * Rescale.factor)


def test_a_delay_that_changes_a_gradient_fails_a_check():
    def overlook_the_number():
        delays.is_self_contained = lambda _: True

    def step_of(model, x, _):
        is_late = model[1].step >= 1
        for rows in x.chunk(4):
            model(rows).sin().mean().backward()
            Rescale.factor = 1 + is_late * (Rescale.factor % 3)

    make = routed(lambda _, x, shares: Rescale.apply(x))
    with pytest.raises(CheckFailed, match="a delay changes the gradient of"):
        share("turns", make, overlook_the_number, step_of=step_of)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=["float32", "bfloat16"])
def test_audits_of_delays_leave_no_trace_and_raise_no_alarm(dtype):
    def count_audits():
        compare = delay_audit.DelayAudit._compare
        delay_audit.DelayAudit._compare = lambda *args: compare(*args) or logging.getLogger("paceline").warning("audit")

    options = {"step_of": accumulating, "shape": (ROWS, 16, 32), "steps": 4}
    often, many, _ = share("turns", lambda: transformer().to(dtype), count_audits, **options)
    once, few, _ = share("turns", lambda: transformer().to(dtype), count_audits, time_share=0, **options)
    assert set(many) == {"audit"}
    assert len(many) > len(few) == 1
    torch.testing.assert_close(often, once, rtol=0, atol=0)


def test_audits_come_at_growing_intervals_within_their_share_of_a_long_run(monkeypatch):
    now_s, audited = [0.0], []
    monkeypatch.setattr(audit_schedule.time, "monotonic", lambda: now_s[0])
    audits = audit_schedule.Schedule(audit_schedule.Budget(mesh=None))
    for step in range(5000):
        if is_due := audits.is_due:
            audited.append(step)
            now_s[0] += 3
            audits.on_audit(3)
        now_s[0] += 1
        audits.has_time = audits.is_affordable
        audits.on_pass(step + 1, is_due)
    gaps = torch.tensor(audited).diff()
    assert audited[0] == 0
    assert 8 < len(audited) < 20
    assert gaps[-1] > 3 * gaps[1]
    assert all(3 * count <= 0.01 * (step + 3 * count) for count, step in enumerate(audited[1:], 1))


def test_lightnings_current_hook_does_not_use_up_the_audit_of_the_first_change():
    module = nn.Linear(1, 1)
    module._current_fx_name = "training_step"
    module.penalty = 0.0
    audits = audit_schedule.Schedule(audit_schedule.Budget(mesh=None))
    audits.remember_settings(module, module.forward)
    module._current_fx_name = "backward"
    assert not audits.wants_audit
    module.penalty = 0.1
    assert audits.wants_audit


class OwnLoss(nn.Sequential):
    def forward(self, x):
        return super().forward(x).square().mean()


def test_a_wrongly_weighted_mean_is_found():
    def plant():
        bodies.CHEAP_BYTES = 0
        planted_faults.wrong_weight_of_mean()

    def make():
        return OwnLoss(nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH)).double()

    assert_same(share("shares", make, plant)[0], make)
