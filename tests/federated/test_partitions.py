"""Partitions use each row once, and reject impossible requests at once."""

from typing import Any

import numpy as np
import pytest
import torch

from paceline.errors import DataError
from paceline.federated.partitions import by_id, dirichlet, iid


@pytest.mark.parametrize("alpha", [1e-9, 0.1, 1e6])
@pytest.mark.parametrize("min_size", [0, 1, 5])
def test_each_row_is_used_once_when_a_class_runs_out(alpha: float, min_size: int) -> None:
    split = dirichlet(["common"] * 98 + ["rare", "rarer"], 20, alpha, min_size=min_size)
    assert sorted(row for rows in split for row in rows) == list(range(100))
    assert min(map(len, split)) >= min_size


def test_alpha_sets_the_skew_and_the_seed_sets_the_split() -> None:
    labels = torch.arange(5000) % 10

    def majority(split: list[list[int]]) -> Any:
        return np.mean([labels[rows].bincount().max().item() / len(rows) for rows in split])

    assert majority(dirichlet(labels, 20, 0.05)) > 0.6
    assert max(majority(dirichlet(labels, 20, 100)), majority(iid(labels, 20))) < 0.16
    assert dirichlet(labels, 5) == dirichlet(list(labels), 5) != dirichlet(labels, 5, seed=1)
    assert by_id(torch.tensor([7, 3, 7])) == {7: [0, 2], 3: [1]}


@pytest.mark.parametrize("classes", [[0, 1, 2, 3], ["cat", "dog", "elk", "fox"]])
def test_a_classs_shares_depend_on_neither_the_rows_nor_the_other_classes(classes: list[Any]) -> None:
    def shares(labels: Any) -> Any:
        split = dirichlet(labels, 8, 0.3, min_size=0)
        return np.array([[np.sum(labels[rows] == each) / np.sum(labels == each) for rows in split] for each in kept])

    kept = classes[1:]
    train, test = np.repeat(classes, 1000), np.random.default_rng(0).permutation(np.repeat(kept, 100))
    assert shares(test) == pytest.approx(shares(train), abs=0.011)
    assert np.ptp(shares(train), axis=0).max() > 0.2
    assert dirichlet([0, 1] * 50, 4) == dirichlet([0.0, 1.0] * 50, 4) == dirichlet([False, True] * 50, 4)


@pytest.mark.parametrize(
    ("split", "message"),
    [
        (lambda: dirichlet([0] * 10, 4, min_size=3), "10 examples cannot give 4 clients at least 3"),
        (lambda: dirichlet([0, 1], 2, float("nan")), "alpha = nan"),
        (lambda: dirichlet(torch.eye(2), 2), r"labels\[0\]"),
        (lambda: by_id([1.0, float("nan")]), r"ids\[1\] is nan"),
        (lambda: iid(10, 0), "clients = 0"),
    ],
)
def test_bad_input(split: Any, message: str) -> None:
    with pytest.raises(DataError, match=message):
        split()
