"""Batch norm over a batch whose rows are in several processes. They exchange a few sums in each direction."""

import contextlib
import functools
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.autograd.function import once_differentiable
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from paceline.utils.torch_private import BatchNormBase

Gather = Callable[[str, Tensor], Sequence[Tensor]]
"""Takes the name of an exchange and a float64 vector on the CPU. Returns every process's vector, in a fixed order."""


class Statistics(NamedTuple):
    """The number of values in each channel, and their mean and biased variance as float64 on the CPU."""

    size: int
    mean: Tensor
    variance: Tensor

    @staticmethod
    def of(values: Tensor) -> Statistics:
        if not values.numel():
            return Statistics(0, *torch.zeros(2, values.shape[1], dtype=torch.float64, device="cpu"))
        found = torch.batch_norm_update_stats(values.detach().to(_precise(values)), None, None, 0.0)
        return Statistics(values.numel() // values.shape[1], *(each.cpu().double() for each in found))

    def pooled(self, gather: Gather) -> Statistics:
        """Return the statistics of all processes' values."""
        own = torch.cat((self.mean.new_tensor([self.size]), self.mean, self.variance))
        rows = torch.stack(tuple(gather(f"batch norm over {len(self.mean)} channels", own)))
        sizes, means, variances = rows.split([1, len(self.mean), len(self.mean)], 1)
        shares = sizes / sizes.sum().clamp_min(1)
        mean = (shares * means).sum(0)
        return Statistics(int(sizes.sum()), mean, (shares * (variances + (means - mean).square())).sum(0))


def all_layers(model: nn.Module) -> list[nn.Module]:
    """Return the model's batch norm layers. Those of timm derive from PyTorch's."""
    return [each for each in model.modules() if isinstance(each, BatchNormBase)]


def training_layers(model: nn.Module) -> list[nn.Module]:
    """Return the layers that now normalize by the batch's statistics."""
    return [each for each in all_layers(model) if each.training or each.running_mean is None]


@contextlib.contextmanager
def replaced(layers: Iterable[nn.Module], function: Callable[..., Tensor]) -> Iterator[None]:
    """Let these layers call `function` in place of `functional.batch_norm`, whenever they use the batch's statistics.

    It gets the arguments of `whole_batch_norm` after `gather`.
    """

    def forward(own: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        with Replacement(function):
            return own(*args, **kwargs)

    earlier = {layer: vars(layer).get("forward") for layer in layers}
    for layer in earlier:
        vars(layer)["forward"] = functools.partial(forward, layer.forward)
    try:
        yield
    finally:
        for layer, own in earlier.items():
            vars(layer).pop("forward", None)
            vars(layer).update({} if own is None else {"forward": own})


class Replacement(TorchFunctionMode):
    """The context in which `replaced` runs a layer."""

    def __init__(self, function: Callable[..., Tensor]) -> None:
        super().__init__()
        self._function = function

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is functional.batch_norm and kwargs["training"]:  # PyTorch passes all options by name.
            return self._function(*args, *(kwargs[name] for name in ("weight", "bias", "momentum", "eps")))
        return func(*args, **(kwargs or {}))


def whole_batch_norm(
    gather: Gather,
    values: Tensor,
    running_mean: Tensor | None,
    running_var: Tensor | None,
    weight: Tensor | None,
    bias: Tensor | None,
    momentum: float,
    eps: float,
    on_second_order: Callable[[], None] | None = None,
) -> Tensor:
    """Normalize this process's rows as a part of the whole batch, and update the running statistics.

    The gradients of `weight` and `bias` are this process's terms. Raises ValueError for one value per channel.

    The gradient cannot be differentiated again. With `on_second_order`, a backward pass that creates a graph calls
    that function instead, and gives a differentiable gradient from this process's rows alone.

    >>> values = torch.randn(4, 3, 5)
    >>> found = whole_batch_norm(lambda _, own: [own], values, None, None, None, None, 0.1, 1e-5)
    >>> torch.allclose(found, functional.batch_norm(values, None, None, training=True), atol=1e-5)
    True
    """
    whole = Statistics.of(values).pooled(gather)
    if whole.size == 1:
        raise ValueError(f"Expected more than 1 value per channel when training, got input size {values.shape}")
    unbiased = whole.variance * whole.size / max(1, whole.size - 1)
    for running, now in ((running_mean, whole.mean), (running_var, unbiased)) if whole.size else ():
        if running is not None:  # As in PyTorch's kernel, an earlier pass that has saved it stays valid.
            running.data.lerp_(now.to(running.dtype).to(running.device), momentum)
    normalized: Tensor = _WholeBatchNorm.apply(values, weight, bias, whole, eps, gather, on_second_order)
    return normalized


def normalize(values: Tensor, weight: Tensor | None, bias: Tensor | None, by: Statistics, eps: float) -> Tensor:
    """Normalize with given statistics, as in evaluation."""
    weight, bias, mean, variance = _operands(values, weight, bias, by.mean, by.variance)
    return torch.batch_norm(values, weight, bias, mean, variance, False, 0.0, eps, torch.backends.cudnn.enabled)


class _WholeBatchNorm(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, values: Tensor, weight: Any, bias: Any, whole: Statistics, eps: float, gather: Gather, on_second: Any
    ) -> Tensor:
        ctx.save_for_backward(values, weight)
        ctx.whole = whole
        ctx.eps = eps
        ctx.gather = gather
        ctx.on_second_order = on_second
        return normalize(values, weight, bias, whole, eps)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        if ctx.on_second_order is not None and torch.is_grad_enabled():
            ctx.on_second_order()
            values, weight = ctx.saved_tensors
            mean, inverse = _operands(values, ctx.whole.mean, (ctx.whole.variance + ctx.eps).rsqrt())
            found = torch.ops.aten.native_batch_norm_backward(
                gradient, values, weight, None, None, mean, inverse, True, ctx.eps, ctx.needs_input_grad[:3]
            )
        else:
            found = _WholeBatchNorm._exchange_backward(ctx, gradient)
        return *found, None, None, None, None

    @staticmethod
    @once_differentiable
    def _exchange_backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        values, weight = ctx.saved_tensors
        size, mean, variance = ctx.whole
        needs = ctx.needs_input_grad
        inverse = (variance + ctx.eps).rsqrt()
        scale = torch.ones_like(mean) if weight is None else weight.cpu().double()
        operands = _operands(values, scale, mean, variance, mean, inverse)
        of_values = None
        own = _operands(values, 0 * mean, 0 * mean)
        if values.numel():  # This takes the statistics for constants.
            _, *own = torch.ops.aten.native_batch_norm_backward(
                gradient, values, *operands, False, ctx.eps, [False, True, True]
            )
        if needs[0]:
            terms = ctx.gather(f"the gradient of batch norm over {len(mean)} channels", torch.cat(own).cpu().double())
            of_weight, of_bias = (torch.stack(tuple(terms)).sum(0) / max(1, size)).chunk(2)
            factor = -scale * inverse * inverse * of_weight
            # Centring the values first keeps a mean that is large against their spread from costing precision.
            correction = Statistics(size, mean, torch.full_like(mean, 1 - ctx.eps))
            of_values = normalize(values, factor, -scale * inverse * of_bias, correction, ctx.eps)
            of_values.addcmul_(gradient, *_operands(values, (scale * inverse).view(-1, *[1] * (values.ndim - 2))))
        return tuple(each if need else None for each, need in zip((of_values, *own), needs, strict=False))


def _operands(values: Tensor, *vectors: Tensor | None) -> list[Any]:
    return [None if each is None else each.to(_precise(values)).to(values.device) for each in vectors]


def _precise(values: Tensor) -> torch.dtype:
    return torch.promote_types(values.dtype, torch.float32)
