"""Keep the replicas of a custom optimizer identical."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext

from torch.optim import Optimizer

from paceline.model.describe import is_standard
from paceline.model.optimizers import introspection as custom
from paceline.model.random_states import seeded


@contextmanager
def identical_step(optimizer: Optimizer, seed: int | None) -> Iterator[None]:
    """Give a custom step gradients that it may keep and, with a `seed`, the same random numbers on every worker."""
    if is_standard(optimizer):
        yield
        return
    parameters = custom.parameters_of(optimizer)
    for parameter in parameters:
        if parameter.grad is not None:
            parameter.grad = parameter.grad.clone()  # the next sum overwrites the bucket
    with nullcontext() if seed is None else seeded(seed, parameters[0].device):
        yield


@contextmanager
def training_mode(optimizers: Sequence[Optimizer]) -> Iterator[None]:
    """Undo `optimizer.eval()` for this block, in which a worker steps or shares weights with others that train."""
    evaluating = [optimizer for optimizer in optimizers if _is_evaluating(optimizer)]
    for optimizer in evaluating:
        custom.set_mode(optimizer, evaluating=False)
    try:
        yield
    finally:
        for optimizer in evaluating:
            custom.set_mode(optimizer, evaluating=True)


def _is_evaluating(optimizer: Optimizer) -> bool:
    if not (hasattr(optimizer, "train") and hasattr(optimizer, "eval")):
        return False
    # Schedule-free optimizers state their mode, and begin in eval mode without any call.
    modes = [space["train_mode"] for space in custom.namespaces(optimizer) if "train_mode" in space]
    return not all(modes) if modes else custom.usage(optimizer).is_evaluating
