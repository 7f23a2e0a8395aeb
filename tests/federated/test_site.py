"""One client, driven by hand with the server's messages."""

import contextlib
import inspect
import itertools
import math
import random
import sys

import numpy as np
import pytest
import torch
from safetensors.torch import save_file
from torch import nn
from torch.utils.data import DataLoader

import paceline
from paceline.errors import DataError, FrameError, JobError, ModelError, OptimizerError, SaveError, ScriptError
from paceline.federated import messages as m
from paceline.federated.boundary import LimitError, Limits, release
from paceline.federated.compression import decompress
from paceline.federated.settings import Settings
from paceline.federated.simulation import simulate
from paceline.federated.site import FederatedWorker, Site
from paceline.model.serialization.weights_file import load_weights
from tests.support import raw_events

ZERO = {"weight": torch.zeros(1, 1)}


def task(kind=m.Train, weights=ZERO, **given):
    fields = {key: given.pop(key) for key in list(given) if key in kind.__struct_fields__}
    return kind(Settings(**given).for_clients(), weights=weights, **{"round": 1} | fields)


def ask(site, *args, **given):
    """Return the answer after a trip over the wire, or raise the site's error."""
    site = site if isinstance(site, Site) else Site(site, "a", seed=0)
    answers = site.handle(over_wire(task(*args, **given), m.ToSite))
    if site.error:
        raise site.error
    return over_wire(answers[0], m.ToServer) if answers else None


def over_wire(message, kinds):
    meta, payload = m.pack(message)
    return m.unpack(meta, bytearray().join(payload), kinds)


def counter(worker, loader=None, **options):
    """Prepare one weight that each step raises by 1, and by default 10 examples in 3 batches."""
    model = nn.Linear(1, 1, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=1, **options)
    loader = DataLoader(range(10), batch_size=4) if loader is None else loader
    model, optimizer, loader = worker.prepare(model, optimizer, loader)

    def step():
        optimizer.zero_grad()
        (-model.weight.sum()).backward()
        optimizer.step()

    step.model, step.optimizer = model, optimizer
    return step, loader


def one_epoch(worker):
    step, loader = counter(worker)
    for _ in loader:
        step()


LOOPS = {
    "range": lambda worker, loader: (batch for _ in range(9) for batch in loader),
    "epochs": lambda worker, loader: (batch for _ in worker.epochs(9) for batch in loader),
    "unbounded": lambda worker, loader: (batch for _ in worker.epochs() for batch in loader),
    "endless": lambda worker, loader: (batch for _ in itertools.count() for batch in loader),
    "cycle": lambda worker, loader: itertools.cycle(loader),
    "next": lambda worker, loader: (next(iter(loader)) for _ in worker.steps(99)),
    "bypass": lambda worker, loader: range(99),
}


@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize(("epochs", "steps", "expected"), [(2, 0, 6), (0, 5, 5), (0, 2, 2), (1, 7, 3)])
def test_limits_end_any_loop_and_leave_the_weight_alone(loop, epochs, steps, expected):
    def train(worker):
        step, loader = counter(worker)
        if not worker.evaluating:
            next(iter(loader)), list(loader)  # Neither is an epoch.
        for _ in LOOPS[loop](worker, loader):
            step()

    update = ask(train, local_epochs=epochs, local_steps=steps)
    assert (update.delta["weight"].item(), update.weight) == (expected, 10)
    assert ask(train, m.Evaluate, local_epochs=epochs, local_steps=steps) == m.Evaluation(1)


def test_a_step_after_the_last_batch_belongs_to_its_epoch():
    def train(worker):
        step, loader = counter(worker)
        while True:
            list(loader)
            step()

    assert ask(train, local_epochs=2).delta["weight"] == 2


def test_steps_cannot_escape_the_count():
    def catches(worker):
        step, loader = counter(worker)
        for batch in itertools.chain(loader, loader):
            with contextlib.suppress(ZeroDivisionError):
                step() if batch[0] else step.optimizer.step(lambda: 1 / 0)

    def by_hand(worker):
        step, loader = counter(worker)
        for _ in loader:
            step.model.weight.data += 1

    assert ask(catches, local_steps=3).delta["weight"] == 3
    with pytest.raises(OptimizerError, match="without a prepared optimizer"):
        ask(by_hand, local_steps=2)


