"""The check before round 1, and the comparison that later tasks make at a site."""

import functools
import itertools

import pandas as pd
import pytest
import torch
from torch import nn

from paceline import federated
from paceline.errors import DataError, JobError, PacelineError, ScriptError, TrainError
from paceline.federated import FederatedRun, Limits, Settings
from paceline.federated import messages as m
from paceline.federated.server import Server
from paceline.federated.site import Site
from tests.federated.server.driver import Driver, Events
from tests.federated.test_site import ask, one_epoch, over_wire

pytestmark = pytest.mark.usefixtures("fresh")
simulate = functools.partial(federated.simulate, progress=False, evaluate_every=0, rounds=2, name="run")

USUAL = {"columns": ["age", "chol"], "labels": ["well", "ill"], "units": {"chol": "mg/dl"}, "width": 1, "base": 1.0}


def train(worker):
    site = USUAL | worker.data
    if "error" in site:
        raise site["error"]
    worker.declare(columns=site["columns"], labels=site["labels"], units=site["units"])
    model = nn.ParameterDict({"w": torch.zeros(site["width"]), "base": torch.tensor(site["base"])})
    model.base.requires_grad_(False)
    batches = [torch.ones(site.get("batch", 1), 1)]
    model, optimizer, loader = worker.prepare(model, torch.optim.SGD([model.w], lr=1), batches)
    for x in loader:
        (-x.view(1) * model.w).sum().backward()
        optimizer.step()


def deployed(sites, **settings):
    """Run a server that treats `sites` as real, with every message in its wire form."""
    events, finish = Events(), {}
    settings = Settings(**{"clients": len(sites), "rounds": 2, "evaluate_every": 0, "check": True} | settings)
    run = Driver(list(sites), None, server=Server(settings, events, deployed=True))
    while run.tasks:
        name, task = next(iter(run.tasks.items()))
        finish[name] = run.tasks.pop(name)
        for answer in sites[name].handle(over_wire(task, m.ToSite)):
            run.send(name, over_wire(answer, m.ToServer))
    return run.server, events, finish


@pytest.mark.parametrize("odd", ["a", "d"])
@pytest.mark.parametrize(
    ("change", "row"),
    [
        ({"error": FileNotFoundError("Alice.csv")}, ("dry run", "FileNotFoundError", "no error")),
        ({"batch": 2}, ("dry run", "RuntimeError", "no error")),
        ({"columns": ["age", "chol", "id"]}, ("columns", "3, with 'id'", "2: 'age', 'chol'")),
        ({"columns": ["chol", "age"]}, ("columns", "another order: 'chol' in place 1", "'age' in place 1")),
        ({"labels": ["well", "sick"]}, ("labels", "2, with 'sick', without 'ill'", "2: 'well', 'ill'")),
        ({"labels": []}, ("labels", "none", "'well', 'ill'")),
        ({"units": {"chol": "mmol/l"}}, ("unit of chol", "mmol/l", "mg/dl")),
        ({"width": 3}, ("tensor w", "float32 [3]", "float32 [1]")),
        ({"base": 2.0}, ("tensor base",)),
    ],
)
def test_the_one_site_that_differs_is_named_wherever_it_stands(odd, change, row):
    server, events, finish = deployed({name: Site(train, name, data=change if name == odd else {}) for name in "abcd"})
    ((found,),) = events("check", "differences")
    assert (found.site, (found.what, found.has, found.others)[: len(row)]) == (odd, row)
    assert (events("round", "round"), events("initial", "client"), events("finish", "reason")) == ([], [], ["paused"])
    assert found.has in server.failure
    assert "Alice" not in str(events.all)
    assert {name for name, task in finish.items() if task.blamed} == {odd}
    assert {name for name, task in finish.items() if found.has in task.paused} == {odd}


def test_a_wrong_path_for_the_test_rows_is_found_too():
    def script(worker):
        train(worker)
        if worker.evaluating and worker.name == "b":
            raise FileNotFoundError

    _, events, _ = deployed({name: Site(script, name, data={}) for name in "abc"}, evaluate_every=1)
    assert events("check", "differences") == [[("dry run", "b", "FileNotFoundError", "no error")]]


def test_the_initial_model_must_be_the_checked_one():
    def script(worker):
        worker.data = {"width": 5} if (worker.name, worker.round) == ("a", 0) else {}
        train(worker)

    _, events, _ = deployed({name: Site(script, name) for name in "ab"})
    assert (events("initial", "client"), events("round", "updates")) == (["b"], [2, 2])


