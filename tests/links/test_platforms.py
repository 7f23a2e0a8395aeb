"""Containers and systems other than Linux, imitated by what their kernels report."""

import socket
import sys

from paceline.links import transport
from paceline.links.transport import address, shared_memory


def test_a_containers_page_cache_counts_as_free(monkeypatch):
    files = {"max": ["1000"], "current": ["990"], "stat": ["anon 200", "active_file 300", "inactive_file 400"]}
    monkeypatch.setattr(shared_memory, "_lines", lambda path: files.get(path.rpartition(".")[2], []))
    assert shared_memory.free_bytes() == 710


def test_macs_need_no_peer_credentials_and_are_told_apart(monkeypatch):
    monkeypatch.setattr(sys, "platform", "darwin")
    monkeypatch.delattr(socket, "SO_PEERCRED", raising=False)
    with socket.socket(socket.AF_UNIX) as sock:
        assert address.peer_name(sock) == "a process of this host"
    host = getattr(transport.host, "__wrapped__", transport.host)
    first = host()
    monkeypatch.setattr(socket, "gethostname", lambda: "another")
    assert host() != first
