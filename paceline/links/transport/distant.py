"""What a TCP connection with a long round trip needs to keep its speed between steps.

Linux shrinks the congestion window of a connection that has sent nothing for one retransmission timeout, which is at
least 200 ms plus the round trip. Only root can turn that off. A distant link therefore sends empty *keep-warm frames*
while a step computes. Their acknowledgements also keep Linux from shrinking a window that is merely underused.
"""

import contextlib
import socket
import struct
import sys
import threading
import time

DISTANT_S = 0.005
"""Below this round trip, a connection regains its speed too quickly to matter."""

KEEP_WARM_PERIOD_S = 0.1
"""Half of the shortest retransmission timeout, so that a frame may be late."""

BURST_BYTES = 32 << 10
"""A link that sends less in one period gains nothing from a large window. The initial window holds 14 kB."""

KEEP_WARM_S = 60.0
"""How long after a burst a link stays warm. Slow start is negligible beside a longer pause."""

QUIET_S = 2.0
"""A peer that has been silent for this long is not sending keep-warm frames."""

LINGER_S = 30.0
"""How long a closed link may wait for its peer."""

_MIN_ROUND_TRIP_US = struct.Struct("=148xI")
"""`tcpi_min_rtt` in Linux's `struct tcp_info`. Unlike the average, it ignores queues and delayed acknowledgements."""

_NOT_MEASURED = 0xFFFFFFFF


def is_distant(sock: socket.socket) -> bool:
    """Return whether the kernel has measured a long round trip on this connection. Only Linux is asked."""
    if sys.platform != "linux" or sock.family == socket.AF_UNIX:
        return False
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _MIN_ROUND_TRIP_US.size)
        round_trip_us: int = _MIN_ROUND_TRIP_US.unpack(info)[0]
    except OSError, struct.error:  # Old kernels and sandboxes report less.
        return False
    return round_trip_us != _NOT_MEASURED and round_trip_us >= DISTANT_S * 1e6


def uses_bbr(sock: socket.socket) -> bool:
    """Return whether BBR controls this TCP connection. It keeps its speed through a pause without help."""
    if sys.platform != "linux":
        return False
    try:
        return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).startswith(b"bbr")
    except OSError:
        return False


def close_lingering(sock: socket.socket) -> threading.Thread | None:
    """End the stream now, and close the socket once the peer has stopped sending. Return the thread that waits.

    The kernel answers data for a closed socket with a reset, and drops what it has not yet delivered. A keep-warm
    frame from the peer would thus cut off this end's last message. If no thread can start, the socket closes at once.
    """
    plain = socket.socket(fileno=sock.detach())  # What still arrives is discarded, so it needs no decryption.
    plain.settimeout(QUIET_S)
    deadline_s = time.monotonic() + LINGER_S

    def discard_input() -> None:
        with plain, contextlib.suppress(OSError):
            plain.shutdown(socket.SHUT_WR)
            while plain.recv(1 << 16) and time.monotonic() < deadline_s:
                pass

    thread = threading.Thread(target=discard_input, name="paceline-linger", daemon=True)
    try:
        thread.start()
    except RuntimeError:  # The interpreter is exiting, or the process has too many threads.
        plain.close()
        return None
    return thread
