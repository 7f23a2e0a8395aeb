"""Shared benchmark tools: interleaved cases, result rows with paired ratios, and helper process cleanup."""

import contextlib
import multiprocessing
import os
import signal
import socket
import statistics
import time
import traceback
from collections.abc import Callable, Mapping, Sequence
from multiprocessing.connection import Connection, wait
from typing import Any

import torch

from paceline.model.allocator import keep_freed_memory

END_S = 10.0


class Unavailable(Exception):
    """This machine cannot run the benchmark, which therefore does not count as passed."""


def interleave[Result](cases: Mapping[str, Callable[[], Result]], repetitions: int) -> dict[str, list[Result]]:
    """Run each case once per repetition, and return its results. The order alternates, so drift affects all alike."""
    seen: dict[str, list[Result]] = {name: [] for name in cases}
    for repetition in range(repetitions):
        for name in reversed(list(cases)) if repetition % 2 else cases:
            seen[name].append(cases[name]())
    return seen


def row(
    name: str,
    ratio_of: tuple[Sequence[float], Sequence[float]],
    target: float | None,
    unit: str = "s",
    *,
    cases: tuple[str, str],
    how: str,
    higher_is_better: bool,
) -> dict[str, Any]:
    """One claim: the median of `a / b`, each ratio from one repetition, against `target`. `cases` names a and b.
    Without a target the figure is shown for comparison, and `passed` is null."""
    top, bottom = ratio_of
    ratios = [a / b for a, b in zip(top, bottom, strict=True)]
    ratio = statistics.median(ratios)
    passed = None if target is None else ratio >= target if higher_is_better else ratio <= target
    return {
        "name": name,
        "ratio": _short(ratio),
        "target": target,
        "passed": passed,
        "higher_is_better": higher_is_better,
        "unit": unit,
        "medians": {case: _short(statistics.median(seen)) for case, seen in zip(cases, ratio_of, strict=True)},
        "spread": [_short(min(ratios)), _short(max(ratios))],
        "repetitions": len(ratios),
        "how": how,
    }


def _short(value: float) -> float:
    """Four significant digits."""
    return float(f"{value:.4g}")


def free_port() -> int:
    """A port of the loopback interface that nobody listened on just now."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


def answer(pipe: Connection, **handlers: Callable[..., Any]) -> None:
    """Run a helper's loop: report readiness, and then answer requests until the pipe closes."""
    pipe.send((True, None))
    while True:
        try:
            request = pipe.recv()
        except EOFError:
            return
        if request is None:
            return
        name, arguments = request
        try:
            reply = (True, handlers[name](*arguments))
        except Exception:
            reply = (False, traceback.format_exc())
        pipe.send(reply)


class Pair:
    """`count` helper processes, each a fresh interpreter running the module-level `function(pipe, index, *arguments)`,
    which sets up and then calls `answer(pipe, ...)`. A helper ends when its pipe closes, so none outlives this process.

    Every wait is bounded by `limit_s` seconds. A request that fails or comes too late closes all helpers, since the
    others may wait for the failed one for ever.
    """

    def __init__(
        self,
        function: Callable[..., None],
        *arguments: Any,
        count: int = 1,
        threads: int = 1,
        limit_s: float = 120.0,
    ) -> None:
        self.limit_s = limit_s
        self._pipes: list[Connection] = []
        self._processes: list[Any] = []
        context = multiprocessing.get_context("spawn")
        try:
            for index in range(count):
                ours, theirs = context.Pipe()
                self._pipes.append(ours)
                call = (function, theirs, index, threads, arguments)
                process = context.Process(target=_helper, args=call, daemon=True)
                process.start()
                self._processes.append(process)
                theirs.close()
        except BaseException:
            self.close()
            raise

    def start(self) -> Pair:
        """Wait until every helper is ready."""
        self.receive_all()
        return self

    def __enter__(self) -> Pair:
        return self.start()

    def __exit__(self, *_: object) -> None:
        self.close()

    def post(self, index: int, name: str, *arguments: Any) -> None:
        """Send a request; its reply is for `receive`."""
        if not self._pipes:
            raise RuntimeError("the helpers are closed")
        try:
            self._pipes[index].send((name, arguments))
        except OSError:
            self.close()
            raise RuntimeError(f"helper {index} has ended") from None

    def receive(self, index: int = 0) -> Any:
        """The next reply of one helper."""
        return self._closing_receive([index])[0]

    def receive_all(self) -> list[Any]:
        """Return the next reply of every helper. The first failure is raised at once."""
        return self._closing_receive(list(range(len(self._pipes))))

    def ask(self, index: int, name: str, *arguments: Any) -> Any:
        self.post(index, name, *arguments)
        return self.receive(index)

    def ask_all(self, name: str, *arguments: Any) -> list[Any]:
        for index in range(len(self._pipes)):
            self.post(index, name, *arguments)
        return self.receive_all()

    def stop(self, stopped: bool) -> None:
        """Suspend or resume the helpers, because some poll while they are idle."""
        for process in self._processes:
            with contextlib.suppress(ProcessLookupError):
                os.kill(process.pid, signal.SIGSTOP if stopped else signal.SIGCONT)

    def close(self) -> None:
        """Ask every helper to end, and signal those that do not."""
        self.stop(False)
        for pipe in self._pipes:
            with contextlib.suppress(OSError):
                pipe.send(None)
            pipe.close()
        processes, self._pipes, self._processes = self._processes, [], []
        until = time.monotonic() + END_S
        for process in processes:
            process.join(max(0.0, until - time.monotonic()))
            for end in (process.terminate, process.kill):
                if process.is_alive():
                    end()
                    process.join(5.0)

    def _closing_receive(self, indices: list[int]) -> list[Any]:
        if not self._pipes:
            raise RuntimeError("the helpers are closed")
        try:
            return self._receive(indices)
        except BaseException:
            self.close()
            raise

    def _receive(self, indices: list[int]) -> list[Any]:
        waiting = {self._pipes[index]: index for index in indices}
        replies: dict[int, Any] = {}
        until = time.monotonic() + self.limit_s
        while waiting:
            ready: list[Any] = wait(list(waiting), max(0.0, until - time.monotonic()))
            if not ready:
                raise TimeoutError(f"no reply from helper {min(waiting.values())} within {self.limit_s:g} s")
            for pipe in ready:
                index = waiting.pop(pipe)
                try:
                    good, value = pipe.recv()
                except EOFError, ConnectionResetError:
                    raise RuntimeError(f"helper {index} ended without a reply") from None
                if not good:
                    raise RuntimeError(f"helper {index} failed:\n{value}")
                replies[index] = value
        return [replies[index] for index in indices]


def _helper(
    function: Callable[..., None], pipe: Connection, index: int, threads: int, arguments: tuple[Any, ...]
) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C goes to the whole group; the parent closes the pipe
    torch.set_num_threads(threads)
    keep_freed_memory()  # paceline's processes do this too, and a baseline must not lose by page faults alone
    try:
        function(pipe, index, *arguments)
    except Exception:
        with contextlib.suppress(OSError):
            pipe.send((False, traceback.format_exc()))
