"""Put paceline's code around a call of the model, without taking that call out of `torch.compile`.

paceline handles the script's calls with `torch.compile` disabled, and that also holds for every function that it calls
from there. A *way* of sharing the work, such as a pipeline, that wants the script's `forward` to stay compiled
therefore does not call it. It returns a `Resumable`, whose generator yields where the call would be:

    def steps():
        with timer:
            output = yield (args, kwargs)  # In place of `output = forward(*args, **kwargs)`.
        return output

    return Resumable(steps(), forward)

`interception.py` passes that to `run`, which runs the generator uncompiled, and calls `forward` outside of it.
"""

from collections.abc import Callable, Generator
from typing import Any, NamedTuple

import torch

Steps = Generator[tuple[tuple[Any, ...], dict[str, Any]], Any, Any]
"""A generator that writes `output = yield (args, kwargs)` in place of `output = function(*args, **kwargs)`."""


class Resumable(NamedTuple):
    """A call of the model that has not run yet, with paceline's code around it as a generator.

    `run` calls the function outside that generator, so that an enclosing `torch.compile` still applies to it.

    Attributes:
        steps: Yields the arguments for each call of `function`, receives its output, and returns the final result.
        function: The script's code, usually a module's `forward`.
    """

    steps: Steps
    function: Callable[..., Any]


def then(call: Any, finish: Callable[[Any], Any]) -> Any:
    """Apply `finish` to a way's output: at once, or for a `Resumable` when `run` has computed it."""
    if not isinstance(call, Resumable):
        return finish(call)

    def steps() -> Steps:
        output = yield from call.steps
        return finish(output)

    return call._replace(steps=steps())


@torch.compiler.disable
def _resume(call: Resumable, output: Any, error: BaseException | None) -> tuple[bool, Any]:
    """Continue the steps with the function's `output`, or raise its `error` in them.

    Returns:
        True and the final result if they have ended. Otherwise, False and the next `(args, kwargs)`.
    """
    try:
        arguments = call.steps.send(output) if error is None else call.steps.throw(error)
    except StopIteration as end:
        return True, end.value
    return False, arguments


def _traced(function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Give `torch.compile` a frame to start at. It would skip the `forward` of PyTorch's own modules."""
    return function(*args, **kwargs)


@torch.compiler.disable(recursive=False)  # This loop is not compiled, but `_traced` may be.
def run(call: Any) -> Any:
    """Carry out a `Resumable`, and return its result. Any other value is already an output, and is returned."""
    if not isinstance(call, Resumable):
        return call
    # Until the steps are done, `value` is the `(args, kwargs)` of the next call. Then it is their result.
    is_done, value = _resume(call, output=None, error=None)
    while not is_done:
        try:
            output = _traced(call.function, *value)
        except BaseException as error:
            # The steps get the exception where they have yielded, so that their `with` blocks see it.
            is_done, value = _resume(call, output=None, error=error)
        else:
            is_done, value = _resume(call, output=output, error=None)
    return value
