"""Federated statistics against NumPy on the pooled rows."""

import functools
import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from torch import nn

from paceline import federated
from paceline.errors import DataError, PacelineError, TrainError
from paceline.federated import Limits, statistics
from paceline.federated import messages as m
from paceline.federated.site import Site
from paceline.federated.statistics import query, sums
from tests.federated.server.driver import Driver
from tests.federated.test_check import deployed
from tests.federated.test_site import ask
from tests.support.deployment import WAIT_S

pytestmark = pytest.mark.usefixtures("fresh")
simulate = functools.partial(federated.simulate, progress=False, rounds=0)
EDGES = np.linspace(-3, 3, 7)


def tables():
    """Sites of unequal size, one empty. The columns are plain, far from 0, tiny, huge, constant and partly missing."""
    generator = np.random.default_rng(0)
    found = [generator.normal(site / 2, 1, (rows, 6)) for site, rows in enumerate((300, 0, 1, 45))]
    for table in found:
        table[:, 1:5] = table[:, 1:5] * [1, 1e-12, 1e20, 0] + [-1.7e9, 0, 0, 0.1]
        table[::3, 5] = np.nan
    return found


def describe(worker):
    worker.declare(labels=["no", "yes"])
    worker.statistics(worker.data, bins=EDGES)
    worker.class_counts((worker.data[:, 0] > 0).astype(int))


@pytest.mark.parametrize("masked", [False, True])
@pytest.mark.parametrize("processes", [1, 2])
def test_statistics_equal_numpys_on_the_pooled_rows(masked, processes):
    found = statistics.read(simulate(describe, tables(), secure_aggregation=masked, processes=processes).folder)
    rows, features = np.vstack(tables()), found["features"]
    assert features.count.tolist() == (~np.isnan(rows)).sum(0).tolist()
    np.testing.assert_allclose(features.mean, np.nanmean(rows, 0), rtol=1e-12)
    varying = [0, 1, 2, 3, 5]
    np.testing.assert_allclose(features.variance[varying], np.nanvar(rows, 0)[varying], rtol=1e-10)
    assert features.variance[4] == 0
    assert features.histogram.tolist() == [np.histogram(each[~np.isnan(each)], EDGES)[0].tolist() for each in rows.T]
    assert found["labels"].count.tolist() == np.bincount(rows[:, 0] > 0).tolist()
    assert (features.sites, features.withheld) == (4, 0)


@pytest.mark.parametrize(
    "form", [torch.tensor, pd.DataFrame, np.ndarray.tolist, lambda x: (torch.tensor(part) for part in np.split(x, 5))]
)
def test_every_form_of_a_table_gives_the_same(form):
    table = tables()[0]
    pooled = sums.decode(asked := query.of_values("x", form(table), None)[0], encoded(form(table)), 1)
    assert asked.shape == (6,)
    np.testing.assert_allclose(pooled.variance, np.nanvar(table, 0), rtol=1e-10, atol=1e-30)


def encoded(values, bins=None, min_count=1):
    return sums.encode(*query.of_values("x", values, bins), min_count)


def test_a_statistic_may_depend_on_an_earlier_one_and_reaches_training_and_the_model():
    def script(worker):
        x = torch.tensor(worker.data[:, [0, 4, 5]], dtype=torch.float32)
        x = worker.statistics(x).standardize(x).nan_to_num()
        scaled = worker.statistics(x[:, 0], name="scaled", bins=[-9, 0, 9])
        model = nn.Linear(3, 1)
        model.register_buffer("rows", torch.tensor(scaled.histogram.sum()))
        worker.prepare(model)
        worker.weight(len(x))
        if len(x):
            worker.report(mean=model(x).sum() * 0 + x[:, 0].mean(), constant=x[:, 1].abs().max(), weight=len(x))

    run = simulate(script, tables(), rounds=1)
    scaled = statistics.read(run.folder)["scaled"]
    assert (scaled.mean, scaled.variance, run.metrics["mean"]) == pytest.approx((0, 1, 0), abs=1e-6)
    assert (run.metrics["constant"], run.weights()["rows"], run.model().rows) == (0, 346, 346)


def test_a_run_from_an_earlier_model_keeps_that_models_scaling():
    def script(worker):
        mean = worker.statistics(worker.data).mean
        worker.prepare(nn.Linear(1, 1))
        worker.report(mean=float(mean))

    first = simulate(script, [[1.0], [3.0]], rounds=1)
    assert simulate(script, [[10.0], [30.0]], initial_weights=first.folder).metrics == {"mean": 2}
    assert simulate(script, [[10.0], [30.0]]).metrics == {"mean": 20}


