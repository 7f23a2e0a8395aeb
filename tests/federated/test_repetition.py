"""A script that seeds after prepare() repeats its random numbers in every round, and is told so."""

import random

import numpy as np
import pytest
import torch

from paceline.federated import simulate
from paceline.utils.log import notice


@pytest.mark.parametrize(
    ("after_prepare", "library"),
    [
        (lambda worker: torch.manual_seed(worker.index), "PyTorch"),
        (lambda worker: (np.random.seed(0), np.random.permutation(9)), "NumPy"),
        (lambda worker: random.seed(worker.seed), "`random`"),
        (lambda worker: torch.manual_seed(worker.seed + worker.round), None),
        (lambda worker: None, None),
    ],
)
def test_only_a_seed_that_repeats_gives_a_warning(after_prepare, library, tmp_path, capsys):
    def train(worker):
        torch.manual_seed(0)
        worker.prepare(torch.nn.Linear(1, 1))
        after_prepare(worker)

    notice.cache_clear()
    simulate(train, clients=2, rounds=3, runs=str(tmp_path), processes=1, progress=False)
    lines = [line for line in capsys.readouterr().err.splitlines() if "after prepare()" in line]
    assert [f"seeds {library} " in line for line in lines] == ([True] if library else [])
