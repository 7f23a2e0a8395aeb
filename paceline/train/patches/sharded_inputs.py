"""Reject `backward(inputs=...)` for FSDP's shards. They are not in the graph, so they would get no gradient."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

from torch.utils._pytree import tree_leaves

from paceline.errors import ModelError


def rejecting(backward: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(backward)
    def wrapper(*args: Any, **kwargs: Any) -> None:
        if (inputs := kwargs.get("inputs")) is not None:
            if hasattr(inputs, "__next__"):
                inputs = kwargs["inputs"] = tuple(inputs)
            if any(map(_is_sharded, tree_leaves(inputs))):
                what = "backward(inputs=...) names a parameter that FSDP has sharded"
                raise ModelError(what, "freeze the other parameters with requires_grad_(False) instead")
        return backward(*args, **kwargs)

    return wrapper


def _is_sharded(tensor: Any) -> bool:
    mesh = getattr(getattr(tensor, "successor", tensor), "device_mesh", None)
    return mesh is not None and "fsdp" in (mesh.mesh_dim_names or ())
