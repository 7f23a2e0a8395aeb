"""Transport of dense gradients and weights: push, update, pull and synchronous steps without compute."""

from __future__ import annotations

import statistics
import tempfile
import threading
from collections.abc import Callable, Iterator
from multiprocessing.connection import Connection
from typing import Any

import torch

from benchmarks import harness
from benchmarks.harness import Pair, interleave, row
from benchmarks.ours import Ours, answer, timed
from benchmarks.peers import BareCopy, BareSocket, GlooDDP, RayActors, Rpc
from benchmarks.peers.base import Peer
from paceline.comm import transport
from paceline.protocol import messages as m
from paceline.protocol.messages import DECODER

NBYTES = 100_000_000
NUMEL = NBYTES // 4


class Flat(torch.nn.Module):
    """`parts` parameters of `numel` elements in all."""

    def __init__(self, numel: int, parts: int) -> None:
        super().__init__()
        each = numel // parts
        self.parameters_ = torch.nn.ParameterList(torch.nn.Parameter(torch.zeros(each)) for _ in range(parts))


def prepare_step(worker: Any) -> Callable[[], None]:
    """Steps with constant gradients: only the exchange takes time."""
    model = Flat(worker.args["numel"], worker.args.get("parts", 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=worker.args.get("momentum", 0.0))
    model, optimizer = worker.prepare(model, optimizer)
    pairs = [(p, torch.full_like(p, 1e-3)) for p in model.parameters_]

    def step() -> None:
        for parameter, gradient in pairs:
            parameter.grad = gradient
        optimizer.step()

    return step


def train(worker: Any) -> None:
    step = prepare_step(worker)

    def steps(count: int) -> float:
        return timed(lambda: [step() for _ in range(count)])

    def p50(count: int) -> float:
        return statistics.median(timed(step) for _ in range(count))

    answer(worker, steps=steps, p50=p50)


def dense_tcp(long: bool = False) -> Iterator[dict[str, Any]]:
    """Push, update and pull of 100 MB over TCP, one worker and one server, against a bare socket, RPC and Ray."""
    with (
        Ours(train, {"numel": NUMEL}, workers=1, link="tcp") as ours,
        BareSocket("tcp") as bare,
        Rpc(tcp=True) as rpc,
        RayActors() as ray,
    ):
        cases = {
            "paceline": lambda: ours.seconds("p50", 3),
            "bare": lambda: statistics.median(bare.exchange(NBYTES, NBYTES) for _ in range(3)),
            "rpc": rpc.awake(lambda: statistics.median(rpc.push_pull(NUMEL) for _ in range(3))),
            "ray": lambda: statistics.median(ray.push_pull(NUMEL) for _ in range(3)),
        }
        interleave(cases, 2)
        seen = interleave(cases, 21 if long else 9)
    what = "push + update + pull of 100 MB over TCP"
    for peer, label, target in (("bare", "a bare socket", 0.85), ("rpc", "PyTorch RPC", 2.0), ("ray", "Ray", 1.5)):
        yield row(
            f"dense_tcp: {what}, {label} / paceline",
            (seen[peer], seen["paceline"]),
            target,
            cases=(peer, "paceline"),
            how="each run is the median time of 3 exchanges, and the sides take turns",
            higher_is_better=True,
        )


def tls(long: bool = False) -> Iterator[dict[str, Any]]:
    """Push, update and pull of 100 MB over loopback, encrypted by TLS 1.3 against plain TCP."""
    with (
        Ours(train, {"numel": NUMEL}, workers=1, link="tcp") as plain,
        Ours(train, {"numel": NUMEL}, workers=1, link="tcp", tls="on") as encrypted,
    ):
        cases = {"plain": lambda: plain.seconds("p50", 3), "tls": lambda: encrypted.seconds("p50", 3)}
        interleave(cases, 2)
        seen = interleave(cases, 21 if long else 9)
    yield row(
        "tls: push + update + pull of 100 MB over loopback, plain TCP / TLS",
        (seen["plain"], seen["tls"]),
        0.4,
        cases=("plain", "tls"),
        how="each run is the median time of 3 exchanges, and the sides take turns",
        higher_is_better=True,
    )


def dense_shm(long: bool = False) -> Iterator[dict[str, Any]]:
    """Push, update and pull of 100 MB in shared memory, against RPC and the copies and update in one thread."""
    copies = BareCopy(NBYTES)
    with Ours(train, {"numel": NUMEL}, workers=1, link="shm") as ours, Rpc() as rpc:
        cases = {
            "paceline": lambda: ours.seconds("p50", 5),
            "copies and update": lambda: statistics.median(copies.copies_and_update(NUMEL) for _ in range(5)),
            "rpc": rpc.awake(lambda: statistics.median(rpc.push_pull(NUMEL) for _ in range(3))),
        }
        interleave(cases, 3)
        seen = interleave(cases, 21 if long else 9)
    what = "push + update + pull of 100 MB in shared memory"
    for peer, label, target in (
        ("rpc", "PyTorch RPC", 5.0),
        ("copies and update", "the copies and the update alone in one thread", 0.6),
    ):
        yield row(
            f"dense_shm: {what}, {label} / paceline",
            (seen[peer], seen["paceline"]),
            target,
            cases=(peer, "paceline"),
            how="each run is the median time of 5 exchanges, or of 3 with RPC, and the sides take turns",
            higher_is_better=True,
        )


class Links(Peer):
    """The transport alone: this process pushes a chunk to a helper, which replies with weights."""

    def __init__(self, nbytes: int) -> None:
        self._folder = tempfile.TemporaryDirectory(prefix="ours-")
        address = f"unix:{self._folder.name}/server"
        self._pair = Pair(_answering, address, nbytes).start()
        self._payload = memoryview(bytearray(nbytes))
        self._arrived = 0
        self._loop = transport.EventLoop()
        sock = transport.connect(address, TOKEN, 10.0)
        self._link = self._loop.attach(sock, DECODER, self._on_values, lambda *_: None)

    def _on_values(self, link: transport.Link, message: m.Message, payload: memoryview | None) -> None:
        self._arrived += 1

    def p50(self, rounds: int) -> float:
        """Return the median time from a push until its reply."""

        def exchange() -> None:
            count = self._arrived + 1
            self._link.send(m.Push(count, 0), (self._payload,))
            self._loop.drive(lambda: self._arrived >= count)

        return statistics.median(timed(exchange) for _ in range(rounds))

    def close(self) -> None:
        super().close()
        self._folder.cleanup()


TOKEN = b"benchmark" * 4


def _answering(pipe: Connection, _index: int, address: str, nbytes: int) -> None:
    values, loop = memoryview(bytearray(nbytes)), transport.EventLoop()
    listener, _ = transport.bind(address)

    def on_push(link: transport.Link, push: m.Push, payload: memoryview | None) -> None:
        link.send(m.Weights(push.step, push.chunk), (values,))

    loop.listen(listener, TOKEN, lambda sock: loop.attach(sock, DECODER, on_push, lambda *_: None))
    threading.Thread(target=loop.run, daemon=True).start()
    harness.answer(pipe)


def small(long: bool = False) -> Iterator[dict[str, Any]]:
    """A push and pull of 400 B, and a whole step of that size, against a socket ping-pong and RPC."""
    rounds = 1000 if long else 300
    with (
        Ours(train, {"numel": 100}, workers=1, link="shm") as ours,
        Links(400) as links,
        BareSocket("unix") as bare,
        Rpc() as rpc,
    ):
        cases = {
            "links": lambda: links.p50(rounds),
            "step": lambda: ours.seconds("p50", rounds),
            "bare": lambda: statistics.median(bare.pingpong(rounds)),
            "rpc": rpc.awake(lambda: statistics.median(rpc.push_pull(100) for _ in range(rounds // 6))),
        }
        interleave(cases, 1)
        seen = interleave(cases, 7)
    how = f"each run is the median time of {rounds} (RPC: {rounds // 6}) exchanges, and the sides take turns"
    for case, label, bare, rpc_ in (
        ("links", "push and pull of 400 B, transport only", 3.0, 20.0),
        ("step", "whole step of 100 parameters", None, None),
    ):
        yield row(
            f"small: {label} / a bare socket ping-pong",
            (seen[case], seen["bare"]),
            bare,
            cases=(case, "bare"),
            how=how,
            higher_is_better=False,
        )
        yield row(
            f"small: PyTorch RPC / {label}",
            (seen["rpc"], seen[case]),
            rpc_,
            cases=("rpc", case),
            how=how,
            higher_is_better=True,
        )


def fusion(long: bool = False) -> Iterator[dict[str, Any]]:
    """A step with 1,000 tensors of 4 KiB against one with a single tensor of their total size."""
    numel = 1000 * 1024
    with (
        Ours(train, {"numel": numel, "parts": 1000}, workers=1) as many,
        Ours(train, {"numel": numel, "parts": 1}, workers=1) as one,
    ):
        cases = {"many": lambda: many.seconds("p50", 40), "one": lambda: one.seconds("p50", 40)}
        interleave(cases, 2)
        seen = interleave(cases, 21 if long else 11)
    yield row(
        "fusion: step with 1,000 tensors of 4 KiB / with one of 4 MB",
        (seen["many"], seen["one"]),
        1.5,
        cases=("many", "one"),
        how="each run is the median time of 40 steps, and the sides take turns",
        higher_is_better=False,
    )


def sync_step(long: bool = False) -> Iterator[dict[str, Any]]:
    """A synchronous step of 25 million parameters, SGD with momentum, 2 and 4 workers, against DDP on Gloo."""
    for world in (2, 4):
        args = {"numel": NUMEL, "momentum": 0.9}
        with (
            Ours(train, args, workers=world, servers="colocated") as ours,
            Ours(train, args, workers=world, servers=1) as dedicated,
            GlooDDP(world) as gloo,
        ):
            cases = {
                "colocated": lambda: ours.seconds("steps", 2),
                "dedicated": lambda: dedicated.seconds("steps", 2),
                "gloo": lambda: gloo.grad_only(NUMEL, 2),
            }
            interleave(cases, 1)
            seen = interleave(cases, 15 if long else 5)
        for placement, target in (("colocated", 2.0), ("dedicated", None)):
            yield row(
                f"sync_step: 25 M parameters, {world} workers, DDP on Gloo / paceline {placement}",
                (seen["gloo"], seen[placement]),
                target,
                cases=("gloo", placement),
                how="the time of 2 steps; the sides take turns; DDP also computes a trivial backward pass",
                higher_is_better=True,
            )
