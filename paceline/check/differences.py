"""Tell a real difference between two updates from rounding."""

from collections.abc import Mapping

import torch
from torch import Tensor

from paceline.check.report import Finding


def relative_error(before: Tensor, expected: Tensor, found: Tensor, ignored: Tensor | None = None) -> float:
    """Return the L1 distance between two results, beyond rounding, as a share of the larger change from `before`.

    >>> round(relative_error(torch.zeros(2), torch.ones(2), torch.ones(2) / 2), 3)
    0.5
    """
    if expected.shape != found.shape or not (expected.is_floating_point() or expected.is_complex()):
        return float(not torch.equal(expected.cpu(), found))
    rounding, wide = 2 * torch.finfo(expected.dtype).eps, torch.promote_types(expected.dtype, torch.float32)
    before, expected, found = (each.detach().to("cpu", wide) for each in (before, expected, found))
    if not torch.equal(expected.isfinite(), found.isfinite()):
        return 1.0
    excess = ((expected - found).abs() - rounding * expected.abs()).clamp(min=0)
    error = (excess if ignored is None else excess[~ignored.cpu()]).nansum().item()
    return error and error / max((each - before).abs().nansum().item() for each in (expected, found))


def first_difference(
    step: int,
    before: Mapping[str, Tensor],
    expected: Mapping[str, Tensor],
    found: Mapping[str, Tensor],
    tolerance: float,
    ignored: Mapping[str, Tensor],
) -> Finding | None:
    """Describe the first tensor whose error exceeds `tolerance`, if any."""
    errors = {
        name: relative_error(before.get(name, tensor), tensor, found[name], ignored.get(name)) if name in found else 1.0
        for name, tensor in expected.items()
    }
    if not (names := [name for name, error in errors.items() if error > tolerance]):
        return None
    detail = f"at step {step}, {names[0]} is off by {100 * errors[names[0]]:.3g}% of its update"
    return Finding("differs", f"{detail} ({len(names)} of {len(errors)} tensors differ)", "", step, names[0])


def changed_setting(one: Mapping[str, float], other: Mapping[str, float], here: str, there: str) -> str:
    """Describe the first hyperparameter that differs, or return ""."""
    for key, value in one.items():
        if abs(value - other.get(key, value)) > 1e-6 * abs(value):
            return f"{key} is {value:g} {here}, but {other[key]:g} {there}"
    return ""
