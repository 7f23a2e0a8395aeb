"""Rebind module-level names for patched functions, as made by `from torch.nn.utils import clip_grad_norm_`."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from types import ModuleType

from paceline.train.patches import clipping, torch_save

FUNCTIONS = (
    clipping.clip_grad_norm_,
    clipping.clip_grads_with_norm_,
    clipping.clip_grad_value_,
    clipping.get_total_norm,
    torch_save.save,
)


@contextlib.contextmanager
def rebound() -> Iterator[None]:
    """Point the names at the patches. Afterwards, restore them, also in modules that were imported meanwhile."""
    loaded_torch = {name for name in list(sys.modules) if name.partition(".")[0] == "torch"}
    _rebind({id(function.__wrapped__): function for function in FUNCTIONS}, loaded_torch)
    yield
    _rebind({id(function): function.__wrapped__ for function in FUNCTIONS}, loaded_torch)


def _rebind(by_id: dict[int, object], skipped: set[str]) -> None:
    for name, module in sys.modules.copy().items():
        if name not in skipped and not name.startswith("paceline.") and issubclass(type(module), ModuleType):
            names = object.__getattribute__(module, "__dict__")  # vars() would load a lazy module
            if not by_id.keys().isdisjoint(map(id, list(names.values()))):
                names.update({key: by_id[id(value)] for key, value in names.copy().items() if id(value) in by_id})
