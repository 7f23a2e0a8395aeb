"""Server 0 relays between workers that cannot reach each other. `tests/cluster/test_relay.py` has real firewalls."""

import contextlib
import functools
import os
import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

import paceline
from paceline.client import routes
from paceline.client.interrupts import Interrupts
from paceline.errors import AddressError, AuthError, FrameError
from paceline.job import Job
from paceline.launching.relays import connection_relay
from paceline.links import transport
from paceline.links.transport import splice
from paceline.protocol import messages as m
from paceline.run.launcher.joined_worker import JoinedRank, acquire_slot
from paceline.run.server.server import Server
from paceline.store.events.event_log import EventLog
from paceline.workers.groups.native.group import NativeGroup
from paceline.workers.groups.native.peer_links import PeerEndpoint
from tests.support.models import HANGS_S, difference, mse, regression, small_model, wait_for
from tests.support.raw_events import read

TOKEN = b"t" * 32


class Hub:
    """A real server 0 to which workers 0 and 1 of three are connected."""

    def __init__(self, folder: Path, scheme: str, stack: contextlib.ExitStack) -> None:
        listener, self.address = transport.bind(f"{scheme}:127.0.0.1:0")
        self.events, self.stack = folder / "server-0.jsonl", stack
        job = Job(workers=3, lease_s=1000.0, start_s=1000.0)
        self.server = Server(0, job, listener, TOKEN, EventLog(self.events), lambda: None, folder)
        self.threads = stack.enter_context(ThreadPoolExecutor(4))
        self.threads.submit(self.server.run)
        stack.callback(self.server._loop.stop)
        self.workers = [stack.enter_context(transport.connect(self.address, TOKEN, HANGS_S)) for _ in range(2)]
        for rank, sock in enumerate(self.workers):
            transport.ask(sock, m.Hello("worker", rank), m.DECODER, (m.Hello,), HANGS_S)

    def meet(self, source: int, target: int, key: bytes = b"key", is_patient: bool = True) -> Any:
        request = m.RelayRequest(key, ("worker", source), ("worker", target), "tcp:10.0.0.1:9")
        return self.threads.submit(routes.meet, self.address, TOKEN, request, lambda: is_patient)

    def pair(self) -> list[socket.socket]:
        return [self.stack.enter_context(end.result(HANGS_S)) for end in [self.meet(0, 1), self.meet(1, 0)]]

    def copied_bytes(self) -> int:
        with self.server._loop._lock:
            return self.server._connections.copied_bytes

    def silent_address(self) -> str:
        """Like a firewall that drops packets, this listener never answers."""
        listener, address = transport.bind("tcp:127.0.0.1:0")
        self.stack.enter_context(listener)
        return address


@pytest.fixture(params=["tcp", "tls"])
def hub(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Hub]:
    with contextlib.ExitStack() as stack:
        yield Hub(tmp_path, request.param, stack)


def read_to_end(sock: socket.socket) -> bytes:
    sock.settimeout(HANGS_S)
    return b"".join(iter(functools.partial(sock.recv, 1 << 20), b""))


def test_a_slow_reader_stops_the_writer_and_still_gets_every_byte(hub: Hub) -> None:
    (writer, reader), block, blocks = hub.pair(), os.urandom(1 << 14), 0
    writer.settimeout(0.5)
    with contextlib.suppress(TimeoutError):
        while blocks < 1 << 14:
            writer.sendall(block)
            blocks += 1
    assert blocks * len(block) < 64 << 20, "only the kernel's buffers and the splice's may fill"
    assert transport.ask(hub.workers[0], m.Probe(b"awake"), m.DECODER, (m.Probe,), HANGS_S).data == b"awake"
    writer.close()
    received = read_to_end(reader)
    assert received[: blocks * len(block)] == block * blocks
    assert block.startswith(received[blocks * len(block) :])
    reader.close()
    wait_for(lambda: not hub.server._connections.is_busy)


