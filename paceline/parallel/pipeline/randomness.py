"""Keep the ranks' random streams equal, although each rank runs different parts of the model."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import torch
import xxhash

from paceline.model.random_states import python_preserved, torch_preserved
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


@contextlib.contextmanager
def preserved(device: torch.device) -> Iterator[None]:
    """Restore the random states of PyTorch, NumPy and `random` afterwards."""
    with python_preserved(), torch_preserved(device):
        yield


@contextlib.contextmanager
def unit_stream(device: torch.device) -> Iterator[None]:
    """Give a unit call its own stream, so that later draws are the same whether this rank runs the unit or skips it."""
    seed = draw_seed()
    seed_torch(seed, device)
    yield
    seed_torch(seed + 1, device)
