"""Authenticated messaging over Unix sockets, TCP, TLS and shared memory. Nothing is pickled."""

from paceline.utils import posix as posix  # It raises on Windows, before any other import can fail.

# isort: split
from paceline.links.endpoints import WILDCARD_HOSTS, is_loopback
from paceline.links.transport.address import bind, network_address, own_host
from paceline.links.transport.advertised_address import as_reached, host_of, with_host
from paceline.links.transport.buffer_pool import BufferPool
from paceline.links.transport.dialer import connect, connect_to_server
from paceline.links.transport.event_loop import EventLoop
from paceline.links.transport.frames import FrameReader, encode_head
from paceline.links.transport.interfaces import own_address
from paceline.links.transport.link import Link
from paceline.links.transport.process_liveness import LivenessProbe, WorkProbe, host, is_foreign_loopback
from paceline.links.transport.request import ask, await_reply, send_request
from paceline.links.transport.shared_memory import Segment, aligned_offsets
from paceline.links.transport.tls import Identity, identity_of, listener

__all__ = [
    "WILDCARD_HOSTS",
    "BufferPool",
    "EventLoop",
    "FrameReader",
    "Identity",
    "Link",
    "LivenessProbe",
    "Segment",
    "WorkProbe",
    "aligned_offsets",
    "as_reached",
    "ask",
    "await_reply",
    "bind",
    "connect",
    "connect_to_server",
    "encode_head",
    "host",
    "host_of",
    "identity_of",
    "is_foreign_loopback",
    "is_loopback",
    "listener",
    "network_address",
    "own_address",
    "own_host",
    "send_request",
    "with_host",
]
