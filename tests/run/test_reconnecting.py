"""Joined workers survive dropped links and restarted servers."""

import contextlib
import os
import shutil
import signal
import socket
import threading
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import pytest

import paceline
from paceline.client.connection import Client
from paceline.client.interrupts import Interrupts
from paceline.client.reconnection import RankTaken, Reconnector, RestartRequired, left_offline
from paceline.errors import AuthError, LeftOffline, ServerLost, WorkerLost
from paceline.launching.cluster import credentials
from paceline.launching.cluster.invitation import Invitation
from paceline.links import transport
from paceline.protocol import messages as m
from paceline.protocol.membership.log_locations import LogLocations
from paceline.run.api.serve import Serving
from paceline.run.launcher.joined_worker import acquire_slot
from paceline.run.session.worker_session import run_worker
from paceline.store.checkpoints import checkpoint_folder
from tests.run.test_joining import end, python, settings
from tests.scripts import marks
from tests.support.flaky_relay import FlakyRelay
from tests.support.models import wait_for
from tests.support.raw_events import stream

WAIT_S = 60

BACKENDS: dict[str, dict[str, Any]] = {
    "servers": {"servers": 2},
    "allreduce": {"via": "allreduce"},
    "relayed": {},
    "local": {"via": "allreduce", "every": 2, "outer": "SGD:lr=1"},
    "gossip": {"via": "gossip"},
    "shared": {"via": "shared"},
}


@pytest.fixture(autouse=True)
def _short_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("paceline.client.reconnection.MAX_DELAY_S", 0.05)


def start(invitation: str, rank: int = -1) -> Future[None]:
    """Join in a thread."""
    spec, link, folder, log = acquire_slot(invitation, rank)
    outcome: Future[None] = Future()

    def work() -> None:
        try:
            with contextlib.closing(log):
                run_worker(spec, lambda: marks.train, log, Interrupts(), folder, link)
            outcome.set_result(None)
        except BaseException as error:
            outcome.set_exception(error)

    threading.Thread(target=work, daemon=True).start()
    return outcome


def events(served: Serving, kind: str, process: str = "server-0") -> list[dict[str, Any]]:
    return list(stream(served.folder / "events" / f"{process}.jsonl", kind))


def assert_each_example_applied_once(served: Serving, exactly: bool = True) -> None:
    """Each weight must equal its example's share of the one update that the coordinator logged for it."""
    weights = served.wait().weights()["weight"][0].tolist()
    shares = sorted(
        (example, 1 / len(update["parts"]))
        for update in events(served, "update")
        for *_, first, stop in update["ranges"]
        for example in range(first, stop)
    )
    assert [example for example, _ in shares] == list(range(marks.EXAMPLES))
    if exactly:
        assert weights == pytest.approx([share for _, share in shares])


@pytest.mark.parametrize(("backend", "workers"), [(name, 1 if name == "local" else 2) for name in BACKENDS])
def test_all_links_are_reset_at_every_point(backend: str, workers: int, tmp_path: Path) -> None:
    """Gossip and shared memory apply a step before they announce it, so their weights can differ from the log."""
    gate = tmp_path / "gate"
    args = {"gate": str(gate), "custom": backend == "relayed"}
    commits = backend not in ("gossip", "shared")
    faults = [(m.Register, workers - 1), (m.Release, 0), (m.Announce, 3), (m.Release, 4 * commits), (m.Batch, 4)]
    with (
        paceline.serve(workers=workers, args=args, **BACKENDS[backend], **settings(tmp_path)) as served,
        FlakyRelay(served.invitation, faults) as relay,
    ):
        started = [start(relay.invitation) for _ in range(workers)]
        wait_for(lambda: not relay.faults and relay.connections == workers and gate.exists())
        wait_for(
            lambda: len({each["worker"] for each in events(served, "join") if each["t"] > relay.failed_s}) == workers
        )
        gate.write_text("open")  # Otherwise one worker could finish the run before the other is back.
        for worker in started:
            worker.result(WAIT_S)
        assert_each_example_applied_once(served, exactly=commits)


@pytest.mark.parametrize("via", ["servers", "allreduce", "gossip"])
def test_the_only_worker_loses_its_link_while_finishing(via: str, tmp_path: Path) -> None:
    with (
        paceline.serve(workers=1, via=via, **settings(tmp_path)) as served,
        FlakyRelay(
            served.invitation, [(m.EpochOver, 0), (m.Finished, 0), (m.Goodbye, 0), (m.WeightsSaved, 0)]
        ) as relay,
    ):
        start(relay.invitation).result(WAIT_S)
        assert not relay.faults
        assert_each_example_applied_once(served)


def test_the_link_drops_while_a_checkpoint_waits_for_a_delayed_exchange(tmp_path: Path) -> None:
    local = {"every": 3, "delay": 2, "outer": "SGD:lr=1", "save_every": 1}
    with (
        paceline.serve(workers=1, **local, **settings(tmp_path)) as served,
        FlakyRelay(served.invitation, [(m.Release, 3), (m.Release, 2), (m.Release, 3)]) as relay,
    ):
        start(relay.invitation).result(WAIT_S)
        assert not relay.faults
        assert_each_example_applied_once(served)


def test_another_server_exits_before_the_last_reply_arrives(tmp_path: Path) -> None:
    with (
        paceline.serve(workers=1, servers=2, reconnect_s=1, **settings(tmp_path)) as served,
        FlakyRelay(served.invitation, [(m.Goodbye, 1)]) as relay,
    ):
        relay.delay_until = lambda: events(served, "exit", "launcher")
        start(relay.invitation).result(WAIT_S)
        assert not relay.faults
        assert len(events(served, "join")) == 1
        assert_each_example_applied_once(served)


