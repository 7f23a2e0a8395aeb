"""Warn of a script that draws the same random numbers, or reads the same rows, in every round."""

from __future__ import annotations

import functools
import random
from collections.abc import Hashable

import numpy as np
import torch

from paceline.log import notice

RESEEDED = (
    "the train function seeds {} after prepare(), with the same value in every round. If it trains after that, each "
    "round repeats the same order of rows and the same dropout masks. Seed before prepare(), or with worker.seed + "
    "worker.round. transformers' Trainer seeds with 42, so use distributed(Trainer, worker)"
)


def check_seeds(run: str, client: int, round: int) -> None:
    """Call this after a round's training. `prepare` seeds each round differently, so equal states mean a later seed."""
    # NumPy's seeds have only 32 bits, and would collide among many clients.
    for library, state in (
        ("PyTorch", torch.initial_seed()),
        ("NumPy", (client, hash(np.random.get_state()[1].tobytes()))),  # type: ignore[index]
        ("`random`", hash(random.getstate())),
    ):
        if has_repeated((run, library, state), round):
            notice(RESEEDED.format(library))
            return


def has_repeated(value: Hashable, round: int) -> bool:
    """Return whether this process has recently seen `value` in another round."""
    return _first_round(value).setdefault("round", round) != round


@functools.lru_cache(maxsize=8192)
def _first_round(value: Hashable) -> dict[str, int]:
    return {}
