"""Lower bounds: a bare socket and a single-thread memory copy."""

import contextlib
import math
import socket
import struct
import time
from collections.abc import Iterator
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import torch

from benchmarks import harness
from benchmarks.harness import Pair
from benchmarks.peers.base import LR, Peer

BUFFER = 4 << 20


class BareSocket(Peer):
    """This process and one helper, over one TCP socket: whole preallocated buffers, no framing, nothing else."""

    def __init__(self, limit_s: float = 120.0) -> None:
        self._memory = _Memory()
        with socket.socket() as listener:
            _enlarge(listener)
            listener.bind(("127.0.0.1", 0))
            listener.listen(1)
            listener.settimeout(limit_s)
            self._pair = Pair(_socket_helper, listener.getsockname(), limit_s, limit_s=limit_s).start()
            try:
                self._socket, _ = listener.accept()
                _prepare(self._socket, limit_s)
            except BaseException:
                self._pair.close()
                raise

    def exchange(self, nbytes_out: int, nbytes_back: int) -> float:
        """Seconds from the first byte out until the last byte back; the helper takes all in before it sends back."""
        out, back = self._memory.of(nbytes_out, nbytes_back)
        self._pair.post(0, "exchange", nbytes_out, nbytes_back)
        self._armed()
        began_s = time.perf_counter()
        self._socket.sendall(out)
        _fill(self._socket, back)
        took = time.perf_counter() - began_s
        self._pair.receive(0)
        return took

    def close(self) -> None:
        self._socket.close()
        self._pair.close()

    def _armed(self) -> None:
        """Wait for the helper's byte: its memory is ready and it goes on to receive."""
        _fill(self._socket, memoryview(bytearray(1)))


class _Memory:
    """Memory to send from and to receive into, kept from one repetition to the next, all its pages touched."""

    def __init__(self) -> None:
        self._kept: tuple[bytearray, bytearray] = (bytearray(), bytearray())

    def of(self, nbytes_out: int, nbytes_in: int) -> tuple[memoryview, memoryview]:
        out, into = self._kept
        out = out if len(out) >= nbytes_out else bytearray(b"x") * nbytes_out
        into = into if len(into) >= nbytes_in else bytearray(b"y") * nbytes_in
        self._kept = out, into
        return memoryview(out)[:nbytes_out], memoryview(into)[:nbytes_in]


def _socket_helper(pipe: Connection, _index: int, address: Any, limit_s: float) -> None:
    with socket.socket() as link:
        _enlarge(link)
        link.connect(address)
        _prepare(link, limit_s)
        memory = _Memory()

        def exchange(nbytes_in: int, nbytes_out: int) -> None:
            out, into = memory.of(nbytes_out, nbytes_in)
            link.sendall(b"!")
            _fill(link, into)
            link.sendall(out)

        harness.answer(pipe, exchange=exchange)


def _enlarge(link: socket.socket) -> None:
    """Big buffers, where the kernel grants them; asking TCP for more would only stop it from tuning its own."""
    for option, limit in ((socket.SO_SNDBUF, "wmem_max"), (socket.SO_RCVBUF, "rmem_max")):
        granted = int(Path("/proc/sys/net/core", limit).read_text()) >= BUFFER
        if granted:
            link.setsockopt(socket.SOL_SOCKET, option, BUFFER)


def _prepare(link: socket.socket, limit_s: float) -> None:
    """Blocking calls without Python's own polling: the kernel bounds each by `limit_s`."""
    link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    link.settimeout(None)
    fraction, whole = math.modf(limit_s)
    for option in (socket.SO_RCVTIMEO, socket.SO_SNDTIMEO):
        link.setsockopt(socket.SOL_SOCKET, option, struct.pack("ll", int(whole), int(fraction * 1e6)))


def _fill(link: socket.socket, view: memoryview) -> None:
    got = 0
    while got < len(view):
        taken = link.recv_into(view[got:], 0, socket.MSG_WAITALL)
        if not taken:
            raise ConnectionError("the other side has closed the socket")
        got += taken


class BareCopy:
    """One thread of this process copying float32 memory, all allocated and touched before."""

    def __init__(self) -> None:
        self._update: tuple[torch.Tensor, ...] = ()

    def copies_and_update(self, numel: int) -> float:
        """Seconds to copy a gradient out, take an SGD step in place, and copy the parameters back: the least that an
        update with the parameters elsewhere can cost."""
        if not self._update or self._update[0].numel() != numel:
            self._update = (torch.full((numel,), 1e-3), torch.zeros(numel), torch.ones(numel), torch.zeros(numel))
        gradient, arrived, parameters, model = self._update
        with _one_thread():
            began_s = time.perf_counter()
            arrived.copy_(gradient)
            parameters.add_(arrived, alpha=-LR)
            model.copy_(parameters)
            return time.perf_counter() - began_s


@contextlib.contextmanager
def _one_thread() -> Iterator[None]:
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(before)
