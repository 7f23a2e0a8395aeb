"""Defer the weight gradients of linear layers and embeddings, so that they fill a stage's idle time.

Another stage waits only for the gradient of a layer's input, which is about half of its backward pass. Each weight
receives its terms in the order of the backward passes, whenever they are computed, so timing cannot change the result.
A layer with hooks, a subclass, a shared weight or autocast computes its gradient as usual.
"""

import contextlib
import copy
import functools
import math
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional

from paceline.errors import ModelError
from paceline.model.passes.forward_wrapper import ForwardWrapper
from paceline.model.tensor_bytes import is_own_hook
from paceline.split.leaves import accumulation_hooks
from paceline.utils.torch_private import (
    backward_hooks,
    backward_pre_hooks,
    base_or_self,
    is_checkpoint_valid,
    mkl_packed_linear,
    post_accumulate_grad_hooks,
    version_of,
)

MIN_ELEMENTS = 2**17
MIN_WIDTH = 128
"""MKL pads a narrower weight to many times its size."""

ROWS = range(16, 257)
"""The sizes of a micro-batch, in tokens, at which a layout repays its cost."""

PAGE_ELEMENTS = 1024
PADDING = 16

MEMORY_FACTOR = 5
"""A packed weight reserves up to this many times its size, although it touches little more than that size."""

Product = Callable[[Tensor, Tensor | None], Tensor]


class Term(NamedTuple):
    """One micro-batch's part of a weight's gradient: `left.T @ right`, or for an embedding, `right` at rows `left`."""

    weight: Tensor
    left: Tensor
    right: Tensor
    versions: tuple[int, int]

    @property
    def nbytes(self) -> int:
        return self.left.nbytes + self.right.nbytes


class WeightGradients:
    """Wraps the plain layers among `modules`. Call `finish` after the last backward pass.

    Args:
        modules: Each with its own class, which the interception of a unit hides.
        may_defer: Returns whether this rank alone holds a weight, and no hook but the pipeline's watches it.

    Attributes:
        limit_bytes: The most memory that waiting terms may hold.
        layouts: Speeds up the products of the wrapped layers.
    """

    def __init__(self, modules: Mapping[nn.Module, type], may_defer: Callable[[Tensor], bool]) -> None:
        self.limit_bytes = math.inf
        self.layouts = WeightLayouts()
        self.is_active = self.is_collecting = False
        self.excluded: Collection[Tensor] = ()
        self._may_defer = may_defer
        self._products: dict[Tensor, deque[Term]] = {}
        self._lookups: list[Term] = []
        self._bytes = 0
        self._changed: dict[Tensor, None] = {}
        for module, kind in modules.items():
            if "forward" not in vars(module) and (wrapper := _wrapper_of(kind)) is not None:
                wrapper(module, self)

    @contextlib.contextmanager
    def deferring(self, is_backward: bool, excluded: Collection[Tensor] = ()) -> Iterator[None]:
        """Run a stage's pass. Linear layers compute the gradients of the `excluded` weights at once."""
        self.is_active = True
        self.is_collecting = is_backward
        self.excluded = excluded
        try:
            yield
        finally:
            self.is_active = False
            self.is_collecting = False
            self.excluded = ()

    def can_defer(self, module: nn.Module, inputs: Any) -> bool:
        """Return whether deferring this call is exact."""
        if not (self.is_active and torch.is_grad_enabled()) or torch.compiler.is_compiling():
            return False
        weight = module.weight
        return (
            type(weight) is nn.Parameter
            and type(inputs) is Tensor
            and weight.requires_grad
            and weight.is_floating_point()
            and inputs.layout is torch.strided
            and not inputs.is_nested
            and not torch.is_autocast_enabled(weight.device.type)
            and not (backward_hooks(module) or backward_pre_hooks(module))
            and all(map(is_own_hook, (post_accumulate_grad_hooks(weight) or {}).values()))
            and self._may_defer(weight)
        )

    def add_product(self, weight: Tensor, left: Tensor, right: Tensor) -> None:
        term = Term(weight, left, right, (version_of(left), version_of(right)))
        self._products.setdefault(weight, deque()).append(term)
        self._bytes += term.nbytes
        while self._bytes > self.limit_bytes and (
            due := [each for each in self._products if each not in self.excluded]
        ):
            self.compute_one(due[0])

    def add_lookup(self, weight: Tensor, rows: Tensor, gradients: Tensor) -> None:
        """These terms are small, and come last, so that an embedding may share its weight with a later stage."""
        self._lookups.append(Term(weight, rows, gradients, (version_of(rows), version_of(gradients))))

    @property
    def has_work(self) -> bool:
        return bool(self._products)

    def compute_one(self, weight: Tensor | None = None) -> None:
        """Add a linear layer's oldest term. By default, stay with one weight, whose gradient is then in the cache."""
        terms = self._products[weight := next(iter(self._products)) if weight is None else weight]
        term = terms.popleft()
        if not terms:
            del self._products[weight]
        self._bytes -= term.nbytes
        with self._adding(term):
            if weight.grad is None:
                weight.grad = torch.mm(term.left.T, term.right, out=torch.empty_like(weight))
            else:
                weight.grad.addmm_(term.left.T, term.right)

    def before_gradient(self, weight: Tensor) -> None:
        """Catch up before autograd adds a term of its own to a weight, which other code has used too."""
        while weight not in self.excluded and weight in self._products:
            self.compute_one(weight)

    def finish(self) -> None:
        """Compute all waiting terms, and report each gradient to paceline's hooks."""
        while self._products:
            self.compute_one()
        lookups = self._lookups
        self._lookups = []
        for term in lookups:
            with self._adding(term) as weight:
                weight.grad = torch.zeros_like(weight) if weight.grad is None else weight.grad
                if weight.is_cpu:  # Each device has another operation that adds in a fixed order.
                    weight.grad.index_add_(0, term.left, term.right)
                else:
                    weight.grad.index_put_((term.left,), term.right, accumulate=True)
        changed = self._changed
        self._changed = {}
        for weight in changed:
            for hook in accumulation_hooks(weight):
                hook(weight)

    def discard(self) -> None:
        """Drop the terms of a pass that has failed."""
        self._products.clear()
        self._lookups = []
        self._changed = {}
        self._bytes = 0

    @contextlib.contextmanager
    def _adding(self, term: Term) -> Iterator[Tensor]:
        if (version_of(term.left), version_of(term.right)) != term.versions:
            raise ModelError(
                "a backward function changed a layer's input or gradient in place, before its weight gradient",
                "clone the tensor in that function before changing it",
            )
        self._changed[term.weight] = None
        if term.weight.grad is not None and term.weight.grad.is_sparse:
            term.weight.grad = term.weight.grad.to_dense()
        with torch.no_grad(), torch.autocast(term.weight.device.type, enabled=False):
            yield term.weight