def test_of_two_sites_that_differ_neither_is_the_reference():
    _, events, _ = deployed({"a": Site(train, "a", data={}), "b": Site(train, "b", data={"width": 2})})
    assert [(row.site, row.has) for row in events("check", "differences")[0]] == [
        ("a", "float32 [1]"),
        ("b", "float32 [2]"),
    ]


def test_scripts_are_compared_without_their_line_ends(tmp_path):
    for name, text in {"a": b"x\n", "b": b"x\r\n", "c": b"y\n"}.items():
        (tmp_path / name).write_bytes(text)
    sites = {name: Site(train, name, data={}, script_file=tmp_path / name) for name in "abc"}
    assert [row[:2] for row in deployed(sites)[1]("check", "differences")[0]] == [("script", "c")]
    assert deployed(sites, same_script=False)[1]("finish", "reason") == ["completed"]


def test_the_order_of_arrival_does_not_choose_the_initial_model():
    def own_start(worker):
        worker.prepare(nn.ParameterDict({"w": torch.tensor(worker.data)}))

    for order in itertools.permutations("abc"):
        server = Server(Settings(clients=3, rounds=0, evaluate_every=0), deployed=True)
        sites = {name: Site(own_start, name, data=float(server.add(name))) for name in "abc"}
        assert Driver(order, None, server=server).run(sites).w == 0


@pytest.mark.parametrize(("change", "part"), [({"columns": ["chol", "age"]}, "columns"), ({"units": {}}, "units")])
def test_a_site_that_changes_after_the_check_sends_no_update(change, part):
    def drifting(worker):
        worker.data = change if (worker.name, worker.round) == ("b", 2) else {}
        train(worker)

    _, events, _ = deployed({name: Site(drifting, name) for name in "ab"})
    assert events("round", "updates") == [2, 1]
    assert events("dropout", "detail")[0].startswith(f"this site differs from the federation in its {part}")


def test_a_site_that_leaves_during_the_check_is_waited_for():
    sites = {name: Site(train, name, data={}) for name in "ab"}
    run = Driver("ab", None, check=True, rounds=1)
    del run.tasks["b"]
    run.call("disconnect", "b")
    assert (run.run(sites).server.done, run.events("check", "passed")) == (False, [])
    run.call("connect", "b")
    assert run.run(sites).events("round", "updates") == [2]


def test_a_repaired_study_resumes_with_another_model():
    with pytest.raises(TrainError, match=r"site +what.*\n +2 +tensor w"):
        simulate(train, [{}, {}, {"width": 2}])
    assert FederatedRun("runs/run").summary()["status"] == "paused"
    run = federated.simulate(train, [{"width": 2}] * 3, resume="runs/run", progress=False)
    assert run.weights()["w"].tolist() == [2, 2]


def test_a_failed_simulated_client_stops_only_a_script_that_declares_its_data():
    data = [{}, {}, {"error": OSError()}]
    with pytest.raises(TrainError, match=r"2 +dry run +OSError"):
        simulate(train, data)
    assert simulate(train, data, check=False, name="unchecked").summary()["updates"] == 4
    plain = simulate(lambda worker: one_epoch(worker) if worker.index else 1 / 0, clients=3, name="plain")
    assert plain.summary()["updates"] == 4


@pytest.mark.parametrize("prepares_optimizer", [False, True])
def test_the_dry_run_reads_one_batch_and_leaves_no_trace_in_a_cached_model(prepares_optimizer):
    model, read = nn.Sequential(nn.BatchNorm1d(1), nn.Linear(1, 1)), []
    before = {name: value.clone() for name, value in model.state_dict().items()}

    def script(worker):
        optimizer = torch.optim.SGD(model.parameters(), lr=1)
        loader = worker.prepare(model, *[optimizer] * prepares_optimizer, list(worker.data))[-1]
        for x in itertools.chain(loader, loader):
            read.append(worker.checking)
            model(x).square().sum().backward()
            worker.report(loss=x.sum())
            optimizer.step()

    answers = [ask(Site(script, "a", data=torch.randn(3, 4, 1) + shift), m.Check, {}) for shift in (0, 100)]
    assert (read, answers[0]) == ([True, True], answers[1])
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)
    assert all(each.grad is None for each in model.parameters())


