"""Let multi-tensor optimizers step a parameter group that has both DTensors and plain tensors."""

from __future__ import annotations

from contextlib import ExitStack

import torch
from torch.distributed.tensor.experimental import implicit_replication


def allow_mixed_parameters(optimizer: torch.optim.Optimizer) -> None:
    """Treat plain parameters as replicated during each step.

    With `foreach=True`, the default on GPUs, or `fused=True`, one operator receives a whole parameter group. DTensor
    otherwise rejects the plain tensors in it.
    """
    scope = ExitStack()
    optimizer.register_step_pre_hook(lambda *_: scope.enter_context(implicit_replication()))
    optimizer.register_step_post_hook(lambda *_: scope.close())