def test_a_newcomer_waits_for_the_silent_holder_of_the_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transport, "host", lambda: "another host")  # A busy local process does not time out.
    with (
        paceline.serve(workers="1:2", via="allreduce", **settings(tmp_path, lease_s=1)) as served,
        FlakyRelay(served.invitation, [(m.Release, 5)], silent=True) as relay,
    ):
        relay.stays_down = True
        holder = start(relay.invitation)
        wait_for(lambda: not relay.faults)
        newcomer = start(served.invitation)
        wait_for(lambda: events(served, "leave"))
        relay.stays_down = False
        holder.result(WAIT_S)
        newcomer.result(WAIT_S)
        assert_each_example_applied_once(served)


def test_the_time_limit_and_a_lost_model(tmp_path: Path) -> None:
    """The only all-reduce worker gives up. Its replacement makes the run restart from a checkpoint."""
    with (
        paceline.serve(workers=1, via="allreduce", reconnect_s=0.3, save_every=5, **settings(tmp_path)) as served,
        FlakyRelay(served.invitation, [(m.Announce, 30)]) as relay,
    ):
        relay.stays_down = True
        with pytest.raises(ServerLost, match=r"could not reconnect within 0\.3 s"):
            start(relay.invitation).result(WAIT_S)
        with pytest.raises(RestartRequired, match="held the model"):
            start(served.invitation).result(WAIT_S)
        wait_for(lambda: events(served, "again", "launcher"))
        start(served.invitation).result(WAIT_S)
        assert_each_example_applied_once(served)


@pytest.mark.parametrize(("workers", "error"), [(1, WorkerLost), ("1:2", RankTaken)])
def test_a_returning_worker_does_not_evict_its_successor(workers: Any, error: Any, tmp_path: Path) -> None:
    gate = tmp_path / "gate"
    with (
        paceline.serve(workers=workers, args={"gate": str(gate)}, **settings(tmp_path)) as served,
        FlakyRelay(served.invitation, [(m.Announce, 3)]) as relay,
    ):
        relay.stays_down = True
        first = start(relay.invitation)
        wait_for(lambda: not relay.faults)
        second = start(served.invitation, rank=0)
        relay.stays_down = False
        with pytest.raises(error, match="took rank 0"):
            first.result(WAIT_S)
        gate.write_text("open")
        second.result(WAIT_S)
        assert_each_example_applied_once(served)


def test_a_script_continues_when_the_run_is_served_again(tmp_path: Path) -> None:
    """The port, certificate and token stay the same, unless a new invitation is requested."""
    gate = tmp_path / "gate"
    job = settings(tmp_path, workers=1, tls="on", save_every=2, on_failure="continue", args={"gate": str(gate)})
    with paceline.serve(**job) as first:
        script = python("tests.scripts.marks", PACELINE_INVITATION=first.invitation)
        wait_for(lambda: gate.exists() and checkpoint_folder.committed(first.folder))
        os.kill(events(first, "spawn", "launcher")[0]["pid"], signal.SIGKILL)
        with pytest.raises(ServerLost):
            first.wait()
    copy = shutil.copytree(first.folder, tmp_path / "copy")
    gate.write_text("open")
    with paceline.serve(resume=first.folder, progress=False) as second:
        assert second.invitation == first.invitation
        code, said = end(script)
        assert code == 0, said
        assert "reconnecting for up to 600 s" in said
        assert_each_example_applied_once(second)
    assert not (second.folder / credentials.FILE).exists()

    with paceline.serve(resume=copy, new_invitation=True, progress=False) as third:
        old, new = Invitation.read(first.invitation), Invitation.read(third.invitation)
        with pytest.raises(AuthError):
            acquire_slot(str(Invitation(new.address, old.token)))
    assert credentials.load(copy).token == new.token
    (copy / credentials.FILE).chmod(0o644)
    assert credentials.load(copy) is None


@pytest.mark.parametrize(("accepts_other_hosts", "expected"), [(True, "127.0.0.9"), (False, "127.0.0.1")])
def test_peers_are_not_told_a_loopback_link_s_address(
    accepts_other_hosts: bool, expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transport, "own_address", lambda: "127.0.0.9")
    client = Client(0, 0, [], b"", 10.0, LogLocations(), Interrupts())
    client._local_host, client.accepts_other_hosts = "127.0.0.1", accepts_other_hosts
    assert client.own_host == expected


def test_a_leader_stops_reconnecting_once_its_worker_has_ended(tmp_path: Path) -> None:
    """It would otherwise be ended by force, without writing its weights."""
    client = Client(0, 0, [], b"", 10.0, LogLocations(), Interrupts())
    client.reconnector = Reconnector(paceline.Job(reconnect_s=1), client.interrupts)
    client.abort(left_offline("machine 1", is_sigterm=True))
    with pytest.raises(LeftOffline, match="machine 1"):
        client.reconnector.dial(f"unix:{tmp_path}/gone", b"", m.Rejoin("", 0, 1))


def test_a_link_that_drops_before_the_greeting_is_not_a_server_restart(tmp_path: Path) -> None:
    with paceline.serve(workers=1, **settings(tmp_path)) as served:
        spec, link, folder, log = acquire_slot(served.invitation)
        link.shutdown(socket.SHUT_RDWR)
        with contextlib.closing(log):
            run_worker(spec, lambda: marks.train, log, Interrupts(), folder, link)
        assert_each_example_applied_once(served)
