"""Make a model's forward pass wait, layer by layer, for weights that are still arriving from the parameter servers.

With `overlap = "full"`, `optimizer.step()` returns before the new weights are loaded. They come in *chunks*, each of
which holds slices of one or more tensors. `Puller` in `pull.py` loads them, and calls `install_weight_hooks` once.
A forward pass then waits at these points, and a wait for chunks that are loaded returns at once:

1. At the start of the model: for the buffers, and for the parameters of modules that have never been called. In the
   first pass, that is everything. Later passes wait here only for modules that the model does not call.
2. Before a module is called, or one of its parameters is read: for that module's own parameters.
3. At the end of the model: for all remaining chunks.
"""

import functools
from collections import OrderedDict
from collections.abc import Callable
from typing import Any

from torch import nn

from paceline.model.replica.cpu import Replica
from paceline.utils.torch_private import (
    forward_hooks,
    forward_pre_hooks,
    own_parameters,
    set_forward_hooks,
    set_forward_pre_hooks,
    set_own_parameters,
)


def install_weight_hooks(
    model: nn.Module, replica: Replica, wait_for: Callable[[set[int]], None], wait_for_all: Callable[[], None]
) -> None:
    """Install the waits.

    Args:
        model: The model, or a ModuleList of the script's models.
        replica: The same model, seen as chunks. It knows parameters and chunks by their indices.
        wait_for: Blocks until the chunks with these indices are loaded.
        wait_for_all: Blocks until all chunks are loaded.
    """
    tensor_count = len(replica.spec.tensors)
    tensor_by_id = {id(replica.parameter(tensor)): tensor for tensor in range(tensor_count)}
    buffer_chunks: set[int] = set()
    chunks_by_tensor: dict[int, set[int]] = {}
    for chunk in replica.layout.chunks:
        if chunk.kind == "buffer":
            buffer_chunks.add(chunk.index)
            continue
        for span in chunk.slices:
            chunks_by_tensor.setdefault(span.tensor, set()).add(chunk.index)

    uncalled_tensors = set(chunks_by_tensor)  # Each module removes its own when it is called.

    def before_root() -> None:
        wait_for(buffer_chunks.union(*(chunks_by_tensor[tensor] for tensor in uncalled_tensors)))

    def before_module(tensors: set[int], chunks: set[int]) -> None:
        uncalled_tensors.difference_update(tensors)
        wait_for(chunks)

    roots = list(model) if isinstance(model, nn.ModuleList) else [model]
    for module in model.modules():
        tensors = {tensor_by_id[id(parameter)] for parameter in module.parameters(recurse=False)}
        if not tensors and module not in roots:  # Even a root without parameters needs `PicklableHooks`.
            continue
        chunks = set().union(*(chunks_by_tensor[tensor] for tensor in tensors))
        set_forward_pre_hooks(module, PicklableHooks(forward_pre_hooks(module)))
        module.register_forward_pre_hook(WaitHook(functools.partial(before_module, tensors, chunks)))
        set_own_parameters(module, AwaitedParameters(own_parameters(module), functools.partial(wait_for, chunks)))

    for root in roots:
        root.register_forward_pre_hook(WaitHook(before_root), prepend=True)
        set_forward_hooks(root, PicklableHooks(forward_hooks(root)))
        root.register_forward_hook(WaitHook(wait_for_all))


class AwaitedParameters(dict[str, "nn.Parameter | None"]):
    """Replaces `module._parameters`, so that reading a parameter waits for its new weights.

    A forward hook is not enough, because a script or another module can read `module.weight` without calling `module`.
    Copies and pickles of the model get a plain dictionary.
    """

    def __init__(self, inner: dict[str, nn.Parameter | None], wait: Callable[[], None]) -> None:
        super().__init__(inner)
        self._wait = wait

    def __getitem__(self, name: str) -> nn.Parameter | None:
        self._wait()
        return super().__getitem__(name)

    def items(self) -> Any:
        self._wait()
        return super().items()

    def values(self) -> Any:
        self._wait()
        return super().values()

    def __reduce__(self) -> Any:
        return dict, (dict(self.items()),)


class PicklableHooks(OrderedDict[int, Any]):
    """Replaces a module's hook dictionary. Copies and pickles of it omit each `WaitHook`, which refers to the run."""

    def __reduce__(self) -> Any:
        others = [(key, hook) for key, hook in self.items() if not isinstance(hook, WaitHook)]
        return OrderedDict, (others,)


class WaitHook:
    """A hook that calls `wait` and changes nothing."""

    def __init__(self, wait: Callable[[], None]) -> None:
        self._wait = wait

    def __call__(self, *_: Any) -> None:
        self._wait()
