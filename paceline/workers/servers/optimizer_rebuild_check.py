"""Test whether servers can rebuild a custom optimizer, for jobs in which only servers can run it."""

from collections.abc import Sequence

import torch
from torch.nn import Parameter
from torch.optim import Optimizer

from paceline.errors import OptimizerError
from paceline.model.describe import hyperparameters
from paceline.model.optimizers import introspection as custom
from paceline.model.optimizers import rebuild
from paceline.model.random_states import RNG_LOCK, python_preserved, torch_preserved
from paceline.model.spec import OptimizerSpec

TRIAL_STEPS = 3
TRIAL_WIDTH = 4


def rebuild_problem(optimizer: Optimizer) -> str | None:
    """Return why a copy on the servers would train differently, or None if a trial on small tensors finds no reason."""
    cls = type(optimizer)
    if len(wrapped := custom.nested(optimizer)) > 1:
        return f"it wraps an inner {type(wrapped[1]).__name__}"
    if (step := vars(optimizer).get("step")) and getattr(step, "__wrapped__", None) is not cls.step:
        return "its step() was replaced"
    if "train_mode" in optimizer.param_groups[0]:
        return "its train() and eval() switch the weights"
    try:
        spec = OptimizerSpec(f"{cls.__module__}:{cls.__qualname__}", hyperparameters(optimizer), False)
        with RNG_LOCK, python_preserved(), torch_preserved(torch.device("cpu")):
            return _lost_attribute(optimizer, spec) or _trial(optimizer, spec)
    except OptimizerError as error:
        return error.what
    except Exception as error:  # the user's code can raise anything
        return f"a rebuilt copy fails with {type(error).__name__}: {error}"


def _lost_attribute(optimizer: Optimizer, spec: OptimizerSpec) -> str | None:
    copy = rebuild.build(spec, [group["params"] for group in optimizer.param_groups])
    for key, value in custom.entries(vars(optimizer)).items():
        if key not in ("state", "step") and not (key in vars(copy) and _equal(value, vars(copy)[key])):
            return f"its attribute {key}{f' = {value!r}' if custom.is_scalar(value) else ''} is in no param group"
    return None


def _equal(one: object, other: object) -> bool:
    if isinstance(one, torch.Tensor) and isinstance(other, torch.Tensor):
        return torch.equal(one, other)
    if isinstance(one, list | tuple) and isinstance(other, list | tuple):
        return len(one) == len(other) and all(map(_equal, one, other))
    return bool(one == other)


def _trial(optimizer: Optimizer, spec: OptimizerSpec) -> str | None:
    """Compare one copy over all tensors with two copies over half of them each, as two servers would run them."""
    whole, halves = ([_samples(optimizer, seed) for seed in (0, 1)] for _ in range(2))
    copies = [rebuild.build(spec, [a + b for a, b in zip(*whole, strict=True)])]
    copies += [rebuild.build(spec, _zeroed(half)) for half in halves]  # servers build first, and load weights later
    pairs = list(zip(_flat(whole), _flat(halves), strict=True))
    for one, other in pairs:
        other.detach().copy_(one.detach())
    for group in (group for copy in copies for group in copy.param_groups if group.get("lr") == 0):
        group["lr"] = 1e-3  # a warm-up begins at 0, where any two optimizers agree
    before = hyperparameters(copies[0])
    generator = torch.Generator().manual_seed(2)
    for _ in range(TRIAL_STEPS):
        for one, other in pairs:
            one.grad = torch.randn(one.shape, dtype=one.dtype, generator=generator, device="cpu")
            other.grad = one.grad.clone()
        for copy in copies:
            copy.step()
        for old, new in zip(before, hyperparameters(copies[0]), strict=True):
            if changed := [key for key in old if old[key] != new.get(key)]:
                return f"its step() changes {changed[0]} in its param groups"
    if not all(torch.equal(one, other) for one, other in pairs):
        return "its update of a tensor depends on other tensors, on the initial weights or on random numbers"
    return None


def _samples(optimizer: Optimizer, seed: int) -> list[list[Parameter]]:
    """Return small random parameters for each param group: one for each number of dimensions that occurs there."""
    generator = torch.Generator().manual_seed(seed)
    return [
        [
            Parameter(torch.randn((TRIAL_WIDTH,) * ndim, generator=generator, device="cpu"))
            for ndim in sorted({parameter.ndim for parameter in group["params"]})
        ]
        for group in optimizer.param_groups
    ]


def _zeroed(groups: list[list[Parameter]]) -> list[list[Parameter]]:
    for parameter in _flat([groups]):
        parameter.detach().zero_()
    return groups


def _flat(halves: Sequence[Sequence[Sequence[Parameter]]]) -> list[Parameter]:
    return [parameter for half in halves for group in half for parameter in group]