def report_mean(worker):
    worker.declare(**worker.args)
    mean = worker.statistics(worker.data).mean
    worker.prepare(nn.Linear(1, 1))
    worker.report(mean=float(mean))


@pytest.mark.parametrize("way", ["copy", "export", "site"])
def test_a_moved_model_needs_its_own_statistics_beside_it(way):
    if way == "site":
        site = Site(report_mean, "a", data=[1.0, 3.0], folder="site")
        deployed({"a": site}, rounds=1)
        moved, statistics_file = site.model_file, next(Path("site").glob("studies/*/statistics.json"))
    else:
        first = simulate(report_mean, [[1.0], [3.0]], rounds=1)
        moved, statistics_file = Path("moved.safetensors"), first.folder / "statistics.json"
        if way == "copy":
            shutil.copy(first.folder / "model.safetensors", moved)
        else:
            assert "needs statistics.json" in first.export(moved)
    shutil.copy(simulate(report_mean, [[7.0]], rounds=1).folder / "statistics.json", moved.parent)
    with pytest.raises(TrainError, match="statistics 'features', which are not beside it"):
        simulate(report_mean, [[10.0], [30.0]], initial_weights=moved, name="test")
    shutil.copy(statistics_file, moved.parent)
    assert simulate(report_mean, [[10.0], [30.0]], resume="runs/test").metrics == {"mean": 2}


def test_each_exported_model_takes_its_own_statistics_along():
    def mean_with(file):
        return simulate(report_mean, [[50.0]], initial_weights=file).metrics["mean"]

    first, second = (simulate(report_mean, [[value]], rounds=1) for value in (1.0, 7.0))
    first.export("out/a.safetensors")
    second.export("out/b.safetensors")
    assert (mean_with("out/a.safetensors"), mean_with("out/b.safetensors")) == (1, 7)
    second.export("out/a.safetensors")
    assert federated.statistics.read("out")["features"].mean == 7

    Path("statistics.json").write_text("the user's own")
    first.export("c.safetensors")
    assert (mean_with("c.safetensors"), Path("statistics.json").read_text()) == (1, "the user's own")


@pytest.mark.parametrize(
    ("change", "row"),
    [
        ({"columns": ["chol", "age"]}, "another order: 'chol' in place 1 +initial_weights: 'age' in place 1"),
        ({"units": {"age": "months"}}, "months +initial_weights: years"),
        ({"labels": ["ill", "well"]}, "another order: 'ill' in place 1 +initial_weights: 'well' in place 1"),
    ],
)
def test_sites_must_declare_what_the_initial_weights_were_trained_with(change, row, caplog):
    declared = {"columns": ["age", "chol"], "labels": ["well", "ill"], "units": {"age": "years"}}
    first = simulate(report_mean, [[1.0]], rounds=1, args=declared)
    later = functools.partial(simulate, report_mean, [[1.0]], initial_weights=first.folder, args=declared | change)
    with pytest.raises(TrainError, match=row):
        later()
    if "labels" in change:
        assert later(rounds=1).summary()["status"] == "completed"
        assert "the sites declare other labels" in caplog.text
    else:
        with pytest.raises(TrainError, match=row):
            later(rounds=1)


def test_data_that_has_changed_since_the_statistics_is_reported_at_a_resume():
    def study(rows, **settings):
        with federated.serve(progress=False, **settings) as server:
            federated.join(report_mean, "runs/r/keys/north.key", data=rows, folder="site")
            return " ".join(str(server.wait(WAIT_S)).split())

    assert "changed data" not in study([12.0, 36.0], sites=["north"], name="r", rounds=1)
    assert "changed data" not in study([12.0, 36.0], resume="runs/r", rounds=2)
    assert "changed data north: the data differs" in study([1.0, 3.0], resume="runs/r", rounds=3)


@pytest.mark.parametrize(
    ("counts", "outside", "shown"),
    [
        ([9, 0, 20], 0, [9, 0, 20]),
        ([3, 3, 20], 0, [0, 0, 20]),
        ([1, 9, 20], 0, [0, 0, 20]),
        ([9, 7, 20], 1, [9, 0, 20]),
    ],
)
def test_no_count_below_the_minimum_is_sent_or_can_be_subtracted(counts, outside, shown):
    values = np.repeat([0.5, 1.5, 2.5, 99], [*counts, outside])
    words = encoded(values, [0, 1, 2, 3], min_count=5)
    assert (words[-3:].tolist(), words[0]) == (shown, shown != counts)


def test_a_site_with_too_few_rows_sends_nothing_of_them_and_that_is_said(caplog):
    assert encoded([63.0, 41.0], [0, 100], min_count=3).tolist() == [1] + [0] * 26
    run = simulate(lambda worker: worker.statistics(worker.data), [[1, 2, 3], [100]], limits=Limits(min_count=3))
    found = statistics.read(run.folder)["features"]
    assert (found.count, found.mean, found.withheld) == (3, 2, 1)
    assert "1 of 2 sites have left small counts out of 'features'" in caplog.text


