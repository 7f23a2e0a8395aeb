"""Restore an optimizer's hyperparameters on resume, except those that the user has changed."""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from paceline.train.resume import object_registry
from paceline.utils.log import notice


class Hyperparameters:
    """The saved param groups. A changed initial value overrides them, and a changed `lr` rescales its schedule."""

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self._optimizer = optimizer
        self._initial = [  # A scheduler changes a learning rate that is a tensor in place.
            {key: value.clone() if isinstance(value, Tensor) else value for key, value in group.items()}
            for group in self._current()
        ]

    def _current(self) -> list[dict[str, Any]]:
        groups = self._optimizer.param_groups
        return [
            {key: value for key, value in group.items() if key not in ("params", "param_names")} for group in groups
        ]

    def state_dict(self) -> dict[str, Any]:
        return {"first": self._initial, "now": self._current()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the param groups. The schedulers must be restored first."""
        for index, (first, before) in enumerate(zip(self._initial, state["first"], strict=True)):
            group = self._optimizer.param_groups[index]
            now = dict(state["now"][index])
            changed = {key for key in first.keys() & before.keys() if not _same(first[key], before[key])}
            for key in sorted(changed - {"initial_lr"}):
                notice(f"{key} = {first[key]} now, but the run started with {before[key]}")
            if "lr" in changed and float(before["lr"]):
                factor = float(first["lr"]) / float(before["lr"])
                now |= {key: now[key] * factor for key in ("lr", "initial_lr", "max_lr", "min_lr") if key in now}
                for scheduler in object_registry.schedulers(self._optimizer):
                    if hasattr(scheduler, "base_lrs"):
                        scheduler.base_lrs[index] = scheduler.base_lrs[index] * factor
            for key, value in now.items():
                if key in changed - {"lr", "initial_lr"}:
                    continue
                if isinstance(group.get(key), Tensor) and isinstance(value, Tensor):
                    group[key].copy_(value)  # a compiled step references this tensor
                else:
                    group[key] = value


def _same(one: Any, other: Any) -> bool:
    return bool(torch.equal(one, other)) if isinstance(one, Tensor) and isinstance(other, Tensor) else one == other
