"""The outer update on a server whose run has switched from gradients to local steps.

The momentum is stored in place of the state of the script's optimizer, which the workers have taken over. So
checkpoints save and restore it like any other optimizer state.
"""

import torch
from torch.optim import Optimizer

OUTER = "paceline_outer"
"""In a parameter group, this key marks the gradient as a pseudo-gradient. In a state, it names the momentum."""


@torch.no_grad()
def outer_step(optimizer: Optimizer, lr: float, momentum: float) -> None:
    """Apply SGD with Nesterov momentum to the parameters of `optimizer`, and clear their gradients."""
    for parameter in (p for group in optimizer.param_groups for p in group["params"] if p.grad is not None):
        delta = parameter.grad
        parameter.grad = None
        if OUTER not in optimizer.state[parameter]:
            optimizer.state[parameter] = {OUTER: torch.zeros_like(parameter)}
        velocity = optimizer.state[parameter][OUTER]
        torch.add(delta, velocity, alpha=momentum, out=velocity)
        parameter.sub_(delta, alpha=lr).sub_(velocity, alpha=lr * momentum)
