"""Reports of real simulated runs, and of event logs as earlier releases and deployed servers write them."""

import functools
import json
import math
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from sklearn import metrics
from torch import nn

from paceline import cli
from paceline.errors import JobError, PacelineError
from paceline.federated import FederatedRun, Settings, simulation
from paceline.federated.report import Progress
from paceline.monitor.watch.monitor import Monitor

simulate = functools.partial(simulation.simulate, name="run")


@pytest.fixture(autouse=True)
def in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def climb(worker):
    """Add 1 to the weight in each round. The loss is lowest after round 2."""
    data = worker.data or {}
    model = worker.prepare(nn.ParameterDict({"x": torch.zeros(())}))
    rows = data.get("rows", 10)
    worker.weight(rows)
    if worker.evaluating:
        if worker.round >= data.get("fails_to_evaluate", math.inf):
            raise OSError
        worker.report(**{data.get("metric", "loss"): abs(model.x - 2) + data.get("offset", 0)}, weight=rows)
    elif worker.round >= data.get("fails", math.inf):
        raise OSError
    else:
        model.x.data += data.get("step", 1)


def classify(worker):
    scores, labels = worker.data
    worker.statistics(scores[:, None])
    model = worker.prepare(nn.ParameterDict({"x": torch.zeros(())}))
    worker.weight(len(labels))
    if worker.evaluating:
        worker.report_predictions(scores, labels)
    else:
        model.x.data += 1


def flat(run):
    return " ".join(str(run).split())


def counts(run):
    return {name: (site["joined"], site["missed"], site["rejected"]) for name, site in run.sites.items()}


def logged(events, clients=2, rounds=3):
    """Return a deployed run that has written these events, one each second."""
    Path("run/events").mkdir(parents=True)
    Path("run/federation.toml").write_text(f"clients = {clients}\nrounds = {rounds}\n")
    common = dict.fromkeys(["sampled", "updates", "dropouts", "rejected", "bytes_up", "bytes_down"], 0)
    with open("run/events/server.jsonl", "w") as file:
        for t, (kind, fields) in enumerate(events):
            defaults = common | {"seconds": 1.5, "metrics": {}} if kind in ("round", "evaluation") else {}
            print(json.dumps({"t": t, "kind": kind} | defaults | fields), file=file)
    return FederatedRun("run")


def test_a_paused_run_names_its_cause_and_completes_after_a_resume(capsys):
    with pytest.raises(PacelineError, match="north"):
        simulate(climb, {"east": {}, "north": {"fails": 3}}, rounds=5, min_clients=2, on_void="pause")
    run, lines = FederatedRun("runs/run"), capsys.readouterr().err
    assert "model unchanged" in lines
    assert "paused after 2 of 5 rounds" in lines
    assert "paused (2 of 5 requested rounds applied)" in str(run).splitlines()[0]
    assert "north" in run.summary()["failure"]
    assert f"--resume {run.folder}" in str(run)
    assert "completed" not in str(run).replace(str(run.folder), "")
    assert counts(run) == {"east": (2, 0, 0), "north": (2, 1, 0)}
    assert Monitor(run.folder).complete().status == "paused"

    run = simulate(climb, {"east": {}, "north": {}}, resume=run.folder)
    assert "completed (5 of 5 requested rounds applied)" in str(run)
    assert "--resume" not in str(run)
    assert [each["round"] for each in run.rounds if each["status"] == "applied"] == [1, 2, 3, 4, 5]
    assert {each["round"] for each in run.rounds if each["status"] != "applied"} == {3}
    assert counts(run) == {"east": (5, 0, 0), "north": (5, 0, 0)}
    assert "attempt" in capsys.readouterr().err
    assert run.plot().read_bytes().startswith(b"\x89PNG")


