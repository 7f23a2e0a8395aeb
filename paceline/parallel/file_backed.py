"""Build a model in temporary files, whose pages the system can evict, so that it may exceed the host's memory."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import torch
from torch import nn
from torch.nn.modules.module import register_module_parameter_registration_hook

from paceline.model import scratch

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
    thread = threading.get_ident()

    def move(module: nn.Module, name: str, parameter: nn.Parameter) -> None:
        is_plain = type(parameter) is nn.Parameter and parameter.is_cpu and parameter.layout is torch.strided
        if threading.get_ident() != thread or not is_plain or parameter.nbytes < scratch.MIN_FILE_BYTES:
            return
        if parameter.untyped_storage().resizable():  # it is not mapped yet
            parameter.data = scratch.evict(scratch.empty(parameter.shape, parameter.dtype).copy_(parameter.detach()))

    with register_module_parameter_registration_hook(move), ExitStack() as undo:
        if SEQUENTIAL_LOAD not in os.environ:
            os.environ[SEQUENTIAL_LOAD] = "1"
            undo.callback(os.environ.pop, SEQUENTIAL_LOAD, None)
        yield
