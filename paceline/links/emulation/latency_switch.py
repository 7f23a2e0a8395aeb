"""A user-space Ethernet switch that delays frames. It replaces `tc netem`, which many kernels lack."""

import contextlib
import heapq
import itertools
import selectors
import socket
import sys
import threading
import time
from collections.abc import Iterator, Sequence

SOL_PACKET = 263
PACKET_IGNORE_OUTGOING = 23
PACKET_VNET_HDR = 15
"""From <linux/if_packet.h>. The vnet header lets frames with segmentation and checksum offload pass unchanged."""
SO_SNDBUFFORCE = 32
SO_RCVBUFFORCE = 33
"""From <asm/socket.h>. The usual options are capped at a few megabytes, beyond which the switch would drop frames."""
ETH_P_ALL = 3
HEAD_BYTES = 10
ADDRESS_BYTES = 6
MAX_FRAME_BYTES = (1 << 16) + 100
BUFFER_BYTES = 64 << 20
FRAMES_PER_TURN = 64
POLL_S = 0.1


def ports(devices: Sequence[str]) -> list[socket.socket]:
    """Open raw sockets on devices of this thread's network namespace. Raises OSError."""
    if sys.platform != "linux":
        raise OSError("emulated latency needs Linux")
    socks = []
    for device in devices:
        sock = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0)
        sock.setsockopt(SOL_PACKET, PACKET_VNET_HDR, 1)
        sock.setsockopt(SOL_PACKET, PACKET_IGNORE_OUTGOING, 1)
        for buffer in (SO_SNDBUFFORCE, SO_RCVBUFFORCE):
            sock.setsockopt(socket.SOL_SOCKET, buffer, BUFFER_BYTES)
        sock.bind((device, ETH_P_ALL))
        sock.setblocking(False)
        socks.append(sock)
    return socks


@contextlib.contextmanager
def forwarding(ports: Sequence[socket.socket], delays_s: Sequence[float]) -> Iterator[None]:
    """Forward frames in a background thread. Each is delayed by the larger latency of its two ports."""
    ended = threading.Event()
    thread = threading.Thread(target=_forward, args=(ports, delays_s, ended), name="paceline-switch", daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()
        for port in ports:
            port.close()


def _forward(ports: Sequence[socket.socket], delays_s: Sequence[float], ended: threading.Event) -> None:
    mac_table: dict[bytes, int] = {}
    waiting: list[tuple[float, int, int, bytes]] = []
    order = itertools.count()
    with selectors.DefaultSelector() as selector:
        for port, sock in enumerate(ports):
            selector.register(sock, selectors.EVENT_READ, port)
        while not ended.is_set():
            while waiting and waiting[0][0] <= time.monotonic():
                _, _, port, frame = heapq.heappop(waiting)
                with contextlib.suppress(OSError):  # drop the frame if the queue is full or the host is gone
                    ports[port].send(frame)
            wait_s = waiting[0][0] - time.monotonic() if waiting else POLL_S
            for key, _ in selector.select(max(0.0, min(wait_s, POLL_S))):
                for frame in _receive(ports[key.data]):
                    to, sender = (frame[at : at + ADDRESS_BYTES] for at in (HEAD_BYTES, HEAD_BYTES + ADDRESS_BYTES))
                    mac_table[sender] = key.data
                    others = (
                        [mac_table[to]] if to in mac_table else [port for port in range(len(ports)) if port != key.data]
                    )
                    for port in others:
                        due_s = time.monotonic() + max(delays_s[key.data], delays_s[port])
                        heapq.heappush(waiting, (due_s, next(order), port, frame))


def _receive(port: socket.socket) -> Iterator[bytes]:
    with contextlib.suppress(OSError):
        for _ in range(FRAMES_PER_TURN):
            yield port.recv(MAX_FRAME_BYTES)
