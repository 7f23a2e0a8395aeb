"""Runs over a network: hosts are network namespaces, whose interfaces `tc` shapes."""

import os
import queue
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest
import torch

import paceline
from paceline import cli
from paceline.costs.hardware import Link
from paceline.links.emulation import namespaces
from paceline.plan.measure import remote_link
from paceline.utils.atomic_files import write_private
from tests.support.models import HANGS_S, wait_for

pytestmark = pytest.mark.skipif(bool(namespaces.why_unavailable()), reason=namespaces.why_unavailable())

RATE_BITS_PER_S = 2e8


def link_between(servers: str, other: str, budget_s: float) -> Link:
    """What `paceline bench --peer` finds from one host to the one of the servers."""
    said: queue.SimpleQueue[str] = queue.SimpleQueue()

    def serve() -> None:
        namespaces.enter(servers)
        remote_link.serve(f"{namespaces.address(0)}:0", HANGS_S, said.put)

    thread = threading.Thread(target=serve)
    thread.start()
    lines = [said.get(timeout=HANGS_S) for _ in range(3)]
    token, place = lines[1].split()[3].rstrip(")"), lines[2].split()[3]
    write_private(Path("bench.token"), token)
    with namespaces.inside(other):
        found = remote_link.link(place, "bench.token", budget_s)
    thread.join(HANGS_S)
    return found


def test_the_link_between_two_hosts_is_as_slow_as_their_interfaces(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    with namespaces.star(2, RATE_BITS_PER_S) as (one, other):
        link = link_between(one, other, budget_s=0.3)
    assert link.name.startswith(f"{namespaces.address(0)}:")
    assert link.curve[-1][1] < 1.1 * RATE_BITS_PER_S
    assert not [name for name in os.listdir(namespaces.NAMESPACES) if name in {one, other}]


def test_the_larger_latency_applies() -> None:
    """Of more than one frame, too, which arrive in order."""
    sent = os.urandom(300_000)
    with namespaces.star(3, RATE_BITS_PER_S, [0.0, 0.02, 0.05]) as names:
        with namespaces.inside(names[0]):
            listener = socket.create_server((namespaces.address(0), 0))
        for name, delay_s in zip(names[1:], (0.02, 0.05), strict=True):
            with namespaces.inside(name):
                link = socket.create_connection(listener.getsockname(), timeout=HANGS_S)
            with link, listener.accept()[0] as other:
                threading.Thread(target=other.sendall, args=(sent,)).start()
                began_s, got = time.monotonic(), b""
                link.sendall(b"x")
                while len(got) < len(sent):
                    got += link.recv(1 << 20)
                assert got == sent
                assert other.recv(1) == b"x"
                assert time.monotonic() - began_s >= delay_s
        listener.close()


@pytest.mark.parametrize("via", ["servers", "allreduce", "gossip"])
def test_workers_of_other_hosts_train_as_launched_ones_do(tmp_path: Path, via: str) -> None:
    """By `serve` and `join` over three hosts, which share neither memory nor processes: the weights are bitwise those
    of `launch`, and all records are in the run's folder."""
    job = ["tests.scripts.trains:fit", "--workers", "2", "--via", via, "--threads", "1"]
    job += ["--runs", str(tmp_path), "--name"]
    with namespaces.star(3, 1e9) as (first, *others):
        serving = start(first, "serve", *job, "served", "--listen", "0.0.0.0:7000")
        invitation = tmp_path / "served" / "invitation"
        wait_for(lambda: invitation.exists() or serving.poll() is not None)
        assert namespaces.address(0) in invitation.read_text()
        joined = [start(host, "join", str(invitation)) for host in others]
        for process in (*joined, serving):
            _, said = process.communicate(timeout=HANGS_S)
            assert process.returncode == 0, said
    assert cli.run(["train", *job, "launched"]) == 0
    served, launched = (paceline.Run(tmp_path / name) for name in ("served", "launched"))
    theirs = launched.weights()
    assert all(torch.equal(value, theirs[name]) for name, value in served.weights().items())
    rows = [
        {row["worker"]: (row["status"], row["steps"], row["loss"]) for row in run.metrics["workers"]}
        for run in (served, launched)
    ]
    assert rows[0] == rows[1]


def start(host: str, *words: str) -> subprocess.Popen[str]:
    """A command on a host, with processes of its own."""
    command = ["ip", "netns", "exec", host, "unshare", "--pid", "--fork", "--mount-proc", "--kill-child"]
    return subprocess.Popen([*command, sys.executable, "-m", "paceline", *words], stderr=subprocess.PIPE, text=True)


@pytest.mark.parametrize("via", ["servers", "allreduce"])
def test_a_job_with_a_network_has_hosts_of_its_own(tmp_path: Path, via: str) -> None:
    """Values are those of a run on one host; the interfaces have counted what each exchange must send."""
    settings = {"workers": 2, "via": via, "threads": 1, "runs": str(tmp_path), "progress": False}
    here = paceline.launch("tests.scripts.trains:fit", name="here", **settings)
    run = paceline.launch("tests.scripts.trains:fit", name="apart", network="50mbit, 1: 5mbit", **settings)
    mine = run.weights()
    assert all(torch.equal(value, mine[name]) for name, value in here.weights().items())
    steps, bytes_of_model = run.metrics["updates"], sum(value.nbytes for value in mine.values())
    assert run.metrics["network"] == "50mbit, 1: 5mbit, by interfaces"
    assert all(row["bytes_out"] > steps * bytes_of_model for row in run.metrics["workers"])
    assert not [name for name in os.listdir(namespaces.NAMESPACES) if f"-{os.getpid()}-" in name]