def test_an_unprepared_optimizer_cannot_turn_fedprox_into_fedavg():
    def train(worker):
        model = nn.Linear(1, 1, bias=False)
        worker.prepare(model)
        model.weight.sum().backward()
        torch.optim.SGD(model.parameters(), lr=1).step()

    assert ask(train).delta["weight"] == -1
    with pytest.raises(OptimizerError, match="without a prepared optimizer"):
        ask(train, algorithm="fedprox")


def test_a_loop_that_leaves_the_prepared_model_unchanged_warns(monkeypatch):
    warnings = []
    monkeypatch.setattr("paceline.federated.site.loop.notice", warnings.append)
    ask(one_epoch)
    assert not warnings
    ask(lambda worker: list(counter(worker)[1]))
    assert "not a copy" in warnings[0]


def test_limits_of_another_type_are_an_error(tmp_path):
    with pytest.raises(JobError, match=r"Limits\(max_epsilon"):
        simulate(one_epoch, limits={"max_epsilon": 3}, runs=tmp_path)


def test_local_steps_move_through_unshuffled_data():
    seen = []

    def train(worker):
        step, loader = counter(worker)
        for batch in loader:
            seen.append(int(batch[0]))
            step()

    for round in (1, 2, 3):
        ask(train, round=round, local_steps=2)
    assert seen == [0, 4, 8, 0, 4, 8]


@pytest.mark.parametrize(
    ("loader", "once", "each", "expected"),
    [
        (DataLoader(range(99), sampler=[1, 2, 3]), None, None, 3),
        (DataLoader(range(99), batch_sampler=[[1, 2], [3]]), None, None, 3),
        ([{"x": torch.zeros(5)}, {"x": torch.zeros(2)}], None, None, 7),
        (DataLoader([]), None, None, 0),
        ([], None, None, 0),
        (None, 42, None, 42),
        (None, None, torch.tensor(7), 21),
    ],
)
def test_weights(loader, once, each, expected):
    def train(worker):
        step, prepared = counter(worker, loader)
        if once:
            worker.weight(once)
        for _ in itertools.chain(prepared, prepared):
            if each:
                worker.weight(each)
            step()

    assert ask(train).weight == expected
    assert ask(train, weighting="uniform").weight == min(expected, 1)


@pytest.mark.parametrize("uses_closure", [False, True])
def test_the_algorithm_corrects_each_step_once(uses_closure):
    class Subclass(torch.optim.SGD):
        def step(self, closure=None):
            return super().step(closure)

    def train(worker):
        model = nn.Linear(1, 1, bias=False)
        torch.optim.SGD(model.parameters())  # Makes the parent class fire hooks too.
        model, optimizer = worker.prepare(model, Subclass(model.parameters(), lr=1))

        def closure():
            model.weight.grad = -torch.ones(1, 1)

        for _ in worker.steps():
            optimizer.step(closure if uses_closure else closure())

    assert ask(train, algorithm="fedprox:0.25", local_steps=2).delta["weight"] == 1.75


@pytest.mark.parametrize("loop", [lambda worker: range(3), lambda worker: worker.epochs(3)])
def test_evaluation_reports_the_global_model_once(loop):
    def train(worker):
        step, loader = counter(worker)
        for _ in loop(worker):
            for _ in loader:
                step()
            with worker.evaluate():
                worker.report(value=step.model.weight, weight=sum(map(len, loader)))
                for accuracy, rows in ((1.0, 1), (0.5, 9), (math.nan, 0)):
                    worker.report(accuracy=accuracy, weight=rows)

    metrics = ask(train, m.Evaluate, {"weight": torch.tensor([[7.0]])}).metrics
    assert metrics == {"value": (7, 10), "accuracy": pytest.approx((0.55, 10))}


def test_records_stay_at_the_site(tmp_path):
    def train(worker):
        assert worker.args == {"own": 1}
        worker.keep("notes", {"patient": "Alice"})
        one_epoch(worker)
        worker.log(Alice=1)
        if worker.round == 2:
            float("Alice")

    site = Site(train, "a", folder=tmp_path / "a", args={"own": 1})
    first = task()
    first.settings["args"] = {"own": 2}
    (update,), (failure,) = site.handle(first), site.handle(task(round=2))
    assert isinstance(update, m.Update)
    assert b"Alice" not in m.pack(update)[0]
    assert failure == m.Failure(2, "ValueError")
    events = raw_events.read(tmp_path / "a/events.jsonl")
    assert [event["kind"] for event in events] == ["log", "sent", "log", "error", "sent"]
    assert "Alice" in events[3]["traceback"]
    assert (tmp_path / "a").stat().st_mode & 0o077 == 0


