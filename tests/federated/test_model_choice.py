"""Evaluations, the best model, early stopping, and the folders in which a site keeps its studies."""

import functools
import json
import math
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file
from sklearn.metrics import confusion_matrix, roc_auc_score
from torch import nn

from paceline import federated
from paceline.errors import JobError, TrainError
from paceline.federated import Settings
from paceline.federated import messages as m
from paceline.federated.server import Server, State
from paceline.federated.site import Site
from tests.federated.server.driver import Driver
from tests.support import raw_events

pytestmark = pytest.mark.usefixtures("fresh")
simulate = functools.partial(federated.simulate, progress=False)


def walk(worker):
    """Each round adds 1 to a shared and to another weight. The loss is lowest at 3."""
    model = nn.ParameterDict({"w": torch.zeros(()), "own": torch.zeros(())})
    _, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=1))
    worker.weight(1)
    if worker.evaluating:
        return worker.report(loss=(model.w - 3).abs(), gain=-(model.w - 3).abs())
    (-model.w - model.own).backward()
    return optimizer.step()


@pytest.mark.parametrize("choice", [{"minimize": "loss"}, {"maximize": "gain"}], ids=str)
def test_the_best_model_is_kept_and_patience_ends_the_run(choice):
    run = simulate(walk, rounds=50, patience=2, **choice)
    assert (run.summary()["status"], run.weights()["w"]) == ("stopped early", 5)
    assert load_file(run.folder / "best.safetensors")["w"] == 3
    assert [each["is_best"] for each in run.evaluations] == [True, True, True, False, False]


def test_a_resume_neither_forgets_the_best_model_nor_counts_an_evaluation_twice():
    first = simulate(walk, rounds=4, minimize="loss", patience=3)
    run = simulate(walk, resume=first.folder, rounds=50)
    assert (run.weights()["w"], load_file(run.folder / "best.safetensors")["w"]) == (6, 3)


def test_an_evaluation_without_the_hardest_site_does_not_become_the_best():
    def script(worker):
        if worker.evaluating and worker.index and worker.round in (1, 5):
            raise OSError
        walk(worker)
        if worker.evaluating:
            worker.report(loss=100 * worker.index)

    run = simulate(script, rounds=5, minimize="loss")
    assert load_file(run.folder / "best.safetensors")["w"] == 3


def test_the_sites_that_remain_choose_the_best_model():
    run = Driver("ab", evaluate_every=1, rounds=9, minimize="loss", patience=2)
    for losses in ({"a": 5, "b": 1}, {"a": 4}, {"a": 3}, {"a": 3.5, "b": 0}, {"a": 1, "b": math.nan}):
        for name in list(run.tasks):
            run.update(name, 1.0)
        for name in "ab":
            if name in losses:
                run.send(name, m.Evaluation(run.tasks[name].round, {"loss": (losses[name], 1)}))
            else:
                run.call("drop", name)
    assert run.events("evaluation", "is_best") == [True, True, True, False, False]
    assert run.events("finish", "reason") == ["stopped early"]


def test_a_misspelled_metric_pauses_after_one_round():
    with pytest.raises(TrainError, match=r"no site has reported 'los'.*gain, loss"):
        simulate(walk, minimize="los")
    for wrong in ({"patience": 1}, {"minimize": "a", "maximize": "b"}, {"minimize": "a", "evaluate_every": 0}):
        with pytest.raises(JobError):
            Settings(**wrong)


def test_an_evaluation_only_run_trains_nothing():
    run = simulate(walk, rounds=0, initial_weights=simulate(walk, rounds=5).folder)
    assert (run.summary()["status"], run.rounds, run.metrics["loss"]) == ("completed", [], 2)


@pytest.mark.parametrize(("file", "expected"), [("best.safetensors", 3), ("", 5)])
def test_an_evaluation_only_run_uses_the_local_layers_that_belong_to_the_model(file, expected):
    def script(worker):
        worker.report(own=worker.prepare(nn.ParameterDict({"w": torch.zeros(()), "own": torch.zeros(())})).own)

    first = simulate(walk, {"a": 0, "b": 0}, rounds=5, minimize="loss", local_layers="own")
    run = simulate(script, {"new": 0, "b": 0, "a": 0}, rounds=0, initial_weights=first.folder / file)
    assert run.metrics == {"own": expected, "own_with_new_local_layers": 0}


