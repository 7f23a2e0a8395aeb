"""Observe a forward pass: which PyTorch functions it calls, and what each of its means divides by."""

from collections import Counter
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from paceline.model.tensor_bytes import is_own_hook
from paceline.utils.torch_private import are_functorch_transforms_active, pad_packed_sequence, version_or_zero

CLASS_LOSSES = {functional.cross_entropy, functional.nll_loss}
ELEMENT_MEANS = {
    *(torch.mean, Tensor.mean, functional.mse_loss, functional.l1_loss, functional.smooth_l1_loss),
    *(functional.huber_loss, functional.binary_cross_entropy, functional.binary_cross_entropy_with_logits),
    functional.kl_div,
}
SUMS = {torch.sum, Tensor.sum}
CLAMPS = {torch.clamp, Tensor.clamp, Tensor.clamp_min}
QUOTIENTS = {torch.div, Tensor.div, Tensor.div_, Tensor.__truediv__}
PRODUCTS = {torch.mul, Tensor.mul, Tensor.mul_, Tensor.__mul__, Tensor.__rmul__}
SIGNS = {torch.add: 1, Tensor.add: 1, Tensor.add_: 1, torch.sub: -1, Tensor.sub: -1, Tensor.sub_: -1}
CASTS = {Tensor.to, Tensor.float, Tensor.clone, Tensor.mean, torch.mean}
CONDITIONS = {Tensor.__bool__, Tensor.item, Tensor.is_nonzero, Tensor.equal, torch.equal, torch.allclose}


class Term(NamedTuple):
    """`factor` times a mean over `size` things, or over a number proportional to that."""

    mean: Tensor
    size: Tensor | float
    factor: float = 1.0


class PassObserver(TorchFunctionMode):
    """Follows PyTorch's mean losses, `mean()` and quotients of two sums, through casts, sums and constant factors.

    Attributes:
        calls: How often the pass has called each function.
        backward_coupling: Why the backward pass may combine the rows of the batch, if there is a reason.
        reads: The values of the conditions that it has tested, and the lengths to which it has unpacked sequences.

    >>> with PassObserver() as observer:
    ...     loss = functional.cross_entropy(torch.zeros(3, 2), torch.tensor([0, -100, 1])) / 2 - torch.ones(5).mean()
    >>> [(int(term.size), term.factor) for term in observer.terms(loss)], observer.terms(loss + 1)
    ([(2, 0.5), (5, -1.0)], [])
    """

    def __init__(self) -> None:
        super().__init__()
        self.calls: Counter[object] = Counter()
        self.reads: list[int] = []
        self.backward_coupling = ""
        self._known: dict[int, tuple[Tensor, int, list[Term]]] = {}
        """By id, each sum of means, its version and its terms. Keeping the tensor keeps its id unique."""
        self._sums: dict[int, tuple[Tensor, Tensor]] = {}
        """By id, each sum that may be a divisor, and its value before any clamp."""

    def terms(self, value: Any) -> list[Term]:
        """Return the means of which `value` is the sum, or nothing if it is anything else."""
        tensor, version, terms = self._known.get(id(value), (None, 0, []))
        return terms if tensor is not None and _version(tensor) == version else []

    def copied_terms(self, value: Any) -> list[Term]:
        """Return `terms` with plain numbers as sizes, and without a reference to any tensor of the pass."""
        return [Term(each.mean.clone(), float(each.size), each.factor) for each in self.terms(value)]

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        # The bookkeeping would break the graph of a compiled function, so its calls and its means stay unseen.
        if torch.compiler.is_compiling() and not _must_be_seen(func, kwargs or {}):
            return func(*args, **(kwargs or {}))
        self.calls[getattr(func, "__self__", func)] += 1  # A property's getter is a new object each time.
        operands = [self.terms(each) for each in args[:2]] if self._known else [[], []]
        result = func(*args, **(kwargs := kwargs or {}))
        if func in CONDITIONS and isinstance(result, bool):
            self.reads.append(result)
        elif func is Tensor.register_hook and args[0].grad_fn is not None and not is_own_hook(args[-1]):
            self.backward_coupling = "the forward pass registers a gradient hook, which must see the whole batch"
        elif func is functional.embedding and kwargs.get("scale_grad_by_freq") and result.requires_grad:
            self.backward_coupling = "an embedding scales its gradient by the frequencies in the batch"
        elif func is pad_packed_sequence:
            self.reads.append(result[0].numel() // len(result[1]))
        if type(result) is not Tensor or result.ndim or not args or are_functorch_transforms_active():
            return result
        if any(operands):
            terms = _combined(func, args, operands) if not kwargs or func in CASTS else []
        else:
            count = self._count(func, args, kwargs)
            terms = [] if count is None else [Term(result.clone(), count)]  # The script may add to it in place.
        if terms:
            self._known[id(result)] = result, _version(result), terms
        elif func in SUMS:
            self._sums[id(result)] = result, result
        elif func in CLAMPS and id(args[0]) in self._sums and _is_floor(args, kwargs):
            self._sums[id(result)] = result, self._sums[id(args[0])][1]
        return result

    def _count(self, func: Any, args: Any, kwargs: dict[str, Any]) -> Tensor | int | None:
        if func in QUOTIENTS:
            is_ratio = len(args) == 2 and id(args[1]) in self._sums and not args[1].requires_grad and not kwargs
            return self._sums[id(args[1])][1] if is_ratio else None
        if kwargs.get("reduction") == "sum":
            return None
        if func in CLASS_LOSSES and not args[1].is_floating_point():
            is_counted = args[1] != kwargs["ignore_index"]
            weight = kwargs["weight"]
            count: Tensor = is_counted.sum() if weight is None else weight[args[1][is_counted]].sum()
            return count
        is_weighted = kwargs.get("weight") is not None and func in (functional.mse_loss, functional.l1_loss)
        return args[0].numel() if (func in ELEMENT_MEANS or func in CLASS_LOSSES) and not is_weighted else None


def _must_be_seen(func: Any, kwargs: dict[str, Any]) -> bool:
    """Return whether a call may couple the rows, or steer the code."""
    names = "register_hook", "__bool__", "_pad_packed_sequence"
    return getattr(func, "__name__", "") in names or bool(kwargs.get("scale_grad_by_freq"))


def _combined(func: Any, args: Any, operands: list[list[Term]]) -> list[Term]:
    """Return the terms of an operation's result, if it is linear in the terms of its operands."""

    def scaled(terms: list[Term], factor: float) -> list[Term]:
        return [term._replace(factor=term.factor * factor) for term in terms]

    number = args[1] if len(args) == 2 and isinstance(args[1], int | float) else None
    if func in CASTS or (func in SIGNS and number == 0):
        return operands[0]
    if func in SIGNS and all(operands):
        return operands[0] + scaled(operands[1], SIGNS[func])
    if func in (torch.neg, Tensor.neg):
        return scaled(operands[0], -1)
    if number is not None and (func in PRODUCTS or (func in QUOTIENTS and number)):
        return scaled(operands[0], number if func in PRODUCTS else 1 / number)
    return []


def _is_floor(args: Any, kwargs: dict[str, Any]) -> bool:
    """Return whether a clamp only keeps a count of nothing from being a divisor."""
    limits = [*args[1:], *kwargs.values()]
    return len(limits) == 1 and "max" not in kwargs and isinstance(limits[0], int | float) and 0 < limits[0] <= 1


def _version(tensor: Tensor) -> int:
    return version_or_zero(tensor)
