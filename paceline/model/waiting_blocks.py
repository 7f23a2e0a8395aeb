"""Keep the blocks of a model on the host until it is split, because the device may lack the room for all of them.

Libraries move a model to its device long before training starts. Here, such a move takes only the buffers and the
layers outside the blocks, so that `model.device` is right. A block that is called meanwhile visits the device for
that call. Splitting ends this with `remove_wrappers`, and a model that is never split keeps it.
"""

import contextlib
import functools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from paceline.model import trees
from paceline.model.describe import is_standard
from paceline.model.free_memory import free_bytes
from paceline.model.passes import quantized
from paceline.model.passes.blocks import find_block_lists
from paceline.model.passes.forward_wrapper import ForwardWrapper
from paceline.utils.log import notice
from paceline.utils.torch_private import CONVERT_METHOD, convert_tensors, own_parameters, set_own_parameters

MAX_LOAD = 0.85
"""Weights fit on a device if they take at most this share of its free memory."""

_expected_splits: list[object] = []


@contextlib.contextmanager
def expecting_split() -> Iterator[None]:
    """Tell the code that loads models, and has no worker, that this process is one of several that share a model."""
    _expected_splits.append(None)
    try:
        yield
    finally:
        _expected_splits.pop()


def is_split_expected() -> bool:
    return bool(_expected_splits)


def has_room(device: torch.device, weight_bytes: float) -> bool:
    return device.type == "cpu" or weight_bytes <= MAX_LOAD * free_bytes(device)


def hold_back_if_large(model: nn.Module, device: torch.device) -> bool:
    """Call `hold_back` if the model's weights do not fit on `device`, and return whether that is so."""
    if device.type == "cpu":
        return False
    is_large = not has_room(device, sum(each.nbytes for each in _on_host(model)))
    if is_large:
        hold_back(model, device)
    return is_large


def hold_back(model: nn.Module, device: torch.device) -> None:
    """Let moves of the model to `device` leave out the weights of its blocks."""
    for block in _blocks_to_hold(model, device):
        _WaitingBlock(block, device)


@contextlib.contextmanager
def held_back_until_used(model: nn.Module, device: torch.device) -> Iterator[Callable[[], None]]:
    """Surround the move of a model that fits, so that each block follows only once one of its weights is read.

    A pipeline then need not copy the other stages to the device, and from there to temporary files.

    Yields:
        A function to call shortly before the split. From then on, reading a weight no longer moves its block.
    """
    blocks = [_WaitingBlock(block, device) for block in _blocks_to_hold(model, device)]

    def stop_watching() -> None:
        for block in blocks:
            block.stop_watching()

    yield stop_watching
    for block in blocks:
        block.watch()


@contextlib.contextmanager
def loading_state_on_host(optimizer: torch.optim.Optimizer) -> Iterator[None]:
    """Keep the state that is loaded before a split off the device. PyTorch puts it wherever its parameter is.

    A custom optimizer is left alone, because the split may not find all tensors of its state.
    """
    groups = optimizer.param_groups if is_standard(optimizer) else []
    placed = {each: each.data for group in groups for each in group["params"] if not each.is_cpu}
    try:
        for parameter in placed:
            parameter.data = torch.empty((), dtype=parameter.dtype, device="cpu").expand(parameter.shape)
        yield
    finally:
        for parameter, values in placed.items():
            parameter.data = values


def _on_host(module: nn.Module) -> list[nn.Parameter]:
    return [each for each in module.parameters() if not nn.parameter.is_lazy(each) and each.is_cpu]


def _blocks_to_hold(model: nn.Module, device: torch.device) -> list[nn.Module]:
    # A weight of another type may change as it moves. For example, bitsandbytes quantizes it on the way.
    are_known = all(type(each) is nn.Parameter or quantized.is_quantized(each) for each in model.parameters())
    if device.type == "cpu" or not are_known:
        return []
    first = next(model.parameters(), None)  # Programs read the model's device from this one.
    blocks = dict.fromkeys(block for each in find_block_lists(model) for block in each.values())
    return [
        block
        for block in blocks
        if _on_host(block)
        and all(each is not first for each in block.parameters())
        and not any(
            CONVERT_METHOD in vars(each) or isinstance(each, torch.jit.ScriptModule) for each in block.modules()
        )
    ]