def test_an_end_that_never_closes_is_dropped(hub: Hub, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(splice, "LINGER_S", 0.05)
    one, _other = hub.pair()
    wait_for(lambda: hub.server._connections.is_busy)
    one.close()
    wait_for(lambda: not hub.server._connections.is_busy)


def test_only_connected_workers_with_the_same_key_are_joined(hub: Hub, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection_relay, "WAIT_S", 0.2)
    for ends in [(0, 2, b"a"), (2, 0, b"a")], [(0, 1, b"a"), (1, 0, b"b")], [(0, 0, b"a"), (0, 0, b"a")]:
        assert [end.result(HANGS_S) for end in [hub.meet(*end, is_patient=False) for end in ends]] == [None, None]
    request = m.RelayRequest(b"a", ("worker", 0), ("worker", 1), "")
    with pytest.raises(AuthError):
        routes.meet(hub.address, b"another run's token", request, lambda: False)
    with pytest.raises(FrameError):
        transport.ask(hub.workers[0], request, m.DECODER, (m.RelayReply,), HANGS_S)


def sums_between(hub: Hub, monkeypatch: pytest.MonkeyPatch, hide: Callable[[list[str]], list[str]]) -> Iterator[bool]:
    """Sum in one group after another, whose members are told the addresses from `hide`. Yield whether it is relayed."""
    endpoints = []
    for rank in range(2):
        with monkeypatch.context() as patch:
            patch.setattr(transport, "host", functools.partial(str, rank))
            endpoints.append(PeerEndpoint("tcp:127.0.0.1:0", TOKEN, routes.Router(rank, lambda: hub.address, TOKEN)))
        hub.stack.callback(endpoints[-1].close)
    addresses = hide([endpoint.address for endpoint in endpoints])
    members = [m.GroupMember(rank, 0, address, str(rank)) for rank, address in enumerate(addresses)]
    given = torch.randn(2, 300_000, generator=torch.Generator().manual_seed(0))

    def add(rank: int, generation: int) -> torch.Tensor:
        group, values = NativeGroup(endpoints[rank], generation, rank, members), given[rank].clone()
        hub.stack.callback(group.abort)
        group.begin(values)
        group.finish()
        group.close()
        return values

    for generation in range(100):
        before = hub.copied_bytes()
        for result in [hub.threads.submit(add, rank, generation) for rank in range(2)]:
            assert torch.equal(result.result(HANGS_S), given[0] + given[1])
        yield hub.copied_bytes() - before > given[0].nbytes


@pytest.mark.parametrize("hidden", [(), (0,), (1,)])
def test_one_open_direction_gives_a_direct_link(hub: Hub, monkeypatch: pytest.MonkeyPatch, hidden: Any) -> None:
    monkeypatch.setattr(routes, "DIRECT_S", HANGS_S)
    sums = sums_between(hub, monkeypatch, lambda own: [hub.silent_address() if i in hidden else own[i] for i in (0, 1)])
    assert [next(sums) for _ in range(5)] == [False] * 5


def test_silent_hosts_are_waited_for_only_once(hub: Hub, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(routes, "DIRECT_S", 0.05)
    monkeypatch.setattr(routes, "ATTEMPT_S", 10 * HANGS_S)
    sums = sums_between(hub, monkeypatch, lambda own: [hub.silent_address() for _ in own])
    assert next(sums)
    monkeypatch.setattr(routes, "DIRECT_S", 10 * HANGS_S)
    assert [next(sums) for _ in range(5)] == [True] * 5
    (notice,) = wait_for(lambda: [event for event in read(hub.events) if event["kind"] == "notice"])
    assert "worker 0 (127.0.0.1) and worker 1 (127.0.0.1) cannot reach each other, so server 0" in notice["text"]
    assert notice["text"].endswith(connection_relay.TUNNEL_FIX)


def test_an_address_that_leads_to_another_member_is_not_trusted(hub: Hub, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each worker finds itself at the other's address, as it can if both have the same private IP address."""
    assert next(sums_between(hub, monkeypatch, lambda own: own[::-1]))


def test_loopback_addresses_of_other_hosts_are_recognised() -> None:
    boot, _, network = transport.host().split()
    assert transport.is_foreign_loopback("[::1]", f"{boot} pid:[1] net:[1]")
    assert not transport.is_foreign_loopback("10.0.0.1", f"{boot} pid:[1] net:[1]")
    assert not transport.is_foreign_loopback("127.0.0.1", f"{boot} pid:[1] {network}")


# Whole runs, whose workers are threads that claim a host each ---------------------------------------------------------

building = threading.Lock()


def train(worker: Any) -> None:
    with building:
        model = small_model()
    data = DataLoader(TensorDataset(*regression(96)), batch_size=4)
    model, optimizer, data = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9), data)
    for x, y in data:
        mse(model, x, y).backward()
        optimizer.step()
        optimizer.zero_grad()


def run_on_three_hosts(folder: Path, has_firewall: bool, **settings: Any) -> tuple[Any, list[str]]:
    """Return the final weights and the server's notices."""
    own_host, connect, local = transport.host, transport.connect, threading.local()

    def through_firewall(address: str, *args: Any, **options: Any) -> socket.socket:
        if has_firewall and address.partition("#")[0] not in served.invitation:
            raise AddressError(f"cannot reach {address}", "")
        return connect(address, *args, **options)

    def work(slot: Any) -> None:
        local.host = f"host-{slot.spec.index}"
        JoinedRank(slot).run(lambda: train, Interrupts())

    with (
        pytest.MonkeyPatch.context() as patch,
        ThreadPoolExecutor(3) as threads,
        paceline.serve(workers=3, runs=str(folder), threads=1, lease_s=1000, progress=False, **settings) as served,
    ):
        slots = [acquire_slot(served.invitation) for _ in range(3)]
        patch.setattr(transport, "host", lambda: getattr(local, "host", None) or own_host())
        patch.setattr(transport, "connect", through_firewall)
        patch.setattr(transport, "connect_to_server", through_firewall)
        patch.setattr(routes, "DIRECT_S", HANGS_S)
        for each in [threads.submit(work, slot) for slot in slots]:
            each.result(HANGS_S)
        run = served.wait()
    events = read(run.folder / "events" / "server-0.jsonl")
    return run.weights(), [each["text"] for each in events if each["kind"] == "notice" and "relays" in each["text"]]


@pytest.mark.parametrize("settings", [
    {"via": "allreduce"}, {"via": "gossip:ring", "every": 2}, {"servers": 2, "lanes": 2, "link": "tcp"}
], ids=str)  # fmt: skip
def test_a_relayed_run_equals_a_direct_one(tmp_path: Path, settings: dict[str, Any]) -> None:
    (direct, silence), (relayed, notices) = (run_on_three_hosts(tmp_path, wall, **settings) for wall in (False, True))
    assert difference(relayed, direct) == 0
    assert not silence
    assert [" ".join(notices).count(f"worker {rank}") for rank in range(3)] == [1 if "servers" in settings else 2] * 3