def test_predictions_and_arrays_are_pooled():
    generator = torch.Generator().manual_seed(0)
    labels = torch.randint(2, (400,), generator=generator)
    scores = (torch.randn(400, generator=generator) + labels - 0.5).sigmoid()

    def script(worker):
        worker.prepare(nn.Linear(1, 1))
        for rows in worker.data.split(64):
            worker.report_predictions(scores[rows], labels[rows])
            worker.report(shares=labels[rows].bincount(minlength=2) / len(rows), weight=len(rows))

    (result,) = simulate(script, list(labels.argsort().split([30, 250, 120])), rounds=0, maximize="auc").evaluations
    assert result["metrics"]["auc"] == pytest.approx(roc_auc_score(labels, scores), abs=1e-3)
    assert result["arrays"]["confusion"] == confusion_matrix(labels, scores > 0.5).tolist()
    assert result["arrays"]["shares"] == pytest.approx((labels.bincount() / 400).tolist())


@pytest.mark.parametrize("local_layers", ["", "own"])
def test_metrics_after_training_are_not_presented_as_the_global_models(local_layers, caplog):
    def script(worker):
        model = worker.prepare(nn.ParameterDict({"w": torch.zeros(()), "own": torch.zeros(())}))
        worker.report(before=model.own)
        model.own.data += 1
        worker.report(own=model.own)

    run = simulate(script, rounds=1, local_layers=local_layers, check=True)
    assert run.metrics == {"before": 1, "own_after_local_training": 2}
    assert "changed own during an evaluation" in caplog.text


def test_an_evaluation_in_training_mode_is_named(caplog):
    def script(worker):
        worker.report(mean=worker.prepare(nn.BatchNorm1d(1))(torch.randn(4, 1)).mean())

    simulate(script, rounds=0)
    assert "in training mode" in caplog.text


def study(site, name, **settings):
    server = Server(Settings(clients=1, **settings), state=State(run=name), study=name, deployed=True)
    Driver(["a"], None, server=server).run({"a": site})
    return site.model_file


def test_each_study_has_a_folder_and_only_training_replaces_the_sites_model():
    Path("site").mkdir()
    save_file({"w": torch.tensor(9.0)}, "site/model.safetensors")
    site = Site(walk, "a", folder="site", server="example:7000")
    assert (
        study(site, "first", rounds=5, minimize="loss", local_layers="own") == Path("site/model.safetensors").absolute()
    )
    assert study(site, "../../second", rounds=0).parent.name.startswith("second-")
    assert load_file("site/model.safetensors")["w"] == 5
    found = {
        (path.parent.name.partition("-")[0], path.stem): load_file(path) for path in Path("site/studies").glob("*/*")
    }
    assert {key: each["w"] for key, each in found.items()} == {
        ("earlier", "model"): 9,
        ("first", "model"): 5,
        ("first", "best"): 3,
        ("second", "model"): 0,
    }
    assert (found["first", "best"]["own"], found["first", "model"]["own"]) == (3, 5)


def test_a_sites_log_has_the_study_the_server_the_script_and_all_that_was_sent():
    Path("train.py").write_text("pass\n")
    study(Site(walk, "a", folder="site", server="example:7000", script_file="train.py"), "heart", rounds=1, check=True)
    (start,) = raw_events.stream(Path("site/events.jsonl"), "study")
    assert (start["server"], start["script"][:12], start["settings"]["rounds"]) == ("example:7000", "9f56e761d79b", 1)
    sent = list(raw_events.stream(Path("site/events.jsonl"), "sent"))
    assert [each["message"] for each in sent] == [
        each.__name__ for each in (m.Description, m.Initial, m.Update, m.Evaluation)
    ]
    assert all(each["bytes"] > 0 and each["study"] == start["study"] for each in sent), json.dumps(sent)
