"""Runs behind real firewalls that drop packets, with latency between the hosts. Host 0 serves."""

import contextlib
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from safetensors.torch import load_file

from paceline.links.emulation import namespaces
from tests.cluster.host import COMMAND_HANGS_S, ROOT, Host, Process
from tests.support.models import HANGS_S, difference, wait_for
from tests.support.processes import descendants, signal_all

SCRIPT = f"{ROOT}/tests/scripts/relayed.py:train"
SAID = " relays the traffic"

pytestmark = pytest.mark.skipif(not shutil.which("nft"), reason="nftables is not installed")


class Network:
    """Three hosts that share a folder."""

    def __init__(self, hosts: list[Host]) -> None:
        self.hosts, self.folder = hosts, hosts[0].folder

    def close_ports(self, *hosts: int, hooks: tuple[str, ...] = ("input", "output")) -> None:
        """Drop all new connections but those to the server's port."""
        allowed = "meta l4proto ipv6-icmp accept; ct state established,related accept; tcp dport 7000 accept;"
        for host in hosts:
            for hook in hooks:
                local = f"{'iif' if hook == 'input' else 'oif'} lo accept;"
                chain = f"chain {hook} {{ type filter hook {hook} priority 0; policy drop; {local} {allowed} }}"
                self.configure(host, "nft", f"table inet wall {{ {chain}; }}")

    def configure(self, host: int, *command: str) -> None:
        subprocess.run(["ip", "netns", "exec", self.hosts[host].namespace, *command], check=True, timeout=HANGS_S)

    def serve(self, name: str, flags: str, address: str = namespaces.address(0)) -> Process:
        self._invitation = self.folder / "runs" / name / "invitation"
        common = f"--threads 1 --listen {address}:7000 --name {name}"
        process = self.hosts[0].start("paceline", "serve", SCRIPT, *common.split(), *flags.split())
        wait_for(lambda: self._invitation.exists() or process.poll() is not None)
        return process

    def join(self, host: int) -> Process:
        return self.hosts[host].start("paceline", "join", SCRIPT, PACELINE_INVITATION=self._invitation.read_text())

    def train(self, name: str, flags: str, address: str = namespaces.address(0)) -> Path:
        """Train on hosts 1 and 2, and return the model's file."""
        processes = [self.serve(name, flags, address), self.join(1), self.join(2)]
        assert [process.wait(COMMAND_HANGS_S) for process in processes] == [0, 0, 0]
        return self.folder / "runs" / name / "model.safetensors"

    def notices(self) -> list[int]:
        """Count the notices of relaying in each host's terminal."""
        return [host.output.count(SAID) for host in self.hosts]


@pytest.fixture
def network(tmp_path: Path) -> Iterator[Network]:
    with namespaces.star(3, 200e6, [0.02] * 3) as names, contextlib.ExitStack() as stack:
        yield Network([stack.enter_context(Host(name, tmp_path)) for name in names])


def test_allreduce_is_direct_while_one_direction_is_open_and_gives_the_same_bits_when_relayed(network: Network) -> None:
    network.close_ports(0, 1, hooks=("input",))
    direct = network.train("direct", "--workers 2 --via allreduce")
    assert network.notices() == [0, 0, 0]
    network.close_ports(2)
    relayed = network.train("relayed", "--workers 2 --via allreduce")
    assert network.notices() == [1, 1, 1]
    assert difference(load_file(relayed), load_file(direct)) == 0


@pytest.mark.parametrize("flags", [
    "--workers 2 --via allreduce:torch",
    "--workers 2 --via allreduce --fsdp 2",
    "--workers 2 --via gossip:ring --when asp",
    "--machines 2",
])  # fmt: skip
def test_it_trains_with_one_open_port_and_says_so_once(network: Network, flags: str) -> None:
    network.close_ports(0, 1, 2)
    assert load_file(network.train("run", flags))
    assert network.notices() == [1, 1, 1]


def test_further_servers_are_reached_through_the_first(network: Network) -> None:
    network.close_ports(0, 1, 2)
    assert load_file(network.train("run", "--workers 2 --servers 2"))
    assert all(f"cannot reach server 1 ({namespaces.address(0)}:7001)" in host.output for host in network.hosts)


def test_workers_join_fail_and_return_behind_firewalls(network: Network) -> None:
    network.close_ports(0, 1, 2)
    (network.folder / "hold").touch()
    server, first = network.serve("run", "--workers 1:2 --via allreduce"), network.join(1)
    wait_for((network.folder / "stepped-0").exists)
    for _ in range(2):
        (network.folder / "stepped-1").unlink(missing_ok=True)
        late = network.join(2)
        wait_for((network.folder / "stepped-1").exists)
        signal_all([late.pid, *descendants(late.pid)], signal.SIGKILL)
        late.wait(COMMAND_HANGS_S)
    (network.folder / "hold").unlink()
    assert [process.wait(COMMAND_HANGS_S) for process in (server, first)] == [0, 0]
    assert network.notices() == [1, 1, 2]


def test_a_route_that_vanishes_during_training_is_replaced_by_the_relay(network: Network) -> None:
    (network.folder / "hold").touch()
    processes = [network.serve("run", "--workers 2 --via allreduce"), network.join(1), network.join(2)]
    wait_for((network.folder / "stepped-1").exists)
    rule = f"type filter hook input priority 0; ip saddr {namespaces.address(2)} drop;"
    network.configure(1, "nft", f"table inet wall {{ chain input {{ {rule} }}; }}")
    wait_for(lambda: network.notices() == [1, 1, 1])
    (network.folder / "stepped-1").unlink()
    wait_for((network.folder / "stepped-1").exists)
    (network.folder / "hold").unlink()
    assert [process.wait(COMMAND_HANGS_S) for process in processes] == [0, 0, 0]


@pytest.mark.parametrize("via", ["allreduce:torch", "gossip:ring"])
def test_hosts_with_ipv6_alone_link_directly(network: Network, via: str) -> None:
    for host in range(3):
        network.configure(host, "ip", "-4", "addr", "flush", "dev", "eth0")
        network.configure(host, "ip", "addr", "add", f"fd00::{host + 1}/64", "dev", "eth0", "nodad")
    assert load_file(network.train("run", f"--workers 2 --via {via}", "[fd00::1]"))
    assert network.notices() == [0, 0, 0]
    assert not any("could not connect" in host.output for host in network.hosts)
