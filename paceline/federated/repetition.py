"""Warn of a script that draws the same random numbers, or reads the same rows, in every round."""

import random
from collections.abc import Hashable

import numpy as np
import torch

from paceline.utils.log import notice

RESEEDED = (
    "the train function seeds {} alike in each round after prepare(), so any later training repeats its order and "
    "dropout. Seed earlier, or with worker.seed + worker.round; for a Trainer, use distributed(Trainer, worker)"
)

MAX_CLIENTS = 64
"""A large simulation follows only its first clients, because all run the same script."""

_last: dict[str, dict[int, tuple[Hashable, int]]] = {}


def check_seeds(run: str, client: int, round: int) -> None:
    """Call this after a round's training. `prepare` seeds each round differently, so equal states mean a later seed."""
    states = {"PyTorch": torch.initial_seed(), "NumPy": np.random.random(), "`random`": random.random()}
    for library, state in states.items():
        if has_repeated(library, client, (run, state), round):
            notice(RESEEDED.format(library))
            return


def has_repeated(kind: str, client: int, value: Hashable, round: int) -> bool:
    """Return whether the client's last value of this kind in this process was the same, in another round."""
    followed = _last.setdefault(kind, {})
    last = followed.get(client)
    if last is not None or min(client, len(followed)) < MAX_CLIENTS:
        followed[client] = value, round
    return last is not None and last[0] == value and last[1] != round