def test_a_failed_check_shows_its_table_once(capsys):
    def declaring(worker):
        worker.declare(columns=worker.data)
        worker.prepare(nn.Linear(2, 1))

    with pytest.raises(PacelineError, match="weight_kg"):
        simulate(declaring, {"a": ["age", "sex"], "b": ["age", "sex"], "c": ["age", "weight_kg"]}, rounds=2)
    lines, run = capsys.readouterr().err, FederatedRun("runs/run")
    assert "check: failed" in lines
    assert "weight_kg" not in lines
    assert str(run).count("weight_kg") == run.summary()["failure"].count("weight_kg") > 0
    assert "paused (0 of 2 requested rounds applied)" in str(run)


def test_each_metric_states_its_share_of_the_data(capsys):
    sites = {"east": {}, "north": {"rows": 890, "offset": math.nan}, "west": {"rows": 100, "fails_to_evaluate": 2}}
    run = simulate(climb, sites | {"south": {"rows": 1000, "step": math.inf}}, rounds=2, evaluate_every=1)
    coverage = run.summary()["coverage"]["loss"]
    assert (coverage["share"], list(coverage["missing"])) == (0.505, ["north", "west"])
    assert "from 2 of 4 sites, 50.5% of the data, without north (nan is not finite" in flat(run)
    assert "west (OSError)" in flat(run)
    assert "west 2 0 0 1 metrics of round 1" in flat(run)
    assert counts(run)["south"] == (0, 0, 2)
    assert capsys.readouterr().err.count("left out the metric loss of client north") == 1


def test_a_share_is_unknown_without_the_missing_weights_and_a_large_table_is_cut():
    data = [{"offset": index} for index in range(40)]
    run = simulate(climb, data, rounds=1, clients_per_round=3, evaluate_clients=30, progress=False)
    assert "from 30 of 40 sites, an unknown share of the data" in flat(run)
    worst = sorted(run.client_metrics, key=int, reverse=True)[:5]
    assert [line.split()[0] for line in str(run).splitlines()[-5:]] == worst
    assert len(run.summary()["sites"]) == 40


def test_the_best_model_is_reported_and_exported(capsys):
    run = simulate(climb, clients=2, rounds=9, evaluate_every=1, minimize="loss", patience=2)
    assert run.best == {"round": 2, "metric": "loss", "value": 0}
    assert (run.weights(best=True)["x"], run.weights()["x"]) == (2, 4)
    assert "stopped early (4 of 9 requested rounds applied)" in str(run)
    assert "best model after round 2, with loss 0 from 2 of 2 sites" in flat(run)
    assert cli.run(["export", str(run.folder), "best.safetensors", "--best"]) == 0
    assert load_file("best.safetensors")["x"] == 2
    assert "the best global model, after round 2" in capsys.readouterr().out
    with pytest.raises(JobError, match=r"no best model.*maximize"):
        simulate(climb, rounds=1, name="plain").weights(best=True)
    with pytest.raises(JobError, match="--best needs"):
        cli.export(".", "out.safetensors", best=True)


@pytest.mark.parametrize("rounds", [0, 1])
def test_statistics_and_pooled_predictions_are_reported(rounds, capsys):
    scores, labels = torch.tensor([0.1, 0.6, 0.4, 0.8, 0.9]), torch.tensor([0, 0, 1, 1, 1])
    sites = {"a": (scores[:3], labels[:3]), "only ones": (scores[3:], labels[3:])}
    run = simulate(classify, sites, rounds=1, name="first")
    if not rounds:
        run = simulate(classify, sites, rounds=0, initial_weights=str(run.folder))
    assert run.arrays["confusion"] == [[1, 1], [1, 2]]
    assert run.metrics["auc"] == pytest.approx(metrics.roc_auc_score(labels, scores))
    assert [each.mean.item() for each in run.statistics.values()] == [pytest.approx(0.56)]
    assert str(run).startswith("fedavg" if rounds else "evaluation only, 2 simulated clients: completed")
    for expected in ("auc 0.8333 from 2 of 2 sites, 100%", "label 1 1 2", "check passed", "not covered by ε"):
        assert expected in flat(run)
    lines = capsys.readouterr().err
    assert all(expected in lines for expected in ("check: passed", "statistics: ", "auc 0.8333"))
    assert ("evaluation  accuracy 0.6" in lines) == ("in the run of initial_weights" in flat(run)) == (not rounds)
    assert cli.run(["show", str(run.folder)]) == cli.run(["show", str(run.folder), "--json"]) == 0
    assert Monitor(run.folder).complete().status == "finished"


