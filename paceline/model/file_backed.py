"""Build a model in temporary files, whose pages the system can evict, so that it may exceed the host's memory."""

import os
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

import torch
from torch import nn
from torch.nn.modules.module import register_module_parameter_registration_hook

from paceline.errors import SaveError
from paceline.model import scratch
from paceline.model.passes import quantized
from paceline.utils.log import notice
from paceline.utils.torch_private import address_of, storage_use_count

SEQUENTIAL_LOAD = "HF_DEACTIVATE_ASYNC_LOAD"
"""Without this variable, the threads of `from_pretrained` cast most of a model before it is assigned."""


@contextmanager
def file_backed_parameters() -> Iterator[None]:
    """Build a model that is too large for memory, by keeping the parameters created in this block in temporary files.

    Unlike on the meta device, initialization, tied weights, buffers and `load_state_dict` work as usual. With
    `parallel`, `Worker.prepare` then copies only each rank's share into memory. The files are in `TMPDIR`, and vanish
    with their tensors.

    Raises:
        SaveError: The temporary folder has no space for a parameter.

    >>> with file_backed_parameters():
    ...     model = nn.Linear(1024, 1024)
    """
    with _watching(_move_to_file):
        yield


@contextmanager
def file_backed_beyond(limit_bytes: float) -> Iterator[None]:
    """Like `file_backed_parameters`, but only once the new parameters take more than `limit_bytes`."""
    with _watching(_Overflow(limit_bytes).add):
        yield


class _Overflow:
    """The script has not asked for files, so this moves a parameter only when no other tensor shares its memory."""

    def __init__(self, limit_bytes: float) -> None:
        self._limit_bytes = limit_bytes
        self._counted_bytes = 0
        self._parameters = weakref.WeakValueDictionary[int, nn.Parameter]()

    def add(self, parameter: nn.Parameter) -> None:
        self._parameters[id(parameter)] = parameter
        self._counted_bytes += parameter.nbytes
        if self._counted_bytes <= self._limit_bytes:
            return
        private = [each for each in self._parameters.values() if _is_movable(each)]
        self._counted_bytes = sum(each.nbytes for each in private)
        if self._counted_bytes <= self._limit_bytes:  # The script has dropped a model.
            return
        notice("the model is large for this machine's memory, so it is built in temporary files")
        self._limit_bytes = 0
        try:
            for each in private:
                is_alone = quantized.is_quantized(each) or _users(each) == _users(torch.empty(1, device="cpu"))
                if is_alone and each.is_contiguous():
                    _move_to_file(each)
                    del self._parameters[id(each)]
        except SaveError as error:
            notice(f"the rest of the model stays in memory: {error.what}; {error.fix}")
            self._limit_bytes = float("inf")


@contextmanager
def _watching(on_parameter: Callable[[nn.Parameter], None]) -> Iterator[None]:
    thread = threading.get_ident()

    def hook(module: nn.Module, name: str, parameter: nn.Parameter) -> None:
        if threading.get_ident() == thread and _is_movable(parameter):
            on_parameter(parameter)

    with register_module_parameter_registration_hook(hook), ExitStack() as undo:
        if SEQUENTIAL_LOAD not in os.environ:
            os.environ[SEQUENTIAL_LOAD] = "1"
            undo.callback(os.environ.pop, SEQUENTIAL_LOAD, None)
        yield


def _is_movable(parameter: nn.Parameter) -> bool:
    """Return whether this is a large parameter of a known kind that is not mapped yet."""
    is_known = type(parameter) is nn.Parameter or quantized.is_quantized(parameter)
    is_dense = is_known and parameter.is_cpu and parameter.layout is torch.strided
    return is_dense and parameter.nbytes >= scratch.MIN_FILE_BYTES and parameter.untyped_storage().resizable()


def _users(tensor: torch.Tensor) -> int:
    return int(storage_use_count(address_of(tensor.untyped_storage())))


def _move_to_file(parameter: nn.Parameter) -> None:
    parameter.data = scratch.evict(scratch.empty(parameter.shape, parameter.dtype).copy_(parameter.data))
    if quantized.is_quantized(parameter) and (second := getattr(parameter, "CB", None)) is not None:
        second.data = parameter.data
