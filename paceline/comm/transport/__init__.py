"""Authenticated messaging over Unix sockets, TCP, TLS and shared memory. Nothing is pickled."""

from paceline import posix as posix  # It raises on Windows, before any other import can fail.
from paceline.comm.endpoints import WILDCARD_HOSTS, is_loopback
from paceline.comm.transport.address import bind, network_address, own_host
from paceline.comm.transport.advertised_address import as_reached, host_of, with_host
from paceline.comm.transport.buffer_pool import BufferPool
from paceline.comm.transport.dialer import connect, connect_to_server
from paceline.comm.transport.event_loop import EventLoop
from paceline.comm.transport.frames import FrameReader, encode_head
from paceline.comm.transport.interfaces import own_address
from paceline.comm.transport.link import Link
from paceline.comm.transport.process_liveness import LivenessProbe, WorkProbe, host, is_foreign_loopback
from paceline.comm.transport.request import ask, await_reply, send_request
from paceline.comm.transport.shared_memory import Segment, aligned_offsets
from paceline.comm.transport.tls import Identity, identity_of, listener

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
