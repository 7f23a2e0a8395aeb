"""Seed a client's random number generators, without letting the server choose what a deployed client draws."""

import hashlib
import random
import secrets
from typing import NamedTuple

import numpy as np
import torch

from paceline.federated import messages as m
from paceline.federated.site.state import Store
from paceline.utils.log import notice


class Seeds(NamedTuple):
    """The seeds before and after `prepare`. `setup` is the same in every round, so a random data split is too."""

    setup: int
    training: int


def choose(task: m.Task, own: int | None, public: int, store: Store) -> Seeds:
    """Derive the seeds from the client's `own` seed, or draw secret ones if it has none."""
    if own is not None:
        return Seeds(own, int.from_bytes(hashlib.sha256(f"{own} {task.index} {task.round}".encode()).digest()[:8]))
    if isinstance(task, m.Initialize):  # The initial weights are published, and would reveal a secret seed.
        return Seeds(public, public)
    if (setup := store.get("seed")) is None:
        setup = store["seed"] = secrets.randbits(31)
        if task.accepted:
            notice("this site has lost its secret seed, so a random train/test split now differs from earlier rounds")
    return Seeds(setup, secrets.randbits(64))


def apply(seed: int) -> None:
    """Seed PyTorch, NumPy and `random`."""
    random.seed(seed)
    np.random.seed(seed % 2**32)
    # torch.manual_seed records a stack trace for each absent device type, which takes longer than a small step.
    (torch.manual_seed if torch.accelerator.current_accelerator() else torch.default_generator.manual_seed)(seed)
