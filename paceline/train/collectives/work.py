"""The `Work` and `Future` objects through which a caller follows an asynchronous call, and the order of such calls."""

# mypy: disable-error-code="override"

import inspect
import itertools
import threading
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, NoReturn

import torch
import torch.distributed as dist
from torch import Tensor

from paceline.train.collectives.collectives import CollectiveError
from paceline.utils.torch_private import disable_compiler, is_in_backward, queue_callback


def never_compiled[Class: type](cls: Class) -> Class:
    """Hide from `torch.compile` the methods with which a class replaces PyTorch's C++ ones.

    A compiled DDP model calls them through C++, and the compiler would take their frames for a part of the model.
    Unlike `torch.compiler.disable`, this wrapper imports the compiler only at its first call.
    """
    for name, member in list(vars(cls).items()):
        if inspect.isfunction(member) and not name.startswith("__") and hasattr(cls.__base__, name):
            setattr(cls, name, disable_compiler(member))
    return cls


@dataclass(eq=False)
class Outcome:
    """How far a call has come. It holds no tensor, so a later call may keep it.

    Attributes:
        is_written: Is set once the call has written its outputs, or has failed.
        is_done: Is set once the callbacks of its future have run too.
    """

    is_written: threading.Event = field(default_factory=threading.Event)
    is_done: threading.Event = field(default_factory=threading.Event)
    error: Exception | None = None


@dataclass(eq=False)
class CallSequence:
    """Orders the collectives of one group that the program starts, or that the callbacks of one call start.

    Ranks match their calls by its keys. A future's callback runs whenever its collective happens to end, so its own
    collectives, such as PowerSGD's, would otherwise have another place in the order on each rank.

    Attributes:
        last: The outcome of its latest call. The next one ends after that, as on NCCL's stream.
    """

    group: str
    prefix: str = ""
    last: Outcome | None = None
    _numbers: Iterator[int] = field(default_factory=itertools.count)

    def next_key(self) -> str:
        return f"{self.prefix}{next(self._numbers)}"


callback_sequence: ContextVar[CallSequence | None] = ContextVar("callback_sequence", default=None)
"""The sequence of the callback that this thread is running, if any."""


@never_compiled
class Future(torch.futures.Future[Any]):
    """A future whose callbacks, and those of the futures that follow it, number their collectives in `callbacks`."""

    def __init__(self, callbacks: CallSequence, on_wait: Callable[[], None]) -> None:
        super().__init__()
        self._callbacks = callbacks
        self._on_wait = on_wait

    def wait(self) -> Any:
        self._on_wait()
        return super().wait()

    def add_done_callback(self, callback: Callable[[Any], object]) -> None:
        sequence = self._callbacks

        def run(done: Any) -> None:
            token = callback_sequence.set(sequence)
            try:
                callback(done)
            finally:
                callback_sequence.reset(token)

        super().add_done_callback(run)

    def then(self, callback: Callable[[Any], Any]) -> Future:
        following = Future(self._callbacks, self._on_wait)

        def run(done: Any) -> None:
            try:
                value = callback(done)
            except Exception as error:
                following.fail(error)
            else:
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
        callbacks: Orders the collectives of its future's callbacks.
        on_wait: Is called when the program begins to wait for it without a timeout of its own.

    Attributes:
        source: For a receive, the sender's rank in the group.
    """

    def __init__(self, result: list[Tensor], callbacks: CallSequence, on_wait: Callable[[], None]) -> None:
        super().__init__()
        self.source = -1
        self.outcome = Outcome()
        self.future = Future(callbacks, on_wait)
        self._result = result
        self._on_wait = on_wait

    def finish(self, error: Exception | None) -> None:
        """Run the future's callbacks, which may block. As with Gloo and NCCL, `wait` returns only after them."""
        self.outcome.error = error
        self.outcome.is_written.set()
        if error is None:
            self.future.set_result(self._result)
        else:
            self.future.fail(error)
        self.outcome.is_done.set()

    @property
    def _end(self) -> threading.Event:
        """The event that ends this thread's wait. A callback cannot wait for the callbacks."""
        return self.outcome.is_done if callback_sequence.get() is None else self.outcome.is_written

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Block the host until the call has ended. The runner enforces the group's timeout."""
        timeout_s = timeout.total_seconds() if timeout is not None and timeout > timedelta() else None
        if timeout_s is None:
            self._on_wait()
        if not self._end.wait(timeout_s):
            raise CollectiveError(f"a call of torch.distributed has timed out after {timeout_s:g} s")
        if self.outcome.error is not None:
            raise self.outcome.error
        return True

    def get_future(self) -> Future:
        if is_in_backward():  # DDP waits for its futures in C++ code, right after the pass.
            queue_callback(self._on_wait)
        return self.future

    def is_completed(self) -> bool:
        return self._end.is_set()

    def is_success(self) -> bool:
        return self.outcome.error is None

    def exception(self) -> Exception | None:
        return self.outcome.error

    def result(self) -> list[Tensor]:
        return self._result

    def source_rank(self) -> int:
        return self.source

    def synchronize(self) -> None:
        self.wait()

    _source_rank = source_rank
    block_current_stream = synchronize