@dataclass
class _Destination:
    """Where a block belongs. A copy of the block, or another library's wrapper, may outlast the wait."""

    device: torch.device
    is_waiting: bool = True


class _WaitingBlock(ForwardWrapper):
    """Keeps a block's weights on the host, except during its calls."""

    def __init__(self, module: nn.Module, device: torch.device) -> None:
        super().__init__(module)
        self._destination = _Destination(device)
        vars(module)[CONVERT_METHOD] = functools.partial(_convert_on_host, module, self._destination)

    @torch.compiler.disable
    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        device = self._destination.device
        weights = _on_host(self.module) if self._destination.is_waiting else []
        is_on_host = {each.device.type for each in trees.tensors((args, kwargs))} == {"cpu"}  # as after model.cpu()
        if not weights or is_on_host:
            return self.__wrapped__(*args, **kwargs)
        notice(
            f"a model that is too large for {device} is called without being split, so each call copies its "
            "layers there one by one, which is slow"
        )
        originals = [each.data for each in weights]
        self._place(weights, originals, device)
        result = self.__wrapped__(*args, **kwargs)
        if not (torch.is_grad_enabled() and trees.differentiable(result)):  # A backward pass would need the weights.
            values = [_current(weight, original) for weight, original in zip(weights, originals, strict=True)]
            self._place(weights, values, torch.device("cpu"))
        return result

    def _place(self, weights: Sequence[Tensor], values: Sequence[Tensor], device: torch.device) -> None:
        with torch.inference_mode(False):
            for weight, value in zip(weights, values, strict=True):
                weight.data = value.to(device)
                if weight.grad is not None:
                    weight.grad.data = weight.grad.to(device)
            quantized.move_to(self.module, device)

    def remove(self) -> None:
        self.stop_watching()
        self._destination.is_waiting = False
        vars(self.module).pop(CONVERT_METHOD, None)
        if vars(self.module).get("forward") is self:
            super().remove()

    def watch(self) -> None:
        """Move the block for good as soon as one of its weights is read."""
        for layer in self.module.modules():
            set_own_parameters(layer, _WatchedParameters(own_parameters(layer), self._arrive))

    def stop_watching(self) -> None:
        for layer in self.module.modules():
            if isinstance(own_parameters(layer), _WatchedParameters):
                set_own_parameters(layer, dict(dict.items(own_parameters(layer))))

    def _arrive(self) -> None:
        self.remove()
        with torch.inference_mode(False):
            self.module.to(self._destination.device)


def _current(weight: Tensor, original: Tensor) -> Tensor:
    """Return a weight's values on the host. The original may map a file, so it stays unless a call has changed them."""
    if quantized.is_quantized(weight):
        return original
    with torch.inference_mode(False):
        values = weight.data.cpu()
    return original if values.dtype == original.dtype and torch.equal(values, original) else values


def _convert_on_host(
    block: nn.Module, destination: _Destination, fn: Callable[[Tensor], Tensor], recurse: bool = True
) -> nn.Module:
    """Stands in for `block._apply`, through which `to` and `cuda` pass. Waiting weights take only the new dtype."""
    waiting = {tensor for each in _on_host(block) for tensor in (each, each.grad)}

    def convert(tensor: Tensor) -> Tensor:
        if tensor not in waiting or not destination.is_waiting:
            return fn(tensor)
        sample = fn(torch.empty(0, dtype=tensor.dtype, device="cpu"))
        return tensor.data.to(sample.dtype) if sample.device.type == destination.device.type else fn(tensor)

    return convert_tensors(block, convert, recurse)


class _WatchedParameters(dict[str, Any]):
    """A module's table of parameters, which reports that one of them is about to be read."""

    def __init__(self, parameters: dict[str, Any], before_read: Callable[[], None]) -> None:
        super().__init__(parameters)
        self._before_read = before_read

    def __getitem__(self, name: str) -> Any:
        self._before_read()
        return super().__getitem__(name)

    def items(self) -> Any:
        self._before_read()
        return super().items()

    def values(self) -> Any:
        self._before_read()
        return super().values()

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (list(self.items()),)
