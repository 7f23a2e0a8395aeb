"""The `Work` and `Future` objects through which a caller follows an asynchronous call."""

# mypy: disable-error-code="override"

from __future__ import annotations

import inspect
import itertools
import threading
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, NoReturn, TypeVar

import torch
import torch.distributed as dist
from torch import Tensor

from paceline.distributed.collectives import CollectiveError
from paceline.torch_private import disable_compiler, is_in_backward, queue_callback

Class = TypeVar("Class", bound=type)


def never_compiled(cls: Class) -> Class:
    """Hide from `torch.compile` the methods with which a class replaces PyTorch's C++ ones.

    A compiled DDP model calls them through C++, and the compiler would take their frames for a part of the model.
    Unlike `torch.compiler.disable`, this wrapper imports the compiler only at its first call.
    """
    for name, member in list(vars(cls).items()):
        if inspect.isfunction(member) and not name.startswith("__") and hasattr(cls.__base__, name):
            setattr(cls, name, disable_compiler(member))
    return cls


@dataclass(frozen=True)
class CallSequence:
    """Numbers the collectives of one group that the program, or one of its callbacks, starts.

    Ranks match their calls by these keys. A callback of `Future.then` runs whenever its collective happens to end, so
    its own collectives, such as PowerSGD's, would otherwise have another place in the order on each rank.
    """

    group: str
    prefix: str = ""
    _numbers: Iterator[int] = field(default_factory=itertools.count)

    def next_key(self) -> str:
        return f"{self.prefix}{next(self._numbers)}"

    def next_branch(self) -> CallSequence:
        return CallSequence(self.group, f"{self.next_key()}.")


callback_sequence: ContextVar[CallSequence | None] = ContextVar("callback_sequence", default=None)
"""The sequence of the callback that this thread is running, if any."""


@never_compiled
class Future(torch.futures.Future[Any]):
    """A future that gives each callback of `then` a `CallSequence` of its own."""

    def __init__(self, callbacks: CallSequence, on_wait: Callable[[], None]) -> None:
        super().__init__()
        self._callbacks = callbacks
        self._on_wait = on_wait

    def wait(self) -> Any:
        self._on_wait()
        return super().wait()

    def then(self, callback: Callable[[Any], Any]) -> Future:
        sequence = self._callbacks.next_branch()
        following = Future(self._callbacks.next_branch(), self._on_wait)

        def run(done: Any) -> None:
            token = callback_sequence.set(sequence)
            try:
                value = callback(done)
            except Exception as error:
                following.fail(error)
                return
            finally:
                callback_sequence.reset(token)
            following.set_result(value)

        self.add_done_callback(run)
        return following

    def fail(self, error: Exception) -> None:
        self.set_exception(_FutureError(str(error)).with_traceback(error.__traceback__))


class _FutureError(CollectiveError):
    """The error of a future. PyTorch keeps it as the value, which only Python callers check."""

    def __reduce__(self) -> NoReturn:
        """DDP's C++ code pickles a value to find its tensors, and would crash on finding none."""
        raise self


@never_compiled
class Work(dist.Work):
    """A call in progress. The runner calls `finish` once.

    Args:
        result: The tensors that its future gives.
        callbacks: Names the callbacks of its future.
        on_wait: Is called when the program begins to wait for it.

    Attributes:
        source: For a receive, the sender's rank in the group.
    """

    def __init__(self, result: list[Tensor], callbacks: CallSequence, on_wait: Callable[[], None]) -> None:
        super().__init__()
        self.source = -1
        self._result = result
        self._on_wait = on_wait
        self._future = Future(callbacks, on_wait)
        self._error: Exception | None = None
        self._is_done = threading.Event()

    def finish(self, error: Exception | None) -> None:
        """Wake those who wait, and run the future's callbacks, which may block."""
        self._error = error
        self._is_done.set()
        if error is None:
            self._future.set_result(self._result)
        else:
            self._future.fail(error)

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Block the host until the outputs are written. The runner enforces the group's timeout."""
        timeout_s = timeout.total_seconds() if timeout is not None and timeout > timedelta() else None
        if timeout_s is None:
            self._on_wait()
        if not self._is_done.wait(timeout_s):
            raise CollectiveError(f"a call of torch.distributed has not ended within {timeout_s:g} s")
        if self._error is not None:
            raise self._error
        return True

    def get_future(self) -> Future:
        if is_in_backward_pass():  # DDP waits for its futures in C++ code, right after the pass.
            queue_callback(self._on_wait)
        return self._future

    def is_completed(self) -> bool:
        return self._is_done.is_set()

    def is_success(self) -> bool:
        return self._error is None

    def exception(self) -> Exception | None:
        return self._error

    def result(self) -> list[Tensor]:
        return self._result

    def source_rank(self) -> int:
        return self.source

    def synchronize(self) -> None:
        self.wait()

    _source_rank = source_rank
    block_current_stream = synchronize


def is_in_backward_pass() -> bool:
    """Return whether autograd has called the current code."""
    return is_in_backward()
