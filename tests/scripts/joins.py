"""Join a run and train like `trains.fit`. With the argument `fails`, raise before training."""

from __future__ import annotations

import sys

import torch

import paceline
from tests.scripts import trains

if __name__ == "__main__":
    worker = paceline.join()
    if "fails" in sys.argv:
        raise ValueError("a bug")
    trains.fit(worker)
    worker.log(threads=torch.get_num_threads())
