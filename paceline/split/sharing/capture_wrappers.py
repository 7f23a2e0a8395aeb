"""Follow the outputs that Transformers collects before version 5.2, such as hidden states.

Those versions have no hooks for them. A model wraps the `forward` of its layers for the duration of one call.
"""

import contextlib
import sys
from collections.abc import Iterable, Iterator
from types import CellType, FunctionType
from typing import Any

from torch import nn

from paceline.errors import ModelError
from paceline.split.sharing.dataflow import WITHOUT_STAGES

WRAPPER = "make_capture_wrapper.<locals>.wrapped_forward"


def _are_used() -> bool:
    return "transformers.modeling_utils" in sys.modules and "transformers.utils.output_capturing" not in sys.modules


def _closures(module: nn.Module) -> list[dict[str, CellType]]:
    """Return the variables of each wrapper of a module, the outermost first."""
    found = []
    forward = vars(module).get("forward")
    while isinstance(forward, FunctionType) and forward.__code__.co_qualname.endswith(WRAPPER):
        found.append(dict(zip(forward.__code__.co_freevars, forward.__closure__ or (), strict=True)))
        forward = found[-1]["orig_forward"].cell_contents
    return found


def record(block: nn.Module, args: tuple[Any, ...], output: Any) -> None:
    """Run a block's wrappers on its known output. Raises ModelError if they collect from inside the block."""
    if not _are_used():
        return
    if inner := [each for module in block.modules() if module is not block for each in _closures(module)]:
        what = f"output_{inner[0]['key'].cell_contents}=True collects tensors from inside the blocks of a pipeline"
        raise ModelError(f"{what}, which needs transformers 5.2 or later", f"upgrade it, or {WITHOUT_STAGES}")
    if closures := _closures(block):
        cell = closures[-1]["orig_forward"]
        forward = cell.cell_contents
        cell.cell_contents = lambda *_: output
        try:
            block.forward(*args)
        finally:
            cell.cell_contents = forward


@contextlib.contextmanager
def removed_afterwards(modules: Iterable[nn.Module]) -> Iterator[None]:
    """Remove the wrappers that a model leaves behind if an exception ends its call, as at the end of a stage."""
    try:
        yield
    finally:
        _remove(modules)


def _remove(modules: Iterable[nn.Module]) -> None:
    for module in modules if _are_used() else ():
        if closures := _closures(module):
            vars(module)["forward"] = closures[-1]["orig_forward"].cell_contents


@contextlib.contextmanager
def suspended(modules: Iterable[nn.Module]) -> Iterator[None]:
    """Let the modules run without their wrappers in this block."""
    wrappers = {module: module.forward for module in modules if _closures(module)} if _are_used() else {}
    _remove(wrappers)
    try:
        yield
    finally:
        for module, wrapper in wrappers.items():
            vars(module)["forward"] = wrapper
