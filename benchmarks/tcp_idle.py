"""What TCP's slow start costs a message that follows a step's computation. Plain sockets, without paceline."""

from __future__ import annotations

import contextlib
import socket
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from benchmarks.harness import Unavailable, row
from benchmarks.scaling_runs import BITS_PER_S, LATENCY_S
from paceline.comm.emulation import namespaces

MESSAGE_BYTES, IDLE_S, WARM_UP = 589_824, 0.7, 2
SETTINGS = {
    "CUBIC, as in most distributions": ("cubic", 1),
    "CUBIC with `tcp_slow_start_after_idle=0`": ("cubic", 0),
    "BBR": ("bbr", 1),
}


def _times(hosts: list[str], algorithm: str, restarts: int, count: int) -> list[float]:
    """Return the time from sending each message until a byte confirms it."""
    with contextlib.ExitStack() as stack:
        with namespaces.inside(hosts[0]):
            listener = stack.enter_context(socket.create_server((namespaces.address(0), 0)))
        with namespaces.inside(hosts[1]):
            Path("/proc/sys/net/ipv4/tcp_slow_start_after_idle").write_text(str(restarts))
            sender = stack.enter_context(socket.create_connection(listener.getsockname(), timeout=30))
        try:
            sender.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, algorithm.encode())
        except OSError as error:
            raise Unavailable(f"this kernel lacks the congestion control {algorithm}: {error}") from None
        sender.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        receiver = stack.enter_context(listener.accept()[0])

        def confirm() -> None:
            for _ in range(WARM_UP + count):
                receiver.recv(MESSAGE_BYTES, socket.MSG_WAITALL)
                receiver.send(b"!")

        threading.Thread(target=confirm, daemon=True).start()
        times = []
        for _ in range(WARM_UP + count):
            time.sleep(IDLE_S)
            began_s = time.perf_counter()
            sender.sendall(bytes(MESSAGE_BYTES))
            sender.recv(1)
            times.append(time.perf_counter() - began_s)
    return times[WARM_UP:]


def tcp_idle(long: bool = False) -> Iterator[dict[str, Any]]:
    """The share of the link that a LoRA step's gradients reach after a pause, under three settings of the kernel."""
    if lacking := namespaces.why_unavailable():
        raise Unavailable(lacking)
    how = f"messages of 590 kB after {IDLE_S} s of silence, with 20 ms each way; the round trip is subtracted"
    with namespaces.star(2, BITS_PER_S, [LATENCY_S] * 2) as hosts:
        for name, setting in SETTINGS.items():
            times = _times(hosts, *setting, 15 if long else 5)
            rates = [8e-6 * MESSAGE_BYTES / (seconds - 2 * LATENCY_S) for seconds in times]
            figures, name = (
                (rates, [BITS_PER_S / 1e6] * len(rates)),
                f"tcp_idle: {name}, reached / the link's bandwidth",
            )
            yield row(name, figures, None, "Mbit/s", cases=("reached", "link"), how=how, higher_is_better=True)
