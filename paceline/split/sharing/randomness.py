"""Keep the ranks' random streams equal, although each rank runs different parts of the model."""

import contextlib
from collections.abc import Callable, Iterator

import torch
import xxhash

from paceline.model.random_states import python_preserved, torch_preserved
from paceline.model.tensor_bytes import as_bytes
from paceline.utils.torch_private import DisableTorchFunction

OWN_STREAM = 0x6F776E73
"""The upper half of the seed of numbers that only one rank draws. The CPU's generator ignores that half."""

_marks: list[int] = []
"""It has an entry while the ranks' generators differ."""


def draw_seed() -> int:
    with DisableTorchFunction():  # It is no part of the pass that a mode may be observing.
        return int(torch.randint(2**31, (), device="cpu"))


def fingerprint(device: torch.device) -> int:
    """Hash PyTorch's random state without advancing it."""
    on_host, on_device = current_state(device)
    digest = xxhash.xxh32(as_bytes(on_host))
    if on_device is not None:
        digest.update(as_bytes(on_device))
    return digest.intdigest()


def seed_torch(seed: int, device: torch.device) -> None:
    """Seed the CPU and `device`. `torch.manual_seed` visits every backend, which is too slow for each block."""
    torch.default_generator.manual_seed(seed)
    if device.type != "cpu":
        torch.get_device_module(device).manual_seed(seed)


def seed_own_stream(seed: int, device: torch.device) -> None:
    """Seed code that only this rank runs, and that may therefore draw with its device's own kernels.

    The mark is part of the generator's state, so an activation checkpoint restores it for its second pass.
    """
    seed_torch(OWN_STREAM << 32 | seed % 2**32 if _marks else seed, device)


@contextlib.contextmanager
def own_draws(device: torch.device) -> Iterator[None]:
    """Let a timed trial pass draw with the device's own kernels, as a real pass does. The trial restores the seed."""
    seed_own_stream(draw_seed(), device)
    yield


def are_generators_alike() -> bool:
    """Return whether all ranks draw the same numbers from one seed with their devices' own kernels."""
    return not _marks


def is_own_stream() -> bool:
    return torch.initial_seed() >> 32 == OWN_STREAM


@contextlib.contextmanager
def marking_own_streams() -> Iterator[None]:
    """Tell `seed_own_stream` that the ranks' generators differ. Otherwise it leaves its seeds as they are."""
    _marks.append(OWN_STREAM)
    try:
        yield
    finally:
        _marks.pop()


@contextlib.contextmanager
def kept_in_step(device: torch.device, on_unlike_draws: Callable[[], object] = lambda: None) -> Iterator[None]:
    """Surround a pass that every rank computes whole, whose fused dropout advances unlike generators differently.

    Args:
        on_unlike_draws: Is called if the ranks may have drawn different numbers in the pass.
    """
    if not _marks:
        yield
        return
    state = torch.get_rng_state()
    before = fingerprint(device)
    yield
    if fingerprint(device) != before:
        on_unlike_draws()
        torch.set_rng_state(state)
        seed_torch(draw_seed(), device)


@contextlib.contextmanager
def preserved(device: torch.device) -> Iterator[None]:
    """Restore the random states of PyTorch, NumPy and `random` afterwards."""
    with python_preserved(), torch_preserved(device):
        yield


@contextlib.contextmanager
def unit_stream(device: torch.device) -> Iterator[None]:
    """Give a unit call its own stream, so that later draws are the same whether this rank runs the unit or skips it."""
    seed = draw_seed()
    seed_own_stream(seed, device)
    yield
    seed_torch(seed + 1, device)


@contextlib.contextmanager
def undone_draws(device: torch.device) -> Iterator[Callable[[], bool]]:
    """Let a pass that only some ranks compute draw from the script's stream, and then rewind that.

    Yields:
        A function that tells afterwards whether the pass has drawn.
    """
    with torch_preserved(device):
        if _marks:
            seed_own_stream(draw_seed(), device)
        before = after = fingerprint(device)
        yield lambda: after != before
        after = fingerprint(device)


def current_state(device: torch.device) -> tuple[torch.Tensor, torch.Tensor | None]:
    """Return the states of PyTorch's generators for the CPU and for `device`."""
    on_device = None if device.type == "cpu" else torch.get_device_module(device).get_rng_state(device)
    return torch.get_rng_state(), on_device


def set_state(state: tuple[torch.Tensor, torch.Tensor | None], device: torch.device) -> None:
    """Return to a `current_state`."""
    torch.set_rng_state(state[0])
    if state[1] is not None:
        torch.get_device_module(device).set_rng_state(state[1], device)


@contextlib.contextmanager
def from_state(state: tuple[torch.Tensor, torch.Tensor | None], device: torch.device) -> Iterator[Callable[[], bool]]:
    """Repeat the draws of `undone_draws` from a `current_state`.

    Yields:
        A function that tells afterwards whether every rank has got the same numbers.
    """
    with torch_preserved(device):
        set_state(state, device)
        with undone_draws(device) as has_drawn:
            yield lambda: not (_marks and has_drawn())


def skip_ahead(device: torch.device, *position: int) -> None:
    """Move all ranks' streams past the numbers of a pass, without knowing how many it has drawn.

    A seed has only 32 bits, so without the pass's `position` in the run, the streams would soon enter a cycle.
    """
    seed_torch(xxhash.xxh32_intdigest(repr((draw_seed(), *position)).encode()), device)