def test_a_metric_name_cannot_control_the_terminal(capsys):
    name = "\x1b[2J\nloss {x} $a^$"
    run = simulate(climb, [{"metric": name}, {"metric": name, "offset": math.nan}], rounds=1)
    for output in (str(run), capsys.readouterr().err):
        assert "?[2J?loss {x}" in output
        assert "\x1b" not in output
    assert run.plot().exists()


def test_an_earlier_release_has_not_completed_its_void_rounds():
    guarantee = {"example_epsilon": 2.0, "delta": 1e-5, "not_covered": ["metrics"]}
    run = logged(
        [
            *(("connected", {"client": name}) for name in "ab"),
            *(("update", {"round": 1, "client": name, "weight": rows}) for name, rows in (("a", 10), ("b", 30))),
            ("round", {"round": 1, "status": "applied", **guarantee}),
            ("disconnected", {"client": "b"}),
            ("evaluation", {"round": 1, "metrics": {"loss": 1.0}, "clients": {"a": {"loss": 1.0}}}),
            ("update", {"round": 2, "client": "a", "weight": 10}),
            ("round", {"round": 2, "status": "applied"}),
            ("round", {"round": 3, "status": "empty"}),
            ("finish", {"round": 3, "reason": "completed", "failure": ""}),
        ]
    )
    assert str(run).startswith("fedavg, 2 sites, 3 rounds: incomplete (2 of 3 requested rounds applied)")
    assert counts(run) == {"a": (2, 0, 0), "b": (1, 2, 0)}
    assert "of the model after round 1; the model after round 2 was not evaluated" in flat(run)
    assert "from 1 of 2 sites, 25% of the training data, without b (offline)" in flat(run)
    assert run.example_epsilon is None
    assert "ε is withdrawn: a later update had no privacy guarantee" in flat(run)


def test_a_restart_neither_loses_nor_repeats_a_round():
    def applied(number):
        return [("update", {"round": number, "client": "a"}), ("round", {"round": number, "attempt": 0, "offline": []})]

    events = [*applied(1), *applied(2), ("resume", {"round": 1}), *applied(2), ("resume", {"round": 3})]
    events = [(kind, fields | {"status": "applied"}) for kind, fields in events]
    run = logged([*events, ("finish", {"round": 3, "reason": "completed"})], clients=1)
    assert "completed (3 of 3 requested rounds applied)" in str(run)
    assert [each["round"] for each in run.rounds] == [1, 2]


def test_epsilon_says_what_it_does_not_cover():
    run = simulate(climb, clients=2, rounds=1, clip_norm=1, noise_multiplier=1, progress=False)
    assert "(weights only) not covered metrics, initial weights" in flat(run)


def test_progress_shows_each_change_of_the_offline_sites_and_a_withdrawal(capsys):
    progress = Progress(Settings(rounds=1000, evaluate_every=0))
    common = {"status": "applied", "updates": 1, "sampled": 1, "metrics": {}}
    progress("round", common | {"round": 1, "offline": []})
    progress("round", common | {"round": 2, "offline": ["north"], "withdrawn": "no noise"})
    progress("finish", {"round": 2, "reason": "stopped", "withdrawn": "no noise"})
    assert capsys.readouterr().err.splitlines()[1:] == [
        "round    2/1000  1/1 updates  offline: north",
        "the example-level ε is withdrawn: no noise",
        "stopped after round 2: stopped",
    ]