def test_masked_sums_are_random_and_a_site_may_insist_on_masks():
    seen = []

    class Recording(Site):
        def handle(self, message):
            seen.extend(answers := super().handle(message))
            return answers

    limits = Limits(secure_aggregation=True, min_cohort=3)
    sites = {name: Recording(describe, name, data=tables()[3], limits=limits) for name in "abc"}
    assert deployed(sites, rounds=0, secure_aggregation=True)[1]("statistics", "masked") == [True, True]
    words = torch.cat([each.words for each in seen if isinstance(each, m.Sums)])
    assert len(words.unique()) == len(words)
    assert "no unmasked statistics" in deployed(sites, rounds=0)[0].failure


def test_a_site_with_a_privacy_budget_must_agree_to_statistics_and_epsilon_excludes_them():
    def script(worker):
        worker.statistics([1.0, 2.0])
        worker.prepare(nn.Linear(1, 1))

    settings = {"rounds": 1, "clip_norm": 1, "noise_multiplier": 1}
    limits = {"max_epsilon": 9, "trust_server_noise": True, "share_initial": True}
    with pytest.raises(TrainError, match="ε does not cover"):
        simulate(script, limits=Limits(**limits), **settings)
    run = simulate(script, limits=Limits(**limits, share_statistics=True), **settings)
    assert "statistics" in run.summary()["not_covered"]


@pytest.mark.parametrize(
    ("script", "text"),
    [
        (lambda w: w.statistics(np.zeros((5, 2 + w.index))), "'features' of 3 columns"),
        (lambda w: w.statistics([1.0], bins=[0, 1 + w.index]), "with 2 edges of hash"),
        (lambda w: w.class_counts([0, 1 + w.index], 2), "got the label 2"),
        (lambda w: w.statistics([1.0], bins=[0, next(w.data)]), "statistics"),
    ],
)
def test_sites_that_ask_for_different_statistics_stop_the_start(script, text):
    with pytest.raises(PacelineError, match=text):
        simulate(script, [iter(range(1, 99)) for _ in range(2)])


@pytest.mark.parametrize(
    ("script", "text"),
    [
        (lambda w: w.statistics([np.inf]), "infinite"),
        (lambda w: w.statistics(["a"]), "not numeric"),
        (lambda w: w.statistics(torch.zeros(2, 3, 4)), r"shape \[2, 3, 4\]"),
        (lambda w: w.statistics([1.0], bins=10), "edges that all sites share"),
        (lambda w: w.statistics([1.0], bins=[2, 1]), "rising"),
        (lambda w: w.class_counts([1]), "no classes"),
        (lambda w: w.class_counts([0], [1, 2]), "got the label 0"),
    ],
)
def test_invalid_values_are_errors(script, text):
    with pytest.raises(DataError, match=text):
        ask(script, m.Check, {})


def test_a_name_serves_one_call():
    with pytest.raises(DataError, match="twice"):
        simulate(lambda worker: [worker.statistics(rows) for rows in ([1.0], [2.0])])


def test_edges_that_come_from_a_sites_data_stay_there():
    def script(worker):
        worker.statistics(worker.data, bins=[min(worker.data), max(worker.data)])

    server, events, finish = deployed({n: Site(script, n, data=[0.0, x]) for n, x in (("a", 777.125), ("b", 2.0))})
    assert server.is_paused
    site = Site(script, "a", data=[0.0, 777.125])
    assert "777.125" not in str(ask(site, m.Check, {}))
    assert "777.125" not in str((events.all, finish))


def test_a_client_outside_the_checked_sample_cannot_add_other_columns():
    def script(worker):
        worker.declare(columns=["age", "income"][:: -1 if worker.index == 39 else 1])
        worker.statistics(np.ones((1, 2)))

    with pytest.raises(PacelineError, match=r"39.*differs from the federation in its columns"):
        simulate(script, clients=40)


def test_statistics_are_pooled_again_if_a_site_restarts_before_the_start():
    def script(worker):
        worker.statistics(worker.data)

    sites = {"a": Site(script, "a", data=[1.0]), "b": Site(script, "b", data=[1000.0])}
    run = Driver("ab", None, check=True, rounds=0)
    run.run(sites, until=lambda: run.events("statistics", "name"))
    del run.tasks["b"]
    run.call("disconnect", "b")
    run.run(sites).call("connect", "b")
    run.run(sites | {"b": Site(script, "b", data=[3.0])})
    assert run.server.state.statistics["features"].mean == [2]