class _Deferring(ForwardWrapper):
    def __init__(self, module: nn.Module, gradients: WeightGradients) -> None:
        super().__init__(module)
        self._gradients = gradients

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        return copy.deepcopy(self.__wrapped__, memo)


class _DeferringLinear(_Deferring):
    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        if len(args) != 1 or kwargs or not self._gradients.can_defer(self.module, args[0]) or not args[0].numel():
            return self.__wrapped__(*args, **kwargs)
        inputs = args[0]
        module = self.module
        rows = inputs.reshape(-1, inputs.shape[-1])  # The product must be no view, so that it can be changed in place.
        product = _Product.apply(rows, module.weight, module.bias, isinstance(module, nn.Linear), self._gradients)
        return product.view(*inputs.shape[:-1], -1)


class _DeferringEmbedding(_Deferring):
    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        module = self.module
        is_plain = not (module.sparse or module.scale_grad_by_freq or module.max_norm is not None)
        if len(args) != 1 or kwargs or not is_plain or not self._gradients.can_defer(module, args[0]):
            return self.__wrapped__(*args, **kwargs)
        output = _Lookup.apply(args[0].reshape(-1), module.weight, module.padding_idx, self._gradients)
        return output.view(*args[0].shape, output.shape[1])


def _wrapper_of(kind: type) -> type[_Deferring] | None:
    is_gpt2_linear = (kind.__module__, kind.__name__) == ("transformers.pytorch_utils", "Conv1D")
    if kind is nn.Linear or is_gpt2_linear:
        return _DeferringLinear
    return _DeferringEmbedding if kind is nn.Embedding else None


class _Product(torch.autograd.Function):
    """`rows @ weight + bias`, where `nn.Linear` stores the weight transposed."""

    @staticmethod
    def forward(
        ctx: Any, rows: Tensor, weight: Tensor, bias: Tensor | None, is_transposed: bool, gradients: WeightGradients
    ) -> Tensor:
        ctx.save_for_backward(rows, weight)
        ctx.weight = weight
        ctx.is_transposed = is_transposed
        ctx.gradients = gradients
        return gradients.layouts.multiply(rows, weight.T if is_transposed else weight, bias)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        (rows, weight) = ctx.saved_tensors
        gradients = ctx.gradients
        matrix = weight if ctx.is_transposed else weight.T
        of_rows = gradients.layouts.multiply(gradient, matrix) if ctx.needs_input_grad[0] else None
        of_bias = gradient.sum(0) if ctx.needs_input_grad[2] else None
        if base_or_self(rows).is_leaf:
            rows = rows.clone()  # It may be a buffer or a weight, which the script can write before the term is due.
        left, right = (gradient, rows) if ctx.is_transposed else (rows, gradient)
        if not ctx.weight.requires_grad:  # It has been frozen since the forward pass.
            return of_rows, None, of_bias, None, None
        if not _is_stage_backward(gradients) or ctx.weight in gradients.excluded:
            return of_rows, left.T @ right, of_bias, None, None
        gradients.add_product(ctx.weight, left.detach(), right.detach())
        return of_rows, None, of_bias, None, None