@pytest.mark.parametrize("on_disk", [False, True])
def test_state_follows_accepted_updates_across_restarts(tmp_path, on_disk):
    seen, store = [], None if on_disk else {}

    def train(worker):
        rounds = worker.keep("history", {"rounds": []})["rounds"]
        seen.append(rounds.copy())
        rounds.append(worker.round)
        one_epoch(worker)
        assert worker.round != 8

    for kind, round, accepted, run, expected in [
        (m.Train, 1, 0, "", []),
        (m.Train, 5, 1, "", [1]),
        (m.Train, 5, 1, "", [1]),  # The server has restarted.
        (m.Train, 6, 1, "", [1]),  # The update was late.
        (m.Evaluate, 6, 1, "", [1]),
        (m.Train, 1, 0, "../another", []),
        (m.Train, 8, 6, "", [1, 6]),  # The script fails.
        (m.Train, 9, 6, "", [1, 6]),
    ]:
        Site(train, "a", folder=tmp_path, store=store).handle(task(kind, round=round, accepted=accepted, run=run))
        assert seen.pop() == expected


def test_kept_momentum_and_schedule_continue():
    def train(worker):
        step, _ = counter(worker, momentum=0.5)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(step.optimizer, 0.5)
        worker.keep("optimizer", step.optimizer), worker.keep("scheduler", scheduler)
        step(), scheduler.step()

    site = Site(train, "a")
    deltas = [ask(site, round=round, accepted=min(round - 1, 1)).delta["weight"] for round in (1, 2, 3)]
    assert deltas == [1, 0.75, 0.75]


def test_damaged_state_is_an_error_and_stateless_clients_store_only_their_ledger(tmp_path):
    ask(Site(one_epoch, "a", folder=tmp_path, seed=0))
    assert [each.name for each in (tmp_path / "state").iterdir()] == ["privacy.safetensors"]
    ask(site := Site(one_epoch, "a", folder=tmp_path, seed=0), algorithm="scaffold")
    next((tmp_path / "state").iterdir()).write_bytes(b"short")
    with pytest.raises(SaveError, match="backup"):
        ask(site, algorithm="scaffold", round=2, accepted=1)


def test_local_frozen_and_tied_layers(tmp_path):
    model = nn.Sequential(tied := nn.PReLU(), tied, nn.BatchNorm1d(1), nn.PReLU(), nn.PReLU().requires_grad_(False))

    def train(worker):  # All clients use one model object, as a simulation may.
        worker.prepare(model)
        model[3].weight.data += 1
        model[2].running_mean = torch.tensor([5.0])

    a, b = Site(train, "a", folder=tmp_path), Site(train, "b")
    initial = ask(a, m.Initialize, {}, local_layers="3")
    assert initial.aliases == {"1.weight": "0.weight"}
    common = {"weights": initial.weights, "frozen": initial.frozen, "local_layers": "3"}
    for round in (1, 2):
        update = ask(a, round=round, accepted=round - 1, **common)
    assert list(update.delta) == ["0.weight", "2.weight", "2.bias"]
    assert update.buffers["2.running_mean"] == 5
    torch.testing.assert_close(update.buffers["2.num_batches_tracked"], torch.tensor(0))
    assert b.model(task(**common))[3].weight == 0.25
    ask(a, m.Finish, round=2, accepted=2, **common)
    final = load_weights(tmp_path / "model.safetensors")
    assert final.keys() == model.state_dict().keys()
    assert (final["3.weight"], final["2.running_mean"]) == (2.25, 0)
    model[4].weight += 1
    with pytest.raises(ModelError, match=r"frozen parameters \(4.weight"):
        ask(b, **common)


