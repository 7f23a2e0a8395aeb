"""Find the settings and running values of an optimizer whose class paceline does not know.

Such an optimizer may keep values in `state`, in its param groups, in attributes, and in optimizers that it wraps.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np
from torch import Tensor
from torch.optim import Optimizer

from paceline.utils.torch_private import tree_leaves

BOOKKEEPING = frozenset({"params", "param_names", "param_groups", "defaults", "_opt_called", "_zero_grad_profile_name"})
"""Keys that describe the optimizer's structure, or that PyTorch writes for its own use."""


@dataclass(slots=True)
class Usage:
    """Facts learned from watching an optimizer.

    Attributes:
        running: The scalars that the optimizer itself has written, as (namespace index, key). All other scalars are
            settings, which belong to the script and its schedulers.
        is_evaluating: The script has called `eval()`, and has not called `train()` since.
        takes_closure: The script passes a closure to `step()`.
    """

    running: set[tuple[int, str]] = field(default_factory=set)
    is_evaluating: bool = False
    takes_closure: bool = False


_usages: WeakKeyDictionary[Optimizer, Usage] = WeakKeyDictionary()


def usage(optimizer: Optimizer) -> Usage:
    """Return the record of this optimizer."""
    return _usages.setdefault(optimizer, Usage())


def is_optimizer(thing: Any) -> bool:
    """Return True for an optimizer, including wrappers that do not inherit from `torch.optim.Optimizer`."""
    return isinstance(thing, Optimizer) or (hasattr(type(thing), "step") and hasattr(thing, "param_groups"))


def nested(optimizer: Optimizer) -> list[Optimizer]:
    """Return the optimizer, followed by all optimizers that it wraps."""
    found = [optimizer]
    for outer in found:
        for _, value in sorted(vars(outer).items()):
            items = value.values() if isinstance(value, dict) else value if isinstance(value, list | tuple) else [value]
            found.extend(item for item in items if is_optimizer(item) and item not in found)
    return found


def parameters_of(optimizer: Optimizer) -> list[Tensor]:
    """Return the parameters of all param groups."""
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def states(optimizer: Optimizer) -> list[dict[Any, Any]]:
    """Return the `state` of the optimizer and of those that it wraps. A wrapper may share its inner optimizer's."""
    found = [getattr(each, "state", None) for each in nested(optimizer)]
    return list({id(state): state for state in found if isinstance(state, dict)}.values())


def plain_tensors(tree: Any) -> list[Tensor]:
    """Return the tensors in nested containers. A subclass, such as a quantized tensor, gives those that it wraps."""
    found = []
    for leaf in (each for each in tree_leaves(tree) if isinstance(each, Tensor)):
        flatten = getattr(leaf, "__tensor_flatten__", None)
        found += [leaf] if flatten is None else plain_tensors([getattr(leaf, name) for name in flatten()[0]])
    return found


def namespaces(optimizer: Optimizer) -> list[dict[str, Any]]:
    """Return the live attribute dicts and param groups of the optimizer and of those that it wraps."""
    return [space for each in nested(optimizer) for space in (vars(each), *each.param_groups)]


def entries(namespace: dict[str, Any]) -> dict[str, Any]:
    """Return a namespace without bookkeeping and hooks."""
    return {
        key: value
        for key, value in sorted(namespace.items())
        if key not in BOOKKEEPING and not (key.startswith("_optimizer_") and key.endswith("_hooks"))
    }


def is_scalar(value: Any) -> bool:
    """Return True for None, a number, a string, or a tuple of those."""
    if type(value) is tuple:
        return all(map(is_scalar, value))
    return value is None or type(value) in (bool, int, float, str) or isinstance(value, np.floating | np.integer)


def scalars(optimizer: Optimizer) -> list[dict[str, Any]]:
    """Return the scalars of each namespace as Python values. A learning rate counts even if it is a tensor."""
    ids = set(map(id, parameters_of(optimizer)))  # they mean nothing to another worker
    return [
        {
            key: _python(value)
            for key, value in entries(space).items()
            if is_tensor_lr(key, value)
            or (is_scalar(value) and ids.isdisjoint(value if type(value) is tuple else [value]))
        }
        for space in namespaces(optimizer)
    ]


def settings(optimizer: Optimizer) -> list[dict[str, Any]]:
    """Return the `scalars` that the optimizer itself has never written."""
    running = usage(optimizer).running
    return [
        {key: value for key, value in space.items() if (index, key) not in running}
        for index, space in enumerate(scalars(optimizer))
    ]


def is_tensor_lr(key: str, value: Any) -> bool:
    """Return True for a learning rate that is held in a tensor."""
    return key in ("lr", "initial_lr") and isinstance(value, Tensor) and value.numel() == 1


def _python(value: Any) -> Any:
    if isinstance(value, tuple):
        return tuple(map(_python, value))
    return value.item() if isinstance(value, Tensor | np.generic) else value


@contextmanager
def recording(optimizer: Optimizer) -> Iterator[None]:
    """Record the scalars that change within this block as running values."""
    before = scalars(optimizer)
    yield
    for index, now in enumerate(scalars(optimizer)):
        old = before[index] if index < len(before) else {}
        usage(optimizer).running |= {(index, key) for key in now if key not in old or old[key] != now[key]}


def set_mode(optimizer: Any, evaluating: bool) -> None:
    """Call the optimizer's `eval()` or `train()`."""
    with recording(optimizer):
        (optimizer.eval if evaluating else optimizer.train)()
    usage(optimizer).is_evaluating = evaluating
