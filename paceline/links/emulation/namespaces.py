"""Emulate hosts with Linux network namespaces, joined by a bridge or `latency_switch` and shaped by `tc tbf`.

This needs root and iproute2, and changes nothing outside the namespaces. They are deleted on exit. Those of a killed
process are deleted the next time that any are created.
"""

import contextlib
import ctypes
import itertools
import os
import shutil
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path

from paceline.links.emulation import latency_switch
from paceline.supervisor.child import run_tool

CLONE_NEWNET = 0x40000000
NAMESPACES = Path("/run/netns")
NETWORK = "10.199.0"
BURST_BYTES = 64_000
BURST_S = 1e-3
QUEUE = "50ms"
"""The longest time that a packet may wait. Bursts are as small as the rate allows, because real interfaces have none.
"""
MIN_SEGMENT_BYTES = 3000
"""Two packets. A segment larger than a burst would never be sent."""

_network_ids = itertools.count()


def why_unavailable() -> str:
    """Return the reason why namespaces cannot be created, or "" if they can."""
    if os.geteuid() != 0:
        return "network namespaces require root"
    missing = [tool for tool in ("ip", "tc") if not shutil.which(tool)]
    return f"{missing[0]!r} was not found: install iproute2" if missing else ""


@contextlib.contextmanager
def star(
    hosts: int,
    bits_per_s: float | Sequence[float],
    delays_s: Sequence[float] = (),
    burst_s: float = BURST_S,
    first_upload_bits_per_s: float = 0.0,
) -> Iterator[list[str]]:
    """Create hosts around one switch and yield their namespace names. Host i has `address(i)`. The latency between two
    hosts is the larger of their delays, accurate to about a millisecond. An idle link lets the data of `burst_s` pass
    at once; longer bursts allow larger segments, which cost the switch less CPU. Host 0 may upload at another rate, as
    from a home. Raises OSError."""
    if reason := why_unavailable():
        raise OSError(reason)
    _remove_stale()
    rates = [bits_per_s] * hosts if isinstance(bits_per_s, float | int) else bits_per_s
    prefix = f"{_prefix()}-{os.getpid()}-{next(_network_ids)}"
    switch = f"{prefix}-switch"
    names = [f"{prefix}-{i}" for i in range(hosts)]
    with contextlib.ExitStack() as stack:
        for name in (switch, *names):
            _run(f"ip netns add {name}")
            stack.callback(_run, f"ip netns del {name}")
        _run(f"ip -n {switch} link add bridge type bridge")
        _run(f"ip -n {switch} link set bridge up")
        for i, name in enumerate(names):
            _run(f"ip link add eth0 netns {name} type veth peer name port{i} netns {switch}")
            _run(f"ip -n {name} addr add {address(i)}/24 dev eth0")
            for device in ("lo", "eth0"):
                _run(f"ip -n {name} link set {device} up")
            _run(f"ip -n {switch} link set port{i} master bridge up")
            _shape(name, "eth0", (i == 0 and first_upload_bits_per_s) or rates[i], burst_s)
            _shape(switch, f"port{i}", rates[i], burst_s)
        if any(delays_s):  # A bridge cannot delay packets, so a process of ours takes its place.
            _run(f"ip -n {switch} link del bridge")
            with inside(switch):
                ports = latency_switch.ports([f"port{i}" for i in range(hosts)])
            stack.enter_context(latency_switch.forwarding(ports, delays_s))
        yield names


def _shape(name: str, device: str, bits_per_s: float, burst_s: float = BURST_S) -> None:
    """Limit a device's bandwidth. Segments must fit in a burst, or `tbf` spends most of the CPU splitting them."""
    burst_bytes = max(2 * MIN_SEGMENT_BYTES, min(BURST_BYTES, burst_s * bits_per_s / 8))
    shape = f"tbf rate {bits_per_s:.0f}bit burst {burst_bytes:.0f}b latency {QUEUE}"
    _run(f"ip -n {name} link set {device} gso_max_size {burst_bytes / 2:.0f}")
    _run(f"tc -n {name} qdisc replace dev {device} root {shape}")


def address(host: int) -> str:
    return f"{NETWORK}.{host + 1}"


def enter(name: str) -> None:
    """Move this thread and its future children into a namespace."""
    with (NAMESPACES / name).open() as file:
        _enter(file.fileno())


@contextlib.contextmanager
def inside(name: str) -> Iterator[None]:
    """Enter a namespace for the duration of the block."""
    with Path(f"/proc/{os.getpid()}/task/{threading.get_native_id()}/ns/net").open() as before:
        enter(name)
        try:
            yield
        finally:
            _enter(before.fileno())


class TrafficCounter:
    """Counts the bytes on this host's network interfaces since its creation, including packet headers."""

    def __init__(self) -> None:
        self._before = _interface_bytes()

    def traffic(self) -> tuple[int, int]:
        """Bytes received and sent."""
        received, sent = _interface_bytes()
        return received - self._before[0], sent - self._before[1]


def _interface_bytes() -> tuple[int, int]:
    """Return the bytes received and sent by all interfaces except loopback."""
    lines = Path("/proc/self/net/dev").read_text().splitlines()[2:]
    counts = [line.partition(":")[2].split() for line in lines if line.partition(":")[0].strip() != "lo"]
    return sum(int(count[0]) for count in counts), sum(int(count[8]) for count in counts)


def _enter(fd: int) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.setns(fd, CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "setns")


def _prefix() -> str:
    """Return a name prefix that is specific to this PID namespace."""
    return f"paceline-{os.stat('/proc/self/ns/pid').st_ino}"


def _remove_stale() -> None:
    """Delete the namespaces of processes that no longer exist."""
    for left in NAMESPACES.glob(f"{_prefix()}-*"):
        if not Path("/proc", left.name.split("-")[2]).exists():
            with contextlib.suppress(OSError):  # another process deleted it first
                _run(f"ip netns del {left.name}")


def _run(command: str) -> None:
    done = run_tool(command.split(), timeout_s=30)
    if done.returncode:
        raise OSError(f"`{command}`: {os.fsdecode(done.stderr).strip() or done.returncode}")