class _Lookup(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, ids: Tensor, weight: Tensor, padding: int | None, gradients: WeightGradients) -> Tensor:
        ctx.save_for_backward(ids)
        ctx.weight = weight
        ctx.padding = padding
        ctx.gradients = gradients
        return functional.embedding(ids, weight)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        if not ctx.weight.requires_grad:
            return None, None, None, None
        ids = ctx.saved_tensors[0].to(torch.long, copy=True)  # They may be a buffer that the script overwrites.
        if ctx.padding is not None:
            gradient = gradient.masked_fill((ids == ctx.padding)[:, None], 0)
        if not _is_stage_backward(ctx.gradients):
            return None, torch.zeros_like(ctx.weight).index_add(0, ids, gradient), None, None
        ctx.gradients.add_lookup(ctx.weight, ids, gradient)
        return None, None, None, None


def _is_stage_backward(gradients: WeightGradients) -> bool:
    """Tell the schedule's backward pass from the model's own call of `torch.autograd.grad`."""
    return gradients.is_collecting and not torch.is_grad_enabled() and is_checkpoint_valid()


class WeightLayouts:
    """Rearranges each weight once per step, so that a CPU multiplies small micro-batches as fast as a whole batch.

    MKL otherwise packs a weight anew for every product, and is slow on rows whose length is a multiple of a memory
    page. A layout is used only where a trial has given the same bits as the plain product, so it never changes a
    result. Call `clear` before the weights can change.
    """

    def __init__(self) -> None:
        self.is_enabled = False
        self._products: dict[tuple[int, int, bool], Product] = {}

    def multiply(self, rows: Tensor, matrix: Tensor, bias: Tensor | None = None) -> Tensor:
        """Return `rows @ matrix + bias`, where `matrix` is a weight or its transpose."""
        if not self.is_enabled or torch.is_grad_enabled() or not _may_gain(rows, matrix, bias):
            return _plain(matrix)(rows, bias)
        key = matrix.data_ptr(), len(rows), matrix.is_contiguous()
        if key not in self._products:
            trial = len(rows), tuple(matrix.shape), matrix.is_contiguous(), bias is not None, torch.get_num_threads()
            self._products[key] = _rearranged(matrix, len(rows)) if _is_exact(*trial) else _plain(matrix)
        return self._products[key](rows, bias)

    def clear(self) -> None:
        self._products.clear()


def packed_bytes(unit: nn.Module) -> int:
    """Return the memory that the layouts of a unit's weights touch, for the forward and the backward pass."""
    layers = (each for each in unit.modules() if isinstance(vars(each).get("forward"), _DeferringLinear))
    weights = (each for layer in layers for each in layer.parameters() if each.ndim == 2 and each.requires_grad)
    large = (each for each in weights if each.is_cpu and each.dtype is torch.float32 and _is_large(each))
    if not torch.backends.mkl.is_available() or torch.is_autocast_enabled("cpu"):
        return 0
    return sum(each.nbytes * (1 + (each.shape[1] % PAGE_ELEMENTS == 0)) for each in large)


def _is_large(matrix: Tensor) -> bool:
    return matrix.numel() >= MIN_ELEMENTS and min(matrix.shape) >= MIN_WIDTH


def _may_gain(rows: Tensor, matrix: Tensor, bias: Tensor | None) -> bool:
    is_plain = matrix.is_cpu and all(each.dtype is torch.float32 for each in (rows, matrix, bias) if each is not None)
    if not (is_plain and rows.is_contiguous() and len(rows) in ROWS and _is_large(matrix)):
        return False
    return matrix.shape[1] % PAGE_ELEMENTS == 0 if matrix.is_contiguous() else matrix.T.is_contiguous()


def _plain(matrix: Tensor) -> Product:
    return lambda rows, bias: functional.linear(rows, matrix.T, bias)


def _rearranged(matrix: Tensor, count: int) -> Product:
    if matrix.is_contiguous():
        return _plain(matrix.new_empty(len(matrix), matrix.shape[1] + PADDING)[:, :-PADDING].copy_(matrix))
    return mkl_packed_linear(matrix.T, count)


@functools.cache
def _is_exact(count: int, shape: tuple[int, int], is_contiguous: bool, has_bias: bool, _threads: int) -> bool:
    """Compare both products on random numbers. Return False if this build of PyTorch has no MKL."""
    if not torch.backends.mkl.is_available():
        return False
    draw = functools.partial(torch.rand, generator=torch.Generator().manual_seed(0), dtype=torch.float32, device="cpu")
    rows = draw(count, shape[0])
    bias = draw(shape[1]) if has_bias else None
    matrix = draw(shape) if is_contiguous else draw(shape[::-1]).T
    try:
        return _rearranged(matrix, count)(rows, bias).equal(_plain(matrix)(rows, bias))
    except AttributeError, RuntimeError:  # These operators are not part of PyTorch's public interface.
        return False
