"""The command loop by which a worker's leader, the only rank that talks to the coordinator, drives the other ranks."""

import functools
from collections.abc import Callable
from typing import Any

import msgspec

from paceline.client.reconnection import RestartRequired
from paceline.errors import PacelineError, ScriptError, Stopped, TrainError, WorkerLost, by_name
from paceline.protocol.worker.requests import CutShort, LeaseExpired
from paceline.split.mesh import RankMesh

SIGNALS: dict[str, type[BaseException]] = {
    cls.__name__: cls for cls in (LeaseExpired, Stopped, CutShort, KeyboardInterrupt)
}
"""Exceptions that steer a worker and carry no text."""


class Commands:
    """Lets the leader run registered functions on all ranks, at moments that only the leader knows."""

    def __init__(self, mesh: RankMesh) -> None:
        self.mesh = mesh
        self.is_leading = False
        """Whether this rank is the leader and inside `lead`."""
        self.is_abandoned = False
        """Set this once the ranks are out of step. The leader then leads alone, and commands raise WorkerLost."""
        self._exception = ""
        """Describes the exception in a command that has put the ranks out of step, in case the script catches it."""
        self._handlers: dict[str, Callable[..., Any]] = {}
        self._one_way: set[str] = set()
        self._shared: dict[str, tuple[Callable[[], Any], Callable[[Any], object]]] = {}

    def register[Result](self, name: str, handler: Callable[..., Result]) -> Callable[..., list[Result]]:
        """Define a command. All ranks call this.

        Returns:
            A function for the leader to call inside `lead`. It runs `handler` on all ranks, and returns their results
            or raises the first PacelineError. Arguments and results must be plain data.
        """
        self._handlers[name] = handler
        return functools.partial(self._command, name)

    def register_one_way[Result](self, name: str, handler: Callable[..., Result]) -> Callable[..., list[Result]]:
        """Like `register`, but the leader does not wait. It gets only its own result, and an error ends the worker."""
        self._one_way.add(name)
        return self.register(name, handler)

    def share(self, name: str, read: Callable[[], Any], write: Callable[[Any], object]) -> None:
        """After each `lead`, pass the plain data that the leader's `read` returns to each follower's `write`."""
        self._shared[name] = read, write

    def lead[Result](self, function: Callable[[], Result], kind: Any = Any, name: str = "") -> Result:
        """Run `function` on the leader while the followers serve its commands. All ranks get its result or its error.

        Args:
            function: Followers never call it. It may call `lead` again.
            kind: The type as which followers decode the result. With None, they get None.
            name: Identifies the call, so that ranks which took different branches raise ScriptError.
        """
        if not self.mesh.is_leader:
            result: Result = self._follow(kind, name)
            return result
        if self.is_leading:
            return function()
        self.is_leading = True
        try:
            result = function()
            encoded = msgspec.msgpack.encode(None if kind is None else result)
        except BaseException as error:
            self._finish(name, b"", _encode_error(error))
            raise
        self._finish(name, encoded, None)
        return result

    def agree[Result](self, name: str, function: Callable[[], Result]) -> list[Result]:
        """Run `function` on every rank that calls this, which all must. Return all results, or raise on all ranks."""
        result = None
        error = None
        try:
            result = function()
        except PacelineError as raised:
            error = _encode_error(raised)
        outcomes = self.mesh.all_gather(name, [result, error])
        for _, error in outcomes:
            if error is not None:
                raise _decode_error(*error)
        return [result for result, _ in outcomes]

    def _finish(self, name: str, result: bytes, error: list[str] | None) -> None:
        self.is_leading = False
        if not self.is_abandoned:
            shared = {key: read() for key, (read, _) in self._shared.items()}
            self._tell_followers([None, [name, result, error, shared]])

    def _tell_followers(self, message: list[Any]) -> None:
        if self.mesh.size > 1:
            self.mesh.broadcast(message)

    def _command(self, name: str, *args: Any) -> list[Any]:
        self._check_in_step()
        assert self.is_leading, f"command {name!r} outside lead()"
        self._tell_followers([name, args])
        return self._run(name, args)

    def _run(self, name: str, args: Any) -> list[Any]:
        try:
            if name in self._one_way:
                return [self._handlers[name](*args)]
            return self.agree(name, lambda: self._handlers[name](*args))
        except BaseException as error:
            is_shared = isinstance(error, PacelineError) and not isinstance(error, WorkerLost)
            self.is_abandoned |= name in self._one_way or not is_shared
            if isinstance(error, Exception) and not isinstance(error, PacelineError):
                self._exception = f" with {type(error).__name__}: {error}"
            raise

    def _follow(self, kind: Any, name: str) -> Any:
        self._check_in_step()
        while (message := self.mesh.broadcast(None))[0] is not None:
            try:
                self._run(*message)
            except PacelineError:  # The leader has the same error, and decides whether it ends the call.
                if self.is_abandoned:
                    raise
        led, result, error, shared = message[1]
        if led != name:
            self.is_abandoned = True
            what = f"rank {self.mesh.rank} of a worker is in {name or 'one call'}, and rank 0 in {led or 'another'}"
            raise ScriptError(what, "all ranks of a worker must take the same branches")
        for key, value in shared.items():
            self._shared[key][1](value)
        if error is not None:
            raise _decode_error(*error)
        return msgspec.msgpack.decode(result, type=kind)

    def _check_in_step(self) -> None:
        if self.is_abandoned:
            what = f"a rank of this worker has failed{self._exception}, so its model is incomplete"
            raise WorkerLost(what, "resume from a checkpoint")


def _encode_error(error: BaseException) -> list[str]:
    name = type(error).__name__
    if isinstance(error, PacelineError):
        return [name, error.what, error.fix]
    return [name if name in SIGNALS else TrainError.__name__, f"{name}: {error}", "see the log of the worker's rank 0"]


def _decode_error(name: str, what: str, fix: str) -> BaseException:
    if name in SIGNALS:
        return SIGNALS[name]()
    return (RestartRequired if name == RestartRequired.__name__ else by_name(name))(what, fix)
