"""Metrics that are not one weighted mean: arrays, the confusion matrix and AUC.

A site collects them in `ArrayReports`, and the server combines them with `pool`. The mean of the sites' AUCs is not the
AUC of all rows, so sites send counts, which add up. The tensors that are sent have these keys:

| key | type and shape | content |
|---|---|---|
| `mean:NAME` | float64, the array's shape | the weighted mean |
| `weight:NAME` | float64 scalar | its weight |
| `counts:PREFIX` | int32 [classes, classes] | rows by label and predicted class; see `_Predictions` for many classes |
| `bins:PREFIX` | int32 [bins, 3] | class × `BINS` + score bin, negatives, positives |
"""

import math
from collections import Counter, defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from paceline.errors import DataError

MAX_BYTES = 200_000
MAX_DIMENSIONS = 8
MAX_AUC_CLASSES = 32
MAX_CONFUSION_CLASSES = 128
MAX_RECALL_CLASSES = 8192

BINS = 16384
BINS_PER_UNIT = 1024
"""The score bins are even in asinh(logit), which separates scores near 0.5 and also the smallest float64 values."""

MAX_BINS_PER_CLASS = 1024
MAX_SENT_BINS = 8192
SUM_TOLERANCE = 0.02
"""A softmax in bfloat16 misses a sum of 1 by up to 0.01."""

ROC_POINTS = 51
_TO_PROBABILITIES = "apply sigmoid to one logit for each row, or softmax to several"


