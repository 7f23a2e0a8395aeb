"""A paceline run that executes timed requests, so that it can be interleaved with the baselines."""

import contextlib
import os
import secrets
import tempfile
import threading
import time
from collections.abc import Callable
from multiprocessing.connection import Client, Connection, Listener
from typing import Any, Self

import paceline
from paceline.config import parallel

LIMIT_S = 120.0


class Ours:
    """A paceline run of `train(worker)`, whose train function ends with `answer(worker, ...)`. All workers get each
    request; the seconds are rank 0's. `settings` are the job's, `args` the train function's. Each process has one torch
    thread, as each of the peers'."""

    def __init__(self, train: Callable[[Any], None], args: dict[str, Any] | None = None, **settings: Any) -> None:
        self._folder = tempfile.TemporaryDirectory(prefix="ours-")
        key = secrets.token_hex(16)
        self._listener = Listener(os.path.join(self._folder.name, "requests"), "AF_UNIX", authkey=key.encode())
        self._error: BaseException | None = None
        self._run: Any = None
        settings = {"threads": 1} | settings
        more = {"address": str(self._listener.address), "key": key, **(args or {})}

        def body() -> None:
            try:
                runs = os.path.join(self._folder.name, "runs")
                self._run = paceline.launch(train, progress=False, runs=runs, name="run", args=more, **settings)
            except BaseException as error:
                self._error = error
                with contextlib.suppress(OSError), Client(self._listener.address, authkey=key.encode()) as pipe:
                    pipe.send(None)  # nobody else will come

        self._thread = threading.Thread(target=body, daemon=True)
        self._thread.start()
        self._pipes: dict[int, Connection] = {}
        while len(self._pipes) < settings.get("workers", 2) * parallel.parse(settings.get("parallel")).ranks:
            pipe = self._listener.accept()
            rank = pipe.recv()
            if rank is None:
                raise RuntimeError(f"the run has failed: {self._error}") from self._error
            self._pipes[rank] = pipe

    def ask(self, name: str, *arguments: Any) -> list[Any]:
        """Send a request to every worker, and return the answers in rank order."""
        for pipe in self._pipes.values():
            pipe.send((name, arguments))
        answers = []
        for rank in sorted(self._pipes):
            if not self._pipes[rank].poll(LIMIT_S):
                raise TimeoutError(f"no answer from worker {rank} within {LIMIT_S:g} s")
            try:
                answers.append(self._pipes[rank].recv())
            except EOFError:
                self._thread.join(LIMIT_S)
                raise RuntimeError(f"the run has failed: {self._error}") from self._error
        return answers

    def seconds(self, name: str, *arguments: Any) -> float:
        return float(self.ask(name, *arguments)[0])

    def close(self) -> None:
        for pipe in self._pipes.values():
            with contextlib.suppress(OSError):
                pipe.send(None)
        self._thread.join(LIMIT_S)
        self._listener.close()
        self._folder.cleanup()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def answer(worker: Any, **handlers: Callable[..., Any]) -> None:
    """Answer the benchmark's requests from within a train function, until the benchmark ends."""
    with Client(worker.args["address"], "AF_UNIX", authkey=worker.args["key"].encode()) as pipe:
        pipe.send(worker.rank * worker.job.parallel.ranks + worker.process_rank)
        while True:
            try:
                request = pipe.recv()
            except EOFError:
                return
            if request is None:
                return
            name, arguments = request
            pipe.send(handlers[name](*arguments))


def timed(body: Callable[[], Any]) -> float:
    """The seconds that `body` takes."""
    began_s = time.perf_counter()
    body()
    return time.perf_counter() - began_s
