"""In-place optimizer steps for the rows of a sparse table that received gradients."""

import torch
from torch import Tensor

from paceline.model.table_spec import FTRL, SGD, Adagrad, Adam, RowAdagrad, RowRule


def state_width(rule: RowRule, dim: int) -> int:
    """Return the number of optimizer state values per row.

    >>> state_width(SGD(), 64), state_width(Adagrad(), 64), state_width(RowAdagrad(), 64), state_width(Adam(), 64)
    (0, 64, 1, 129)
    """
    match rule:
        case SGD():
            return 0
        case RowAdagrad():
            return 1
        case Adagrad():
            return dim
        case Adam():
            return 2 * dim + 1
        case FTRL():
            return 2 * dim


def init_state(rule: RowRule, rows: Tensor, state: Tensor) -> None:
    """Initialize the `state` [n, width] of new rows [n, dim]."""
    match rule:
        case Adagrad() | RowAdagrad():
            state.fill_(rule.initial)
        case FTRL():
            state.zero_()
            state[:, rows.shape[1] :] = -rule.l1 * rows.sign()  # training starts from the row's initial value
        case _:
            state.zero_()


@torch.no_grad()
def update(rule: RowRule, rows: Tensor, state: Tensor, gradients: Tensor, lr: float) -> None:
    """Update rows [n, dim] and state [n, width] with gradients [n, dim], of the same dtype."""
    dim = rows.shape[1]
    match rule:
        case SGD():
            rows.add_(gradients, alpha=-lr)
        case Adagrad():
            state.addcmul_(gradients, gradients)
            rows.addcdiv_(gradients, state.sqrt().add_(rule.eps), value=-lr)
        case RowAdagrad():
            state.add_(gradients.square().mean(1, keepdim=True))
            rows.addcdiv_(gradients, state.sqrt().add_(rule.eps), value=-lr)
        case Adam():
            first = state[:, :dim]
            second = state[:, dim : 2 * dim]
            steps = state[:, 2 * dim :]
            steps.add_(1)
            first.lerp_(gradients, 1 - rule.beta1)
            second.mul_(rule.beta2).addcmul_(gradients, gradients, value=1 - rule.beta2)
            size = lr * (1 - rule.beta2**steps).sqrt_() / (1 - rule.beta1**steps)
            rows.addcdiv_(first * size, second.sqrt().add_(rule.eps), value=-1.0)
        case FTRL():
            # Only the component of the paper's z within +-l1 is stored. The rest follows from the current weight
            # and lr, so changing lr does not move any weight.
            squares = state[:, :dim]
            held = state[:, dim:]
            squares.addcmul_(gradients, gradients)
            size = lr / squares.sqrt().add_(rule.beta + lr * rule.l2)
            size.nan_to_num_(0.0, posinf=0.0)  # with beta = 0, before the first gradient
            moved = rows - size * (held + gradients)
            within = moved.clamp(-size * rule.l1, size * rule.l1)
            rows.copy_(moved.sub_(within))
            held.copy_(torch.where(size > 0, -within / size, held))
