"""Learning-rate scaling and warm-up for large batches."""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal, get_args

from paceline.errors import JobError, nearest

if TYPE_CHECKING:
    from torch.optim import Optimizer
    from torch.optim.lr_scheduler import LambdaLR

Rule = Literal["linear", "sqrt"]


def scale_lr(lr: float, *, base_batch: int, batch: int, rule: Rule = "linear") -> float:
    """Scale a learning rate to another batch size.

    Args:
        lr: The learning rate that suits `base_batch`.
        base_batch: The batch size that `lr` was tuned for.
        batch: The examples in one update: those of all workers with `bsp`, and those of one worker with `asp`.
        rule: "linear" suits SGD with a warm-up (Goyal et al., 2017, arXiv 1706.02677). "sqrt" keeps the variance of the
            step, and is common with adaptive optimizers (Krizhevsky, 2014, arXiv 1404.5997, section 5; Hoffer et al.,
            2017, arXiv 1705.08741).

    Returns:
        `lr * batch / base_batch`, or `lr * sqrt(batch / base_batch)`.

    Raises:
        JobError: The rule is unknown, `lr` is not positive and finite, or a size is not a positive integer.

    >>> scale_lr(0.1, base_batch=256, batch=1024), scale_lr(0.1, base_batch=256, batch=1024, rule="sqrt")
    (0.4, 0.2)
    """
    if rule not in get_args(Rule):
        raise JobError(f"unknown rule {rule!r}", nearest(str(rule), list(get_args(Rule))))
    if not 0 < lr < float("inf"):
        raise JobError(f"lr = {lr}", "give a learning rate above 0")
    for key, size in (("base_batch", base_batch), ("batch", batch)):
        if not _is_count(size):
            raise JobError(f"{key} = {size!r}", f"{key} is a number of examples, 1 or more")
    ratio = batch / base_batch
    return float(lr * (ratio if rule == "linear" else ratio**0.5))


def warmup(optimizer: Optimizer, steps: int, start: float = 0.0) -> LambdaLR:
    """Create a scheduler that raises the learning rate linearly to its current value.

    Step k (from 0) uses `lr * (start + (1 - start) * (k + 1) / steps)`, so the first step is not wasted at rate 0.

    Args:
        optimizer: The optimizer to schedule.
        steps: The length of the warm-up. Step `steps - 1` and all later ones use the full rate.
        start: The fraction of the rate to start from.

    Returns:
        The scheduler. Pass it to `worker.prepare`, and call its `step()` after each `optimizer.step()`.

    Raises:
        JobError: `steps` is not a positive integer, or `start` is not in [0, 1].

    >>> import torch
    >>> sgd = torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], lr=1.0)
    >>> scheduler, rates = warmup(sgd, 4), []
    >>> for _ in range(5):
    ...     rates.append(sgd.param_groups[0]["lr"])
    ...     sgd.step()
    ...     scheduler.step()
    >>> rates
    [0.25, 0.5, 0.75, 1.0, 1.0]
    """
    if not _is_count(steps):
        raise JobError(f"warmup over {steps!r} steps", "give a whole number of steps, 1 or more")
    if not 0 <= start <= 1:
        raise JobError(f"warmup from {start} of the rate", "start is a fraction of the rate, from 0 to 1")
    from torch.optim.lr_scheduler import LambdaLR

    return LambdaLR(optimizer, lambda k: start + (1 - start) * min(1.0, (k + 1) / steps))


def _is_count(value: object) -> bool:
    return isinstance(value, int) and not isinstance(value, bool) and value >= 1
