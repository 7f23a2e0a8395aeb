"""Keep the ranks' random streams equal, although each rank runs different parts of the model."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Iterator

import numpy as np
import torch
import xxhash

from paceline.model.tensor_bytes import as_bytes


def draw_seed() -> int:
    return int(torch.randint(2**31, (), device="cpu"))


def fingerprint(device: torch.device) -> int:
    """Hash PyTorch's random state without advancing it."""
    digest = xxhash.xxh32(as_bytes(torch.get_rng_state()))
    if device.type != "cpu":
        digest.update(as_bytes(torch.get_device_module(device).get_rng_state(device)))
    return digest.intdigest()


def seed_torch(seed: int, device: torch.device) -> None:
    """Seed the CPU and `device`. `torch.manual_seed` visits every backend, which is too slow for each block."""
    torch.default_generator.manual_seed(seed)
    if device.type != "cpu":
        torch.get_device_module(device).manual_seed(seed)


def seed_python(seed: int) -> None:
    random.seed(seed)
    np.random.seed(seed % 2**32)


@contextlib.contextmanager
def preserved(device: torch.device) -> Iterator[None]:
    """Restore the random states of PyTorch, NumPy and `random` afterwards."""
    python, numpy = random.getstate(), np.random.get_state(legacy=False)
    try:
        with torch.random.fork_rng([] if device.type == "cpu" else [device], device_type=device.type):
            yield
    finally:
        random.setstate(python)
        np.random.set_state(numpy)


@contextlib.contextmanager
def unit_stream(device: torch.device) -> Iterator[None]:
    """Give a unit call its own stream, so that later draws are the same whether this rank runs the unit or skips it."""
    seed = draw_seed()
    seed_torch(seed, device)
    yield
    seed_torch(seed + 1, device)
