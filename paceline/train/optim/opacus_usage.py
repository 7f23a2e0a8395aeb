"""Detect Opacus in an ordinary run, where its ε does not hold."""

import sys
from collections.abc import Iterable

from torch.optim import Optimizer

from paceline.errors import OptimizerError
from paceline.model.optimizers.introspection import parameters_of
from paceline.utils.log import notice

PROBLEM = (
    "Opacus's ε does not hold in an ordinary run: the noise is not secret, and each worker counts only its own steps"
)
FIX = "run the script with `paceline federate`"


def reject(optimizers: Iterable[Optimizer]) -> None:
    """Raise OptimizerError if `make_private` came before `prepare`."""
    if any(map(_is_private, optimizers)):
        raise OptimizerError(PROBLEM, FIX)


def warn(optimizer: Optimizer) -> None:
    """Warn if `make_private` came after `prepare`. Such a script trains, but without the guarantee."""
    if _is_private(optimizer):
        notice(f"{PROBLEM}; {FIX}")


def _is_private(optimizer: Optimizer) -> bool:
    return "opacus" in sys.modules and any(hasattr(each, "summed_grad") for each in parameters_of(optimizer))
