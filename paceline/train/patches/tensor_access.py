"""Report uses of `.data` and `.numpy()`, through which a script can write without raising a version counter."""

import functools
from collections.abc import Callable
from typing import Any

from torch import Tensor

from paceline.model.dirty_tracking import PLAIN_DATA, aliases, on_numpy
from paceline.train.exchange.gradient_changes import on_exposed


def _get_data(tensor: Tensor) -> Any:
    if (alias := aliases.get(id(tensor))) is not None:
        return alias.values.detach()
    on_exposed(tensor)
    return PLAIN_DATA.__get__(tensor)


def _set_data(tensor: Tensor, values: Tensor) -> None:
    if (refuse := getattr(values, "refuse_sharing", None)) is not None:  # a split model's tensor has no memory
        refuse()
    on_exposed(tensor)
    PLAIN_DATA.__set__(tensor, values)
    if (alias := aliases.get(id(tensor))) is not None:
        alias.on_assigned(tensor)


data = property(_get_data, _set_data)  # lazy modules accept only built-in descriptors


def exposing(numpy: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(numpy)
    def wrapper(tensor: Tensor, *, force: bool = False) -> Any:
        on_exposed(tensor)
        array = numpy(tensor, force=force)
        if tensor.is_cpu:
            on_numpy(tensor)
        return array

    return wrapper
