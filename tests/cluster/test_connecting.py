"""The setups of docs/guides/connecting.md, with the real commands and tools."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from paceline.launching.cluster.invitation import Invitation
from paceline.links.emulation import namespaces
from tests.cluster.network import GATEWAY, PASSWORD, PORT, PROXY, PROXY_PORT, SERVER, Network, guide_command
from tests.support.models import wait_for

BACKENDS = {
    "servers": ["--workers", "2", "--via", "servers"],
    "allreduce": ["--workers", "2", "--via", "allreduce"],
    "gossip": ["--workers", "2", "--via", "gossip"],
    "machines": ["--machines", "2", "--pipeline", "2"],
}
PUBLIC = "--listen", f"0.0.0.0:{PORT}"

each_backend = pytest.mark.parametrize("backend", BACKENDS)


@pytest.fixture
def net(tmp_path: Path) -> Iterator[Network]:
    with Network(tmp_path) as made:
        yield made


def isolate_behind_gateway(net: Network) -> None:
    net.admit_only(net.server, f"ip saddr {GATEWAY} tcp dport {PORT}")
    for host in net.workers:
        net.admit_only(host)


@each_backend
def test_behind_a_firewall(net: Network, backend: str) -> None:
    net.admit_only(net.server, f"tcp dport {PORT}")
    for host in net.workers:
        net.admit_only(host)
    net.assert_trained(net.serve(*BACKENDS[backend], *PUBLIC), *map(net.join, net.workers))


@each_backend
def test_through_an_ssh_tunnel(net: Network, backend: str) -> None:
    """Neither of two machines accepts any connection, and both train."""
    far = net.workers[0]
    for host in (net.server, far):
        net.admit_only(host)
    net.start_sshd()
    flags = guide_command("paceline serve", "--listen 127.0.0.1")
    serving = net.serve(*BACKENDS[backend], *flags[flags.index("--listen") :])
    net.ssh(net.server, guide_command("ssh", "-R"), opens_port_on=net.gateway)
    net.ssh(far, guide_command("ssh", "-L"), opens_port_on=far)
    assert net.invitation.startswith("tls:")
    net.assert_trained(serving, net.join(net.server), net.join(far))


@each_backend
def test_through_a_proxy(net: Network, backend: str) -> None:
    isolate_behind_gateway(net)
    net.start_proxy()
    serving = net.serve(*BACKENDS[backend], *PUBLIC)
    net.assert_trained(serving, net.join(net.workers[0], HTTPS_PROXY=PROXY), net.join(net.workers[1], all_proxy=PROXY))
    assert all(f"through the proxy {GATEWAY}:{PROXY_PORT}" in host.output for host in net.workers)
    written = [path for host in (net.server, *net.workers) for path in host.folder.rglob("*") if path.is_file()]
    assert [path for path in written if PASSWORD.encode() in path.read_bytes()] == []


@each_backend
def test_on_ipv6_alone(net: Network, backend: str) -> None:
    net.use_only_ipv6()
    serving = net.serve(*BACKENDS[backend], "--listen", f"[::]:{PORT}")
    assert net.invitation.startswith(f"tls:[fd00::1]:{PORT}#")
    net.assert_trained(serving, *map(net.join, net.workers))


def test_workers_outlast_a_change_of_the_server_s_address(net: Network) -> None:
    """The far worker, whose proxy is dead, changes to the second address. The near one notices nothing."""
    far = net.workers[0]
    for index, host in enumerate((net.server, far)):
        host.run("ip", "addr", "add", f"fd00::{index + 1}/64", "dev", "eth0", "nodad")
        (host.folder / "hold").touch()
    serving = net.serve("--workers", "2", "--listen", f"[::]:{PORT}")
    assert net.invitation.startswith(f"tls:{SERVER}:{PORT},[fd00::1]:{PORT}#")
    processes = [serving, net.join(net.server), net.join(far, HTTPS_PROXY=PROXY)]
    wait_for(lambda: all((host.folder / "held").exists() for host in (net.server, far)))
    net.server.run("ip", "-4", "addr", "flush", "dev", "eth0")
    (far.folder / "hold").unlink()
    wait_for(lambda: "reconnected as worker" in far.output)
    (net.server.folder / "hold").unlink()
    assert [net.server.wait(process) for process in processes] == [0, 0, 0]
    assert "reconnecting" not in net.server.output


def test_a_host_name_on_loopback_warns(net: Network) -> None:
    net.serve("--listen", f"desk:{PORT}", prefix=net.with_names(net.server, "127.0.1.1 desk"))
    assert f"--listen 0.0.0.0:{PORT} --advertise desk" in net.server.output


def test_a_name_with_only_an_ipv6_address(net: Network) -> None:
    net.use_only_ipv6()
    serving = net.serve("--workers", "1", *PUBLIC, "--advertise", "gpu.example")
    far = net.workers[0]
    net.assert_trained(serving, net.join(far, prefix=net.with_names(far, "fd00::1 gpu.example")))


def test_a_federation_over_a_second_address_and_a_socks_proxy(net: Network) -> None:
    north, south = net.workers
    net.server.run("ip", "addr", "add", "10.198.0.1/24", "dev", "eth0")
    north.run("ip", "addr", "add", "10.198.0.2/24", "dev", "eth0")
    net.admit_only(net.server, f"ip saddr {{ {GATEWAY}, 10.198.0.2 }} tcp dport {PORT}")
    net.start_sshd()
    net.ssh(south, ["ssh", "-N", "-D", "1080", "gateway"], opens_port_on=south, port=1080)
    flags = "--sites", "north,south", "--rounds", "1", "--name", "run", *PUBLIC
    serving = net.server.start("paceline", "federate", "serve", *flags)
    keys = [net.run_folder / "keys" / f"{name}.key" for name in ("north", "south")]
    wait_for(lambda: keys[1].exists() or serving.poll() is not None)
    join = "paceline", "federate", "join", "tests.scripts.full_batch:train_at_site", "--folder", "site", "--key"
    sites = [north.start(*join, str(keys[0])), south.start(*join, str(keys[1]), ALL_PROXY="socks5://127.0.0.1:1080")]
    assert [net.server.wait(process) for process in (*sites, serving)] == [0, 0, 0]
    assert "through the proxy 127.0.0.1:1080 in ALL_PROXY" in south.output
    assert len({(host.folder / "site" / "model.safetensors").read_bytes() for host in net.workers}) == 1


def test_the_doctor_names_each_fault(net: Network) -> None:
    direct, hidden = net.workers
    net.admit_only(net.server, f"ip saddr != {namespaces.address(2)}")
    net.start_proxy()
    net.start_sshd()
    serving = net.serve("--workers", "1", *PUBLIC)
    invited = Invitation.read(net.invitation)
    cases = [
        (direct, invited.at(f"gpu.example:{PORT}"), "", "name", "spelling"),
        (direct, invited.at(f"{SERVER}:7001"), "", "port", "server is running"),
        (hidden, invited, "", "port", "firewall"),
        (direct, invited.at(f"{GATEWAY}:22"), "", "TLS", "did not answer with TLS"),
        (direct, Invitation(f"{invited.address}x", invited.token), "", "TLS", "another certificate"),
        (direct, Invitation(invited.address, b"wrong"), "", "token", "paceline invite"),
        (hidden, invited, PROXY.replace(str(PROXY_PORT), "3129"), "proxy", "cannot reach the proxy"),
        (hidden, invited, PROXY.replace("me:", "you:"), "proxy", "password"),
        (hidden, invited.at(f"{SERVER}:7001"), PROXY, "proxy", "refuses"),
        (hidden, invited, PROXY, None, "through the proxy"),
    ]
    for host, invitation, proxy, step, text in cases:
        start = len(host.output)
        code = host.wait(
            host.start("paceline", "doctor", "--json", PACELINE_INVITATION=str(invitation), HTTPS_PROXY=proxy)
        )
        printed = host.output[start:]
        assert (code, json.loads(printed[printed.index("{") :])["failed"]) == (7 if step else 0, step)
        assert text in printed
        assert PASSWORD not in printed
    net.assert_trained(serving, net.join(direct))
