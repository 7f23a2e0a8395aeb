"""Spread clients over several processes. Messages travel in their wire form, as in a deployment."""

import contextlib
import gc
import multiprocessing
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from multiprocessing.connection import Connection
from typing import Any

import msgspec
import torch

from paceline.errors import JobError, TimedOut, WorkerLost
from paceline.federated import messages as m
from paceline.federated.simulation.clients import Clients, Problem, Reply, Request
from paceline.federated.site.state import Store
from paceline.train.device import assign_device
from paceline.utils import signals

Frame = tuple[bytes, bytearray]

Exchange = Callable[[list[list[Request]]], list[bytes]]
"""Gives each process its requests, and returns each one's result of `answer_all`."""

EXIT_S = 1.0


def run(clients: Clients, exchange: Exchange, requests: list[Request]) -> list[Reply]:
    """Divide the requests among the processes, and return the replies in the same order."""
    shares: list[list[Request]] = [[] for _ in range(clients.options.processes)]
    owners = [(index if clients.has_phases else turn) % len(shares) for turn, (index, _) in enumerate(requests)]
    for owner, request in zip(owners, requests, strict=True):
        shares[owner].append(request)
    replies = [_decode_replies(data) for data in exchange(shares)]
    return [next(replies[owner]) for owner in owners]


def timeout_error(clients: Clients) -> TimedOut:
    what = f"a simulation process has not answered within {clients.options.process_timeout_s:g} s"
    return TimedOut(what, "look for a hang in train(), or resume the run with a larger process_timeout_s")


def encode_requests(requests: list[Request]) -> bytes:
    return msgspec.msgpack.encode([(index, _frame(message)) for index, message in requests])


def answer_all(clients: Clients, requests: bytes, stores: Mapping[int, Store]) -> bytes:
    """Run encoded requests in this process. A client without an entry in `stores` uses its folder."""
    replies = []
    for index, frame in msgspec.msgpack.decode(requests, type=list[tuple[int, Frame]]):
        answers, problem = clients.answer(index, m.unpack(*frame, m.ToSite), stores.get(index))
        texts = problem and [text.encode(errors="backslashreplace").decode() for text in problem]
        replies.append(([_frame(answer) for answer in answers], texts))
    return msgspec.msgpack.encode(replies)


@contextlib.contextmanager
def forked(clients: Clients) -> Iterator[Exchange]:
    """Fork the processes, so that they share the script and its data. Raises JobError if that is unsafe."""
    if torch.cuda.is_initialized():
        raise JobError("cannot fork processes once CUDA is in use", "use the GPU only inside train(), or set ray=True")
    if _runs_tensorflow_or_jax():
        fix = "use them only inside train(), or set processes=1 or ray=True"
        raise JobError("cannot fork processes once TensorFlow or JAX is in use", fix)
    pipes: list[Connection] = []
    processes: list[Any] = []

    def exchange(shares: list[list[Request]]) -> list[bytes]:
        try:
            for pipe, share in zip(pipes, shares, strict=True):
                pipe.send_bytes(encode_requests(share))
            deadline_s = time.monotonic() + clients.options.process_timeout_s
            return [receive(pipe, deadline_s) for pipe in pipes]
        except EOFError, OSError:
            fix = "if memory ran out, resume the run with fewer processes"
            raise WorkerLost("a simulation process has died", fix) from None

    def receive(pipe: Connection, deadline_s: float) -> bytes:
        while not pipe.poll(EXIT_S):  # A loader's worker can hold the pipe of a dead process open.
            if not all(process.is_alive() for process in processes):
                raise EOFError
            if time.monotonic() > deadline_s:
                raise timeout_error(clients)
        return pipe.recv_bytes()

    try:
        for index in range(clients.options.processes):
            ours, theirs = multiprocessing.Pipe()
            pipes.append(ours)
            with theirs:
                arguments = clients, index, theirs, pipes
                process = multiprocessing.get_context("fork").Process(target=_serve, args=arguments)
                process.start()
            processes.append(process)
        yield exchange
    finally:
        for pipe in pipes:
            pipe.close()
        for process in processes:
            process.join(EXIT_S / len(processes))
            process.kill()
            process.join(EXIT_S)


def _runs_tensorflow_or_jax() -> bool:
    """Return whether either has started its thread pools, for which a forked child would wait forever."""
    context = getattr(sys.modules.get("tensorflow.python.eager.context"), "_context", None)
    backends = getattr(sys.modules.get("jax._src.xla_bridge"), "_backends", None)
    return bool(getattr(context, "_initialized", False) or backends)


def _serve(clients: Clients, local_rank: int, pipe: Connection, inherited: list[Connection]) -> None:
    signals.ignore(signals.SIGINT)
    gc.freeze()  # A collection would copy every inherited page that holds an object.
    for other in inherited:  # Otherwise this process would not notice its parent's death.
        other.close()
    clients.local_rank = local_rank
    assign_device(local_rank)
    with contextlib.suppress(EOFError, ConnectionError):
        while True:
            replies = answer_all(clients, pipe.recv_bytes(), {})
            sys.stdout.flush()
            pipe.send_bytes(replies)


def _frame(message: m.Message) -> Frame:
    meta, payload = m.pack(message)
    return meta, bytearray().join(payload)


def _decode_replies(data: bytes) -> Iterator[Reply]:
    for frames, problem in msgspec.msgpack.decode(data, type=list[tuple[list[Frame], Problem | None]]):
        yield [m.unpack(*frame, m.ToServer) for frame in frames], problem
