"""Let custom kernels and compiled functions take a split model's outputs and weights.

The script gets these as stand-ins: tensor subclasses without memory, which only PyTorch's own operators can use.
"""

import contextlib
import functools
import logging
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from types import CodeType
from typing import Any

from paceline.model import trees
from paceline.model.passes.known_code import is_known_function
from paceline.model.stand_in import StandIn, with_memory
from paceline.train.patches import function_apply
from paceline.utils.torch_private import compiler_error, skip_compiling_frame

logger = logging.getLogger(__name__)

_OWN_CODE = str(Path(__file__).parents[2]) + os.sep


@contextlib.contextmanager
def passing_real_tensors(function_class: Any, name: str) -> Iterator[None]:
    """Patch the base class that `Function.apply` calls, which also covers an earlier `kernel = Kernel.apply`."""
    base = function_class.__base__

    def apply(cls: Any, /, *args: Any, **kwargs: Any) -> Any:
        if any(isinstance(each, StandIn) for each in args) and not is_known_function(cls):
            return _call_with_real_tensors(functools.partial(super(base, cls).apply, **kwargs), args)
        return super(base, cls).apply(*args, **kwargs)

    setattr(base, name, classmethod(apply))
    with function_apply.through_base_class():
        function_apply.replace_earlier_references()
        yield
    delattr(base, name)


def _call_with_real_tensors(function: Callable[..., Any], args: Any) -> Any:
    with contextlib.ExitStack() as stack:
        return function(*(stack.enter_context(with_memory(each)) for each in args))


def skipping_untraceable(compile_frame: Callable[..., Any]) -> Callable[..., Any]:
    """Run a frame eagerly if it fails to compile because of a stand-in or of our hooks, even under `fullgraph=True`."""
    failed_on_stand_ins = set[CodeType]()
    failed_in_own_code = set[CodeType]()

    @functools.wraps(compile_frame)
    def wrapper(self: Any, frame: Any, *args: Any, **kwargs: Any) -> Any:
        code = frame.f_code
        if code in failed_on_stand_ins and _has_stand_in(frame):
            return skip_compiling_frame(skips_callees=True)
        if code in failed_in_own_code:  # The model's own forward pass is among the callees.
            return skip_compiling_frame(skips_callees=False)
        try:
            return compile_frame(self, frame, *args, **kwargs)
        except compiler_error() as error:
            if _has_stand_in(frame):
                failed_on_stand_ins.add(code)
            elif any(each.filename.startswith(_OWN_CODE) for each in getattr(error, "real_stack", None) or ()):
                failed_in_own_code.add(code)
            else:
                raise
            logger.debug("%s runs without torch.compile", code.co_name, exc_info=True)
        return wrapper(self, frame, *args, **kwargs)

    return wrapper


def _has_stand_in(frame: Any) -> bool:
    return any(isinstance(each, StandIn) for each in trees.leaves(list(frame.f_locals.values())))