@pytest.mark.parametrize("codec", ["topk:25%", "int8", "powersgd:1"])
def test_error_feedback_loses_nothing_to_drops_or_restarts(tmp_path, codec):
    change = torch.randn(32, 32, generator=torch.Generator().manual_seed(0))
    weights = {"weight": torch.zeros(32, 32)}

    def send(round, accepted, scale):
        def train(worker):
            worker.prepare(nn.Linear(32, 32, bias=False)).weight.data += change * scale

        site = Site(train, "a", folder=tmp_path)
        delta = ask(site, weights=weights, round=round, accepted=accepted, codec=codec).delta
        assert delta["weight"].nbytes < change.nbytes / 2 or math.isnan(scale)
        return decompress(codec, delta, weights)["weight"]

    first = send(1, 0, 1)
    assert not torch.allclose(first, change, atol=1e-3)
    assert send(2, 1, math.nan).isnan().all()
    send(2, 1, 100)
    rest = send(3, 1, 0) + sum(send(round, round - 1, 0) for round in range(4, 40))
    torch.testing.assert_close(first + rest, change, atol=1e-3, rtol=0)


@pytest.mark.parametrize("codec", ["topk:25%", "int4"])
@pytest.mark.parametrize("guard", [{"clip_norm": 40.0}, {"aggregator": "median"}], ids=str)
def test_the_rest_of_a_clipped_or_outvoted_update_is_not_sent_later(tmp_path, codec, guard):
    change = torch.randn(32, 32, generator=torch.Generator().manual_seed(0))
    weights = {"weight": torch.zeros(32, 32)}

    def send(round, scale):
        def train(worker):
            worker.prepare(nn.Linear(32, 32, bias=False)).weight.data += change * scale

        site = Site(train, "a", folder=tmp_path)
        delta = ask(site, weights=weights, round=round, accepted=round - 1, codec=codec, **guard).delta
        return decompress(codec, delta, weights)["weight"]

    send(1, 1e4)
    assert (send(2, 1) - change).norm() < 1.2 * change.norm()


def test_only_the_client_chooses_its_random_numbers():
    def draws(own, store=None, **given):
        found = []

        def train(worker):
            found.append({torch.rand((), dtype=torch.float64).item(), np.random.rand(), random.random()})
            torch.manual_seed(0)
            counter(worker)
            found.append({torch.rand((), dtype=torch.float64).item(), np.random.rand(), random.random()})

        ask(Site(train, "a", seed=own, store=store), **given)
        return found

    def common(one, other):
        return [len(a & b) for a, b in zip(one, other, strict=True)]

    assert common(draws(None), draws(None)) == [0, 0]
    assert common(draws(None, store := {}), draws(None, store)) == [3, 0]
    assert common(draws(1, seed=5), draws(1, seed=6)) == [3, 3]
    assert common(draws(1), draws(1, round=2)) == common(draws(1), draws(1, index=1)) == [3, 0]


@pytest.mark.parametrize(
    ("limits", "given"),
    [
        (Limits(min_cohort=3), {"clients": 5, "min_clients": 2, "cohort": 5}),
        (Limits(min_cohort=3), {"clients": 5, "min_clients": 3, "cohort": 2}),
        (Limits(secure_aggregation=True), {}),
        (Limits(max_epsilon=8), {}),
        (Limits(local_layers="weight"), {}),
        (Limits(max_epsilon=8), {"kind": m.Initialize}),
        (Limits(share_initial=False), {"kind": m.Initialize}),
    ],
)
def test_the_server_cannot_undercut_a_limit(limits, given):
    assert [each.error for each in Site(one_epoch, "a", limits=limits).handle(task(**given))] == ["LimitError"]


def test_a_server_with_initial_weights_learns_only_shapes(tmp_path):
    limits, start = Limits(share_initial=False), tmp_path / "start.safetensors"
    assert ask(Site(one_epoch, "a", limits=limits), m.Initialize, shapes_only=True).weights == ZERO
    save_file({"weight": torch.tensor([[10.0]])}, start)
    run = simulate(one_epoch, limits=limits, initial_weights=str(start), rounds=2, runs=str(tmp_path), processes=1)
    assert run.weights()["weight"] == 16


def test_an_ordinary_script_runs_unchanged(tmp_path):
    def train(worker):
        step, loader = counter(worker, DataLoader(range(9)[worker.rank :: worker.world], batch_size=4))
        for _ in range(5):
            losses = [step() or 1.0 for _ in loader]
            worker.log(loss=sum(losses) / len(losses))

    run = simulate(train, clients=2, rounds=1, local_epochs=2, runs=str(tmp_path), processes=1)
    change = run.weights()["weight"] - ask(train, m.Initialize).weights["weight"]
    assert change.item() == pytest.approx((5 * 4 + 4 * 2) / 9)  # 5 examples in 4 steps, and 4 in 2
    assert ask(train, m.Evaluate) == m.Evaluation(1)


