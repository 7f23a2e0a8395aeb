"""Keep the state of bitsandbytes' paged optimizers in managed memory, which the GPU can evict to the host.

Such tensors claim to be on the CPU, so their copies are ordinary CPU tensors, which the optimizer's kernels reject.
"""

from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from paceline.model.optimizers import introspection

PAGED_KEYS = ("state1", "state2")


def page_state(optimizer: Optimizer, parameter: Tensor, state: dict[str, Any]) -> dict[str, Any]:
    """Move a parameter's restored `state` to the memory that a paged optimizer would have chosen, and return it."""
    owner: Any = next(filter(is_paged, introspection.nested(optimizer)), None)
    for key in PAGED_KEYS if owner is not None else ():
        if isinstance(value := state.get(key), Tensor) and not getattr(value, "is_paged", False):
            like = torch.empty((), device=parameter.device).expand(value.shape)  # A split parameter would be gathered.
            with torch.no_grad():
                state[key] = owner.get_state_buffer(like, dtype=value.dtype).copy_(value)
    return state


def is_paged(optimizer: Optimizer) -> bool:
    return bool(getattr(optimizer, "is_paged", False)) and hasattr(optimizer, "get_state_buffer")


def is_page_registry(thing: Any) -> bool:
    """Return True for the process-wide list of all paged tensors, which is no part of an optimizer's state."""
    return hasattr(thing, "paged_tensors")