class ArrayReports:
    """The array metrics of one site in one evaluation.

    The server sees each array's mean and weight. Of predictions it sees the exact confusion matrix, whose cells can be
    smaller than `min_count`, and for each class a list of score bins. A bin shows its position and its numbers of
    positive and negative rows, so it shows the label of its rows if they all have the same. It holds at least
    `min_count` rows. With `min_count = 1` it can hold a single row, and then shows that row's label and its score to
    about three digits. The order of the rows is never visible. None of this has noise or masks.

    The pooled AUC is within about 0.001 of the exact one. A `min_count` above 1 turns neighbouring scores into ties,
    which can move a site's AUC by about `min_count` divided by its rows.
    """

    def __init__(self) -> None:
        self._means: dict[str, tuple[np.ndarray, float]] = {}
        self._predictions: dict[str, _Predictions] = {}

    def add_mean(self, name: str, array: Any, weight: float) -> None:
        """Add an array to the weighted mean of its name.

        Args:
            name: The metric's name.
            array: A tensor on any device, a NumPy array or nested lists.
            weight: The number of examples behind the array. With 0, nothing is added.

        Raises:
            DataError: The weight is negative or not finite, or the array is empty, too large or of another shape than
                before.
        """
        if not 0 <= weight < math.inf:
            raise DataError(f"the metric {name!r} has the weight {weight}", "give the number of examples behind it")
        if not weight:
            return
        values = _to_array(array, f"the metric {name!r}")
        if not 0 < values.nbytes <= MAX_BYTES or values.ndim > MAX_DIMENSIONS:
            fix = f"report 1 to {MAX_BYTES // 8:,} values in at most {MAX_DIMENSIONS} dimensions"
            raise DataError(f"the metric {name!r} has the shape {list(values.shape)}", fix)
        mean, total = self._means.get(name, (np.zeros_like(values), 0.0))
        if mean.shape != values.shape:
            what = f"the metric {name!r} has the shape {list(values.shape)}, but had {list(mean.shape)} before"
            raise DataError(what, "report the same shape for every batch, and no value for each row")
        with np.errstate(all="ignore"):  # The server refuses a mean that is not finite, and tells the site.
            self._means[name] = mean + (values - mean) * (weight / (total + weight)), total + weight

    def add_predictions(self, scores: Any, labels: Any, prefix: str = "") -> None:
        """Count a batch of predictions.

        Args:
            scores: Probabilities. For two classes, those of class 1 with the shape [rows] or [rows, 1] are enough, and
                a score above 0.5 predicts class 1. Otherwise the shape is [rows, classes].
            labels: Each row's class, counted from 0.
            prefix: Separates several sets of predictions. With "test", the metrics are `test_auc` and so on.

        Raises:
            DataError: The scores are not probabilities, a label is not a class, or the shapes do not fit.
        """
        if not isinstance(prefix, str):
            raise DataError(f"the prefix is {prefix!r}", 'give a string, such as "test"')
        scores = _to_array(scores, "the scores")
        labels = _to_array(labels, "the labels")
        if not scores.size and not labels.size:
            return
        scores = _to_probabilities(scores)
        rows, classes = scores.shape
        labels = _to_classes(labels, rows, classes)
        prefix = prefix.rstrip("_")
        if prefix not in self._predictions:
            self._predictions[prefix] = _Predictions(classes)
        if (before := self._predictions[prefix].classes) != classes:
            what = f"the scores have {classes} classes, but had {before} before"
            raise DataError(what, "give each set of predictions its own prefix")
        self._predictions[prefix].add(scores, labels)

    def withheld(self, min_count: int) -> list[str]:
        """Return the names of the metrics that `tensors` leaves out, because fewer rows are behind them."""
        means = [name for name, (_, weight) in self._means.items() if max(weight, 1) < min_count]
        return means + [_name(key, "predictions") for key, each in self._predictions.items() if each.rows < min_count]

    def tensors(self, min_count: int = 1) -> dict[str, Tensor]:
        """Return everything that is sent. Raises DataError if that is more than `MAX_BYTES`."""
        arrays: dict[str, np.ndarray] = {}
        for name, (mean, weight) in self._means.items():
            if max(weight, 1) >= min_count:
                arrays |= {f"mean:{name}": mean, f"weight:{name}": np.array(weight, np.float64)}
        curves = sum(_curves(each.classes) for each in self._predictions.values())
        for prefix, each in self._predictions.items():
            if each.rows >= min_count:
                arrays[f"counts:{prefix}"] = each.counts.astype(np.int32)
                if _curves(each.classes):
                    limit = max(min(MAX_BINS_PER_CLASS, MAX_SENT_BINS // curves), 1)
                    arrays[f"bins:{prefix}"] = each.merged_bins(limit, min_count)
        tensors = {key: torch.from_numpy(np.array(array, order="C")) for key, array in arrays.items()}
        if (size := _size(tensors)) > MAX_BYTES:
            what = f"the array metrics take {size:,} bytes, but a site sends at most {MAX_BYTES:,}"
            raise DataError(what, "report fewer or smaller arrays")
        return tensors


class _Predictions:
    """The counts of one set of predictions.

    Beyond `MAX_CONFUSION_CLASSES`, `counts` has only each class's wrong and right rows. Beyond `MAX_RECALL_CLASSES`, it
    has one such pair for all classes.
    """

    def __init__(self, classes: int) -> None:
        self.classes = classes
        self.rows = 0
        shape = classes if classes <= MAX_RECALL_CLASSES else 1, classes if classes <= MAX_CONFUSION_CLASSES else 2
        self.counts = np.zeros(shape, np.int64)
        self._bins = np.zeros((_curves(classes), BINS, 2), np.int64)

    def add(self, scores: np.ndarray, labels: np.ndarray) -> None:
        self.rows += len(labels)
        predicted = scores.argmax(axis=1)
        columns = predicted if self.classes <= MAX_CONFUSION_CLASSES else (predicted == labels).astype(int)
        np.add.at(self.counts, (labels % len(self.counts), columns), 1)
        for label, bins in enumerate(self._bins, self.classes - len(self._bins)):
            with np.errstate(divide="ignore"):
                logits = np.log(scores[:, label]) - np.log1p(-scores[:, label])
            positions = np.floor(np.arcsinh(logits) * BINS_PER_UNIT + BINS // 2).clip(0, BINS - 1)
            np.add.at(bins, (positions.astype(int), (labels == label).astype(int)), 1)

    def merged_bins(self, limit: int, min_count: int) -> np.ndarray:
        """Return at most `limit` bins for each class, each with at least `min_count` rows."""
        merged = []
        for curve, bins in enumerate(self._bins):
            positions = np.flatnonzero(bins.any(axis=1))
            counts = bins[positions]
            rows = counts.sum(axis=1)
            starts = _merge_starts(counts, limit, min_count)
            sums = np.add.reduceat(counts, starts)
            totals = sums.sum(axis=1)
            # A merged bin lies at the mean of its rows, because its edges would show the scores of single rows.
            centres = np.rint(np.add.reduceat(positions * rows, starts) / totals)
            # Saturated scores must stay in their bin, where they tie with those of other sites.
            owners = np.searchsorted(starts, np.arange(len(rows)), side="right") - 1
            dominant = (rows >= min_count) & (2 * rows > totals[owners])
            centres[owners[dominant]] = positions[dominant]
            merged.append(np.column_stack([curve * BINS + centres, sums]))
        return np.concatenate(merged).astype(np.int32)


def _merge_starts(counts: np.ndarray, limit: int, min_count: int) -> np.ndarray:
    """Return the index of the first of the occupied bins `counts` in each merged bin."""
    candidates = np.arange(1, len(counts))
    if len(counts) > limit:  # Positives and negatives get equal shares of the bins, so a rare class keeps its detail.
        mass = (counts / counts.sum(axis=0).clip(1)).sum(axis=1)
        candidates = candidates[np.diff(np.floor((mass.cumsum() - mass / 2) / mass.sum() * limit)) > 0]
    before = [0, *counts.sum(axis=1).cumsum().tolist()]
    starts = [0]
    for index in candidates.tolist():
        if min(before[index] - before[starts[-1]], before[-1] - before[index]) >= min_count:
            starts.append(index)
    return np.array(starts)


def _to_array(value: Any, what: str) -> np.ndarray:
    try:
        if isinstance(value, list | tuple) and any(isinstance(each, Tensor) for each in value):
            value = [_to_array(each, what) for each in value]
        if isinstance(value, Tensor):
            value = value.detach().cpu().to(torch.promote_types(value.dtype, torch.float64)).numpy()
        return np.asarray(value).astype(np.float64, casting="same_kind")
    except (TypeError, ValueError, RuntimeError) as error:
        fix = "give a tensor, a NumPy array or lists of real numbers"
        raise DataError(f"cannot read {what}, a {type(value).__name__}, as an array", fix) from error


def _to_probabilities(scores: np.ndarray) -> np.ndarray:
    """Return the scores with the shape [rows, classes]. Raises DataError."""
    if scores.ndim > 2 or not scores.size:
        raise DataError(f"the scores have the shape {list(scores.shape)}", "reshape them to [rows] or [rows, classes]")
    if np.isnan(scores).any():
        raise DataError("the scores contain NaN", "check the inputs for missing values, and the model for divergence")
    if scores.min() < 0 or scores.max() > 1:
        what = f"the scores range from {scores.min():.6g} to {scores.max():.6g}, so they are not probabilities"
        raise DataError(what, _TO_PROBABILITIES)
    if scores.ndim < 2 or scores.shape[1] == 1:
        return np.column_stack([1 - scores.ravel(), scores.ravel()])
    sums = scores.sum(axis=1)
    if abs((worst := sums[abs(sums - 1).argmax()]) - 1) > SUM_TOLERANCE:
        fix = f"{_TO_PROBABILITIES}; for independent labels, report each column with its own prefix"
        raise DataError(f"a row of the scores sums to {worst:.4g} instead of 1", fix)
    return scores


def _to_classes(labels: np.ndarray, rows: int, classes: int) -> np.ndarray:
    if (labels.shape or (1,)) not in ((rows,), (rows, 1)):
        what = f"the labels have the shape {list(labels.shape)}, but the scores have {rows} rows"
        raise DataError(what, "give one class index for each row")
    if (wrong := labels[~((labels >= 0) & (labels < classes) & (labels == np.floor(labels)))]).size:
        what = f"a label is {wrong[0]:g}, but the scores have {classes} classes"
        raise DataError(what, f"give integers from 0 to {classes - 1}, and leave out the rows without a label")
    return labels.ravel().astype(np.int64)


def _curves(classes: int) -> int:
    """Return the number of one-vs-rest ROC curves behind the AUC."""
    return 1 if classes == 2 else classes if 2 < classes <= MAX_AUC_CLASSES else 0


def _name(prefix: str, metric: str) -> str:
    return f"{prefix}_{metric}" if prefix else metric


def _size(tensors: Mapping[str, Tensor]) -> int:
    """Return about the bytes on the wire. Names and headers count, so that many empty tensors are not free."""
    return sum(len(key) + 64 + tensor.numel() * tensor.element_size() for key, tensor in tensors.items())


@dataclass
class Pooled:
    """The array metrics of all sites.

    Attributes:
        scalars: `accuracy`, `balanced_accuracy` and `auc` of all rows. The last two need rows of two classes, and
            average over the classes that have rows. AUC is one-vs-rest, and needs at most `MAX_AUC_CLASSES` classes.
        arrays: The means, `confusion` (a row for each label, a column for each predicted class), and for two classes
            `roc` (the false and the true positive rates).
        by_site: Each site's own scalars.
        weights: By site, the rows or the weight that it has contributed to each scalar and array.
        refused: The site, the metric and the reason of everything that was left out.
    """

    scalars: dict[str, float] = field(default_factory=dict)
    arrays: dict[str, list[Any]] = field(default_factory=dict)
    by_site: dict[str, dict[str, float]] = field(default_factory=dict)
    weights: dict[str, dict[str, float]] = field(default_factory=dict)
    refused: list[tuple[str, str, str]] = field(default_factory=list)


class _Report(NamedTuple):
    """One site's valid mean, or its counts and bins."""

    values: np.ndarray
    weight: float
    bins: np.ndarray = np.zeros((0, 3), np.int64)


def pool(reports: Mapping[str, Mapping[str, Tensor]]) -> Pooled:
    """Combine the results of `ArrayReports.tensors` by site name. Invalid input is refused, and never raises."""
    pooled = Pooled()
    groups: dict[tuple[str, str], dict[str, _Report]] = defaultdict(dict)
    for site, tensors in sorted(reports.items()):
        if (size := _size(tensors)) > MAX_BYTES:
            pooled.refused.append((site, "arrays", f"{size:,} bytes are more than the limit of {MAX_BYTES:,}"))
            continue
        for kind, name in {_group(key) for key in tensors}:
            try:
                groups[kind, name][site] = _read(tensors, kind, name)
            except DataError as error:
                pooled.refused.append((site, _label(kind, name), error.what))
    for (kind, name), group in sorted(groups.items()):
        group = _with_usual_shape(group, _label(kind, name), pooled)
        if not group:
            continue
        scalars, arrays = _score(list(group.values()), name) if kind == "counts" else ({}, {name: _mean(group)})
        if taken := [each for each in scalars | arrays if each in pooled.scalars or each in pooled.arrays]:
            pooled.refused += [(site, _label(kind, name), f"another metric is named {taken[0]!r}") for site in group]
            continue
        pooled.scalars |= scalars
        pooled.arrays |= arrays
        for site, report in group.items():
            pooled.weights.setdefault(site, {}).update(dict.fromkeys(scalars | arrays, report.weight))
            if scalars:
                pooled.by_site.setdefault(site, {}).update(_score([report], name)[0])
    pooled.refused.sort()
    return pooled


def _group(key: str) -> tuple[str, str]:
    kind, _, name = key.partition(":")
    main = {"mean": "mean", "weight": "mean", "counts": "counts", "bins": "counts"}.get(kind)
    return (main, name) if main else ("unknown", key)


def _label(kind: str, name: str) -> str:
    return _name(name, "predictions") if kind == "counts" else name


def _read(tensors: Mapping[str, Tensor], kind: str, name: str) -> _Report:
    """Validate one metric of one site. Raises DataError with the reason for refusing it."""

    def take(part: str, dtype: torch.dtype) -> np.ndarray:
        tensor = tensors.get(f"{part}:{name}")
        if tensor is None or tensor.dtype != dtype or not tensor.numel() or tensor.ndim > MAX_DIMENSIONS:
            raise DataError(f"its {part} tensor is missing or malformed")
        return tensor.numpy(force=True)

    if kind == "unknown":
        raise DataError("it is of no known kind")
    if kind == "mean":
        mean = take("mean", torch.float64)
        weight = take("weight", torch.float64)
        if weight.shape or not 0 < weight <= 2.0**53:
            raise DataError("its weight is not a positive, finite number")
        if not (abs(mean) < 1e200).all():
            raise DataError("a value is not finite")
        return _Report(mean, float(weight))
    counts = take("counts", torch.int32).astype(np.int64)
    classes = len(counts) if counts.ndim == 2 else 0
    if counts.shape != (classes, classes if 2 <= classes <= MAX_CONFUSION_CLASSES else 2):
        raise DataError(f"its counts have the shape {list(counts.shape)}")
    if counts.min() < 0 or not counts.any():
        raise DataError("its counts are negative or all zero")
    rows = int(counts.sum())
    curves = _curves(classes)
    if not curves:
        return _Report(counts, float(rows))
    bins = take("bins", torch.int32).astype(np.int64)
    if bins.shape[1:] != (3,) or bins.min() < 0 or bins[:, 0].max() >= curves * BINS:
        raise DataError("its score bins are negative or malformed")
    sums = np.zeros((curves, 2), np.int64)
    positives = counts.sum(axis=1)[-curves:]
    np.add.at(sums, bins[:, 0] // BINS, bins[:, 1:])
    if not np.array_equal(sums, np.column_stack([rows - positives, positives])):
        raise DataError("its score bins do not add up to its confusion matrix")
    return _Report(counts, float(rows), bins)


def _with_usual_shape(group: dict[str, _Report], label: str, pooled: Pooled) -> dict[str, _Report]:
    """Refuse every shape but the most common one. If two are equally common, refuse all."""
    ranked = Counter(report.values.shape for report in group.values()).most_common(2)
    usual = ranked[0][0] if len(ranked) == 1 or ranked[0][1] > ranked[1][1] else None
    others = "the sites disagree on it" if usual is None else f"most sites have {list(usual)}"
    for site, report in group.items():
        if report.values.shape != usual:
            pooled.refused.append((site, label, f"its shape is {list(report.values.shape)}, but {others}"))
    return {site: report for site, report in group.items() if report.values.shape == usual}


def _mean(group: dict[str, _Report]) -> list[Any]:
    total = math.fsum(report.weight for report in group.values())
    return np.atleast_1d(sum(report.values * (report.weight / total) for report in group.values())).tolist()


def _score(reports: list[_Report], prefix: str) -> tuple[dict[str, float], dict[str, list[Any]]]:
    """Return the scalars and the arrays of the predictions of one or more sites."""
    counts = sum((report.values for report in reports[1:]), reports[0].values)
    is_matrix = counts.shape[0] == counts.shape[1]
    right = counts.diagonal() if is_matrix else counts[:, 1]
    rows = counts.sum(axis=1)
    scalars = {"accuracy": right.sum() / rows.sum()}
    arrays = {"confusion": counts.tolist()} if is_matrix else {}
    if np.count_nonzero(rows) > 1:
        scalars["balanced_accuracy"] = np.mean(right[rows > 0] / rows[rows > 0])
    if curves := _roc_curves(np.concatenate([report.bins for report in reports])):
        scalars["auc"] = np.mean([np.diff(false) @ (true[1:] + true[:-1]) / 2 for false, true in curves])
        if len(counts) == 2:
            false, true = curves[0]
            kept = np.unique(np.searchsorted(false + true, np.linspace(0, 2, ROC_POINTS)))
            arrays["roc"] = curves[0][:, kept].round(4).tolist()
    return (
        {_name(prefix, name): float(value) for name, value in scalars.items()},
        {_name(prefix, name): value for name, value in arrays.items()},
    )


def _roc_curves(bins: np.ndarray) -> list[np.ndarray]:
    """Return the false and the true positive rates of each class that has both positive and negative rows."""
    positions, owners = np.unique(bins[:, 0], return_inverse=True)
    counts = np.zeros((len(positions), 2))
    np.add.at(counts, owners, bins[:, 1:])
    curves = []
    for curve in np.unique(positions // BINS):
        above = np.vstack([[0, 0], counts[positions // BINS == curve][::-1].cumsum(axis=0)])
        if above[-1].all():
            curves.append((above / above[-1]).T)
    return curves