def test_limits_are_validated_and_can_be_met():
    assert ask(Site(one_epoch, "a", limits=Limits(min_cohort=2)), min_clients=2, cohort=2).weight == 10
    for wrong in ({"max_epsilon": math.nan}, {"max_epsilon": 0}, {"min_cohort": 0}):
        with pytest.raises(JobError):
            Limits(**wrong)
    with pytest.raises(LimitError):
        release(task(m.Evaluate), m.Update(1, 1, ZERO), Limits())


@pytest.mark.parametrize(
    ("train", "error", "text"),
    [
        (lambda worker: None, ModelError, "not prepared"),
        (lambda worker: (counter(worker), counter(worker)), ModelError, "twice"),
        (lambda worker: worker.prepare(nn.Linear(1, 1)), ModelError, "lacks"),
        (lambda worker: worker.prepare(nn.Linear(2, 1, bias=False)), ModelError, r"\[1, 2\] here"),
        (lambda worker: worker.prepare(nn.LazyLinear(1)), ModelError, "not initialized"),
        (lambda worker: worker.keep("model", counter(worker)[0].model), ModelError, "local_layers"),
        (lambda worker: counter(worker)[0].model.add_module("new", nn.PReLU()), ModelError, "was added"),
        (lambda worker: worker.report(name="12"), DataError, "name is a str"),
        (lambda worker: worker.log(rows=torch.ones(2)), DataError, "one-element"),
        (lambda worker: worker.weight(-1), DataError, "-1"),
        (lambda worker: worker.all_gather("x"), ScriptError, "report"),
        (lambda worker: sys.exit(3), ScriptError, "exit"),
    ],
)
def test_mistakes_in_a_script(train, error, text):
    with pytest.raises(error, match=text):
        ask(train)


def test_a_misspelled_local_layer_is_not_shared():
    with pytest.raises(ModelError, match="did you mean 'weight'"):
        ask(one_epoch, m.Initialize, local_layers="wieght")


def test_the_worker_has_the_ordinary_api_and_patches_nothing():
    public = {name for name, _ in inspect.getmembers(paceline.Worker) if not name.startswith("_")}
    before = torch.save, nn.utils.clip_grad_norm_

    def train(worker: FederatedWorker):
        step, _ = counter(worker)
        assert {name for name in public if not hasattr(worker, name)} == {"finish", "close"}
        assert (torch.save, nn.utils.clip_grad_norm_) == before
        with worker.accumulate():
            worker.backward(lambda batch: step.model(batch).sum(), torch.ones(4, 1), weight=len)
            assert worker.clip_grad_norm_(step.model.parameters(), 2) == 4
            step.optimizer.step()

    update = ask(train, clients=10_000)
    assert (update.delta["weight"].item(), update.weight) == pytest.approx((-2, 4))


def test_the_wire_keeps_tensors_and_rejects_malformed_messages():
    tensors = {str(dtype): torch.ones(3, 2, dtype=dtype).T for dtype in (torch.bool, torch.bfloat16, torch.complex128)}
    message = m.Update(1, 1.0, tensors | {"empty": torch.ones(0), "scalar": torch.tensor(3)})
    torch.testing.assert_close(over_wire(message, m.ToServer).delta, message.delta)
    meta, parts = m.pack(message)
    payload = b"".join(parts)
    text = m.pack(m.Failure(1, "not a class"))[0]
    for wrong in ((meta, payload[:20]), (meta, payload + b"x"), (meta[:9], b""), (text, b""), (m.pack(task())[0], b"")):
        with pytest.raises(FrameError):
            m.unpack(*wrong, m.ToServer)


def test_sync_batch_norm_warns_that_it_uses_the_clients_own_statistics(monkeypatch):
    said = []
    monkeypatch.setattr("paceline.federated.site.session.notice", said.append)
    ask(lambda worker: worker.prepare(nn.SyncBatchNorm(1)), m.Initialize, {})
    assert [each for each in said if "SyncBatchNorm uses each client's own statistics" in each]
