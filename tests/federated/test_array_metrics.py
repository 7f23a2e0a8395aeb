"""Array metrics, compared with scikit-learn on the pooled rows."""

import itertools
import json
import math

import numpy as np
import pytest
import torch
from sklearn import metrics

from paceline.errors import DataError
from paceline.federated.array_metrics import MAX_BYTES, ArrayReports, pool


def predictions(rows, classes=2, scale=1.0, shift=0.0, rare=None, seed=0):
    rng = np.random.default_rng(seed)
    labels = (rng.random(rows) < rare).astype(int) if rare else rng.integers(classes, size=rows)
    logits = rng.normal(size=(rows, classes))
    logits[np.arange(rows), labels] += 1.5
    logits *= scale
    logits[:, 0] += shift
    return torch.tensor(logits, dtype=torch.float32).softmax(1).numpy(), labels


def sent(scores, labels, min_count=1, prefix=""):
    reports = ArrayReports()
    for batch in np.array_split(np.arange(len(labels)), 3):
        reports.add_predictions(scores[batch], labels[batch], prefix)
    return reports.tensors(min_count)


def by_site(scores, labels, min_count=1):
    """Split the rows among sites whose scores and labels differ."""
    order = np.argsort(scores[:, 0] + np.random.default_rng(1).random(len(labels)))
    parts = np.split(order, [len(order) // 10, len(order) // 2])
    return {name: sent(scores[part], labels[part], min_count) for name, part in zip("abc", parts, strict=True)}


def mean_of(array, weight=1.0, name="recall"):
    reports = ArrayReports()
    reports.add_mean(name, array, weight)
    return reports.tensors(1)


@pytest.mark.parametrize(
    "options",
    [
        {"rows": 200},
        {"rows": 50_000},
        {"rows": 5000, "scale": 40},
        {"rows": 5000, "scale": 0.01},
        {"rows": 50_000, "rare": 0.001, "shift": 7},
        {"rows": 5000, "rare": 0.01, "shift": 60, "scale": 5},
        {"rows": 5000, "classes": 10, "scale": 15},
        {"rows": 20_000, "classes": 32},
    ],
    ids=str,
)
def test_pooled_metrics_match_scikit_learn(options):
    scores, labels = predictions(**options)
    reports = by_site(scores, labels)
    pooled = pool(reports)
    auc = metrics.roc_auc_score(labels, scores if scores.shape[1] > 2 else scores[:, 1], multi_class="ovr")
    assert pooled.scalars == {
        "auc": pytest.approx(auc, abs=1e-3),
        "accuracy": pytest.approx(metrics.accuracy_score(labels, scores.argmax(1))),
        "balanced_accuracy": pytest.approx(metrics.balanced_accuracy_score(labels, scores.argmax(1))),
    }
    assert pooled.arrays["confusion"] == metrics.confusion_matrix(labels, scores.argmax(1)).tolist()
    assert sum(each["auc"] for each in pooled.weights.values()) == len(labels)
    assert not pooled.refused
    assert pool(dict(reversed(reports.items()))) == pooled
    if "roc" in pooled.arrays:
        assert metrics.auc(*pooled.arrays["roc"]) == pytest.approx(auc, abs=0.01)


def test_sites_with_one_class_each_have_only_a_pooled_auc():
    scores, labels = predictions(300)
    pooled = pool({str(k): sent(scores[labels == k], labels[labels == k], prefix="test") for k in (0, 1)})
    assert pooled.scalars["test_auc"] == pytest.approx(metrics.roc_auc_score(labels, scores[:, 1]), abs=1e-3)
    assert pooled.by_site["1"] == {"test_accuracy": pytest.approx((scores[labels == 1, 1] > 0.5).mean())}


def test_every_form_of_two_class_input_gives_the_same_result():
    scores, labels = torch.tensor([0.125, 0.75, 0.5, 1.0], requires_grad=True), torch.tensor([0, 0, 1, 1])
    results = []
    for batches in (
        [(scores, labels), ([], [])],
        [(scores[:, None].bfloat16(), labels[:, None].float())],
        [(torch.stack([1 - scores, scores], 1), labels.bool().numpy())],
        [(scores.tolist(), list(labels))],
        zip(scores, labels, strict=True),
    ):
        reports = ArrayReports()
        for batch in batches:
            reports.add_predictions(*batch)
        results.append(pool({"a": reports.tensors(1)}))
    assert all(each == results[0] for each in results)
    assert results[0].scalars["auc"] == 0.75
    assert results[0].arrays["confusion"] == [[1, 1], [1, 1]]


@pytest.mark.parametrize(
    ("classes", "names"),
    [(128, {"balanced_accuracy", "confusion"}), (1000, {"balanced_accuracy"}), (50_000, set())],
)
def test_many_classes_stay_small(classes, names):
    scores, labels = predictions(60, classes)
    labels[:20] = scores[:20].argmax(1)
    tensors = sent(scores, labels)
    pooled = pool({"a": tensors})
    assert sum(each.nbytes for each in tensors.values()) < MAX_BYTES / 2
    assert {*pooled.scalars, *pooled.arrays} == {"accuracy", *names}
    assert pooled.scalars["accuracy"] == pytest.approx((scores.argmax(1) == labels).mean())


@pytest.mark.parametrize("scale", [1, 40])
def test_no_bin_describes_fewer_rows_than_min_count(scale):
    scores, labels = predictions(2000, scale=scale)
    reports = by_site(scores, labels, min_count=10)
    assert min(each["bins:"][:, 1:].sum(1).min() for each in reports.values()) >= 10
    assert pool(reports).scalars["auc"] == pytest.approx(metrics.roc_auc_score(labels, scores[:, 1]), abs=0.005)


def test_too_few_rows_send_nothing():
    reports = ArrayReports()
    assert reports.tensors(1) == {}
    reports.add_predictions(*predictions(9))
    reports.add_mean("recall", [1, 2], 9)
    assert reports.tensors(10) == {}
    assert reports.withheld(10) == ["recall", "predictions"]
    assert len(reports.tensors(9)) == 4
    assert not reports.withheld(9)


@pytest.mark.parametrize(
    ("scores", "labels", "message"),
    [
        ([-1.0, 2.0], [0, 1], "sigmoid"),
        ([[0.9, 0.8]], [0], "sums to 1.7.*softmax"),
        ([math.nan], [0], "NaN"),
        ([0.5], [2], "label is 2"),
        ([0.5], [-100], "label is -100"),
        ([0.5], [0.5], "label is 0.5"),
        ([0.5], [math.nan], "label is nan"),
        ([0.5], ["1"], "cannot read the labels"),
        ([[0.5, 0.5]], [[0, 1]], "one class index"),
        ([[[0.5, 0.5]]], [0], "reshape"),
        ([[0.5, 0.25, 0.25]], [0], "had 2 before"),
    ],
)
def test_wrong_predictions_are_errors(scores, labels, message):
    reports = ArrayReports()
    reports.add_predictions([0.5], [1])
    with pytest.raises(DataError, match=message):
        reports.add_predictions(scores, labels)


def test_means_are_weighted_over_batches_and_sites():
    reports = ArrayReports()
    for array, weight in ((torch.tensor([[1, 0]]), 1), (np.array([[0, 4.0]]), 3), ([[math.nan, 0]], 0)):
        reports.add_mean("recall", array, weight)
    pooled = pool({"a": reports.tensors(1), "b": mean_of([[1, 1]], 4)})
    assert pooled.arrays == {"recall": [[0.625, 2.0]]}
    assert pooled.weights == {"a": {"recall": 4}, "b": {"recall": 4}}
    with pytest.raises(DataError, match=r"had \[1, 2\] before"):
        reports.add_mean("recall", [1, 2, 3], 1)
    for name in "ab":
        reports.add_mean(name, np.zeros(20_000), 1)
    with pytest.raises(DataError, match="at most 200,000"):
        reports.tensors(1)


def test_the_odd_site_is_refused_in_any_order():
    reports = {"a": mean_of([1, 2]), "b": mean_of([3, 4]), "c": mean_of([1, 2, 3]), "d": mean_of([math.inf, 0])}
    for order in itertools.permutations(reports.items()):
        pooled = pool(dict(order))
        assert pooled.arrays == {"recall": [2, 3]}
        assert pooled.refused == [
            ("c", "recall", "its shape is [3], but most sites have [2]"),
            ("d", "recall", "a value is not finite"),
        ]
    tied = pool({name: reports[name] for name in "ac"})
    assert not tied.arrays
    assert len(tied.refused) == 2


def test_a_mean_cannot_replace_the_confusion_matrix():
    pooled = pool({"a": sent(*predictions(9)), "b": mean_of([1, 2], name="confusion")})
    assert np.sum(pooled.arrays["confusion"]) == 9
    assert pooled.refused == [("b", "confusion", "another metric is named 'confusion'")]


def test_malformed_tensors_are_refused_and_change_nothing():
    good = sent(*predictions(50)) | mean_of([1, 2])
    expected = pool({"a": good, "b": good})
    shapes = (), (1,), (1, 3), (2, 2), (3, 2), (10**9, 0), (1,) * 40, (300, 300)
    dtypes = torch.int32, torch.float64, torch.bfloat16
    for key, shape, dtype, value in itertools.product([*good, "other"], shapes, dtypes, (-1, 0, 2**31 - 1)):
        bad = good | {key: torch.full(shape, value, dtype=dtype)}
        json.dumps(vars(pool({"c": bad})), allow_nan=False)
        pooled = pool({"a": good, "b": good, "c": bad})
        if (key, shape, dtype, value) != ("weight:recall", (), torch.float64, 2**31 - 1):
            assert [site for site, _, _ in pooled.refused] == ["c"]
        assert pooled.scalars == pytest.approx(expected.scalars)
        assert pooled.arrays["recall"] == pytest.approx([1, 2])