@pytest.mark.parametrize(
    ("limits", "settings", "text"),
    [
        (Limits(min_cohort=3), {}, "min_cohort is 3"),
        (Limits(secure_aggregation=True), {}, "no unmasked update"),
        (Limits(max_epsilon=4), {}, "has no noise"),
        (Limits(), {"max_epsilon": 4}, "has no noise"),
        (Limits(), {"args": {"lr": 0.1}}, "args.lr = 0.1, which this site does not allow"),
        (Limits(allow={"args.lr": "0..1"}), {"schedule": {"lr": [0.1, 2]}}, "args.lr = 2, but this site allows 0 to 1"),
        (Limits(allow={"args.lr": "0..1"}), {"args": {"lr": "0.5"}}, "args.lr = '0.5'"),
        (Limits(allow={"rounds": {"max": 1}}), {}, "rounds = 2"),
        (Limits(allow={"algorithm": ["fedavg", "fedprox:*"]}), {"algorithm": "scaffold"}, "algorithm = 'scaffold'"),
        (Limits(strict=True), {"local_epochs": 50}, "local_epochs = 50, which this site does not allow"),
    ],
)
def test_a_limit_that_every_round_would_break_is_named_before_the_first(limits, settings, text):
    server, events, _ = deployed({"a": Site(train, "a", data={}, limits=limits)}, **settings)
    assert text in server.failure
    assert (events("check", "passed"), events("round", "round")) == ([False], [])


def test_allowed_values_reach_the_script_by_round_and_a_sites_own_win(caplog):
    def script(worker):
        model = nn.ParameterDict({"w": torch.zeros(())})
        optimizer = torch.optim.SGD(model.parameters(), lr=worker.args["lr"])
        worker.prepare(model, worker.keep("optimizer", optimizer))
        (-model.w * worker.args["factor"]).backward()
        optimizer.step()

    limits = Limits(allow={"args.lr": "0..8", "args.factor": [1, 2], "algorithm": "fedprox:*"}, strict=True)
    settings = {"rounds": 4, "args": {"factor": 2}, "schedule": {"lr": [4, 2, 1]}, "algorithm": "fedprox:0"}
    for own, expected in ({}, 16), ({"factor": 100}, 800):
        server, _, _ = deployed({"a": Site(script, "a", limits=limits, args=own)}, **settings)
        assert server.state.weights["w"] == expected
    assert "site a uses its own value for the server's args factor" in caplog.text
    assert simulate(script, **settings).weights()["w"] == 16


@pytest.mark.parametrize("allow", [{"lr": "0..1"}, {"rounds": "5..1"}, {"rounds": {"most": 3}}, {"rounds": "a..b"}])
def test_an_invalid_rule_is_an_error(allow):
    with pytest.raises(JobError, match="allow has"):
        Limits(allow=allow)


@pytest.mark.parametrize(
    ("call", "error", "text"),
    [
        (lambda w: w.declare(columns=pd.Index(["63.0", "1.0", "1.0.1", "?"])), DataError, "without a header"),
        (lambda w: w.declare(labels=torch.tensor([0, 1, 1])), DataError, "'1' more than once"),
        (lambda w: w.declare(labels={"a", "b"}), DataError, "in their order"),
        (lambda w: w.declare(columns=["age"], units={"aeg": "y"}), DataError, "did you mean 'age'"),
        (lambda w: (w.prepare(nn.Linear(1, 1)), w.declare(labels=[0])), ScriptError, "too late"),
    ],
)
def test_an_invalid_declaration_stays_at_the_site(call, error, text):
    site = Site(call, "a")
    with pytest.raises(PacelineError, match=text):
        ask(site, m.Check, {})
    assert site.handle(m.Check(Settings().for_clients(), 1)) == [m.Failure(1, error.__name__)]


def test_a_constant_buffer_that_the_global_model_replaces_is_named(caplog):
    def script(worker):
        model = nn.ModuleDict({"norm": nn.BatchNorm1d(1), "loss": nn.BCEWithLogitsLoss(pos_weight=worker.data)})
        _, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters()))
        model.loss(model.norm(torch.randn(4, 1)), torch.ones(4, 1)).backward()
        optimizer.step()

    simulate(script, [torch.ones(1)] * 2, name="same")
    simulate(script, [torch.ones(1), torch.zeros(1)], local_layers="loss", name="local")
    assert "has built the buffer" not in caplog.text
    simulate(script, [torch.ones(1), torch.zeros(1)])
    assert "has built the buffer loss.pos_weight" in caplog.text


def test_a_single_site_may_have_random_frozen_layers():
    def script(worker):
        worker.data = {"base": torch.rand(()).item()}
        train(worker)

    assert deployed({"a": Site(script, "a")})[1]("finish", "reason") == ["completed"]
    assert "torch.manual_seed" in deployed({name: Site(script, name) for name in "ab"})[0].fix
