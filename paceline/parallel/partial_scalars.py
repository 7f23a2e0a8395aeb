"""Make `p.grad.norm().item()` and similar reads of a split tensor give the value of the whole tensor."""

from __future__ import annotations

from typing import Any

import torch
from torch.distributed.tensor import DTensor

from paceline.parallel.mesh import RankMesh


def reduce_before_reading(stage: RankMesh) -> None:
    """Finish a DTensor's pending reduction in `item`, `float` and `bool`, where PyTorch returns one rank's term."""

    def read(op_call: Any, args: Any, kwargs: Any) -> Any:
        tensor = args[0].detach()
        if not all(placement.is_replicate() for placement in tensor.placements):
            stage.barrier("item() of a split tensor")
        return tensor.full_tensor().item()

    DTensor._op_dispatcher._custom_op_handlers[torch.ops.aten._local_scalar_dense.default] = read
