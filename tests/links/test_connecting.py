"""Addresses with several endpoints, the choice of a proxy, and what a host tells others about itself."""

import base64
import contextlib
import select
import socket
import ssl
import subprocess
import threading
from collections.abc import Iterator

import pytest

from paceline import job as jobs
from paceline.errors import AddressError, AuthError, JobError
from paceline.links import transport
from paceline.links.emulation import namespaces
from paceline.links.endpoints import Endpoint, format_endpoints, read_endpoints
from paceline.links.transport import dialer, tls
from paceline.links.transport.address import endpoints_of, with_endpoints
from paceline.links.transport.advertised_address import advertised, loopback_warning, prefer_loopback
from paceline.links.transport.proxy import Proxy, ProxyFailed, proxy_for
from tests.support.listeners import closed_port, dropping_port, other_service
from tests.support.models import HANGS_S

TOKEN = b"secret"


@contextlib.contextmanager
def serving(address: str = "tls:127.0.0.1:0", token: bytes = TOKEN) -> Iterator[tuple[str, list[socket.socket]]]:
    """Yield a listener's address, and the connections that have proved the token."""
    listener, actual = transport.bind(address)
    loop, admitted = transport.EventLoop(), []
    loop.listen(listener, token, admitted.append)
    thread = threading.Thread(target=loop.run, daemon=True)
    thread.start()
    try:
        yield actual, admitted
    finally:
        loop.stop()
        thread.join(HANGS_S)
        for sock in admitted:
            sock.close()


def test_dead_endpoints_are_not_waited_out() -> None:
    with serving() as (address, _), closed_port() as closed, dropping_port() as dropping, other_service(b"") as silent:
        own = endpoints_of(address)[0]
        several = with_endpoints(address, [dropping, silent, closed, own])
        first = dialer.Dialer(several, TOKEN, 3600)
        with first.connect() as sock:
            assert sock.getpeername() == own
        second = dialer.Dialer(several, TOKEN, 3600)
        second.connect().close()
    assert [attempt.route.endpoint for attempt in first.attempts] == [dropping, silent, closed, own]
    assert second.attempts[0].route.endpoint == own


def test_a_stranger_gets_no_proof_even_if_it_has_the_token() -> None:
    with serving() as (stranger, admitted), serving() as (address, _):
        several = with_endpoints(address, [*endpoints_of(stranger), *endpoints_of(address)])
        with transport.connect(several, TOKEN, HANGS_S) as sock:
            assert sock.getpeername() == endpoints_of(address)[0]
    assert not admitted


def test_without_a_certificate_the_token_finds_the_host() -> None:
    with serving("tcp:127.0.0.1:0", b"another") as (stranger, _), serving("tcp:127.0.0.1:0") as (address, _):
        several = with_endpoints(address, [*endpoints_of(stranger), *endpoints_of(address)])
        with transport.connect(several, TOKEN, HANGS_S) as sock:
            assert sock.getpeername() == endpoints_of(address)[0]


def test_the_right_host_s_refusal_is_final() -> None:
    with serving() as (address, _), dropping_port() as dropping, pytest.raises(AuthError) as error:
        transport.connect(with_endpoints(address, [dropping, *endpoints_of(address)]), b"wrong", 3600)
    assert "did not accept" in error.value.what
    assert str(dropping) not in error.value.what


def test_a_failure_names_every_endpoint_and_the_doctor() -> None:
    with dropping_port() as dropping, closed_port() as closed, pytest.raises(AddressError) as error:
        transport.connect_to_server(f"tls:{dropping},{closed}", TOKEN, 2.0)
    assert f"{closed}: ECONNREFUSED" in error.value.what
    assert f"{dropping}: ETIMEDOUT" in error.value.what
    assert "paceline doctor" in error.value.fix


def test_a_closed_port_elsewhere_does_not_mean_that_the_server_has_ended() -> None:
    with closed_port() as closed:
        with serving() as (address, _):
            own = endpoints_of(address)[0]
            several = with_endpoints(address, [closed, own])
            transport.connect(several, TOKEN, HANGS_S).close()
        with dropping_port(own.port), pytest.raises(AddressError, match="ETIMEDOUT") as error:
            transport.connect(several, TOKEN, 0.5)
    assert "ECONNREFUSED" not in error.value.what


@pytest.mark.parametrize(("host", "expected"), [("gpu.example", "gpu.example"), ("127.0.0.1", "paceline")])
def test_the_hello_has_a_server_name(host: str, expected: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dialer, "resolve", lambda _host: ["127.0.0.1"])
    names: list[str] = []
    context = tls.server_context(tls.make_identity())
    context.sni_callback = lambda _sock, name, _context: names.append(name)

    def accept() -> None:
        with listener.accept()[0] as sock, contextlib.suppress(ssl.SSLError, OSError):
            context.wrap_socket(sock, server_side=True).close()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=accept, daemon=True).start()
        with pytest.raises(AuthError, match=tls.WRONG_CERTIFICATE):
            transport.connect(f"tls:{host}:{listener.getsockname()[1]}#other", TOKEN, HANGS_S)
    assert names == [expected]


# Proxies --------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("host", "no_proxy", "is_used"),
    [
        ("gpu.lab.example", "", True),
        ("127.0.0.1", "", False),
        ("::1", "", False),
        ("localhost", "", False),
        ("gpu.lab.example", "other, *", False),
        ("gpu.lab.example", "LAB.example", False),
        ("gpu.lab.example", ".lab.example", False),
        ("gpu.lab.example", "*.lab.example", False),
        ("gpu.lab.example", "ab.example", True),
        ("gpu.lab.example", "gpu.lab.example:7000", False),
        ("gpu.lab.example", "gpu.lab.example:443", True),
        ("10.1.2.3", "localhost, 10.0.0.0/8", False),
        ("10.1.2.3", "10.1.2.30,fd00::/8", True),
        ("fd00::5", "fd00::5", False),
        ("fd00::5", "[fd00::5]", False),
    ],
)
def test_which_hosts_use_the_proxy(host: str, no_proxy: str, is_used: bool) -> None:
    for case in (str.lower, str.upper):
        variables = {case("all_proxy"): "socks5://proxy.example", case("no_proxy"): no_proxy}
        assert (proxy_for(Endpoint(host, 7000), variables) is not None) == is_used


def test_the_precedence_of_the_variables() -> None:
    variables = {"HTTP_PROXY": "a", "ALL_PROXY": "b", "HTTPS_PROXY": "c", "https_proxy": ""}
    assert proxy_for(Endpoint("gpu.example", 1), variables) == Proxy("HTTPS_PROXY", "c")
    assert proxy_for(Endpoint("gpu.example", 1), {"HTTP_PROXY": "a"}) is None


@pytest.mark.parametrize(
    "url",
    [
        "http://me:hunter2@{}",
        "me:hunter2@{}/",
        "http://me:1234/hunter2@#?@{}",
        "http://me:hunter2\N{SNOWMAN}@{}",
        "socks5h://me:hunter2@{}",
        "https://me:hunter2@{}",
        "http://me:hunter2@{}:x",
        "http://me:hunter2",
    ],
)
def test_a_proxy_s_password_is_never_shown(url: str) -> None:
    with closed_port() as closed, other_service(b"hunter2 is no protocol\r\n") as other:
        for place in (closed, other):
            proxy = Proxy("HTTPS_PROXY", url.format(place))
            with pytest.raises(ProxyFailed, match="HTTPS_PROXY") as error:
                proxy.connect(Endpoint("gpu.example", 7000), HANGS_S)
            assert "hunter2" not in f"{error.value} {proxy} {proxy!r}"
            assert "ECONNREFUSED" not in error.value.what  # That would mean that the server has ended.


@pytest.mark.parametrize("cut", [5, 17, 26, 28, 29])
def test_a_proxy_s_reply_may_arrive_in_pieces(cut: int, monkeypatch: pytest.MonkeyPatch) -> None:
    reply = b"HTTP/1.1 200 OK\r\nVia: mock\r\n\r\n"
    pieces, requests, receive = [reply[:cut], reply[cut:] + b"tunnel"], [], socket.socket.recv

    def recv(sock: socket.socket, size: int) -> bytes:
        """Send the next piece only when the client has read all of the one before."""
        if not requests:
            requests.append(listener.accept()[0])
        if pieces and not select.select([sock], [], [], 0.01)[0]:
            requests[0].sendall(pieces.pop(0))
        return receive(sock, size)

    monkeypatch.setattr(socket.socket, "recv", recv)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        proxy = Proxy("HTTPS_PROXY", f"http://me:p%40ss@127.0.0.1:{listener.getsockname()[1]}")
        with proxy.connect(Endpoint("fd00::5", 7000), HANGS_S) as sock, requests[0] as proxied:
            assert sock.recv(100) == b"tunnel"
            lines = receive(proxied, 1000).decode().split("\r\n")
    assert lines[0] == "CONNECT [fd00::5]:7000 HTTP/1.1"
    assert lines[-3:] == [f"Proxy-Authorization: Basic {base64.b64encode(b'me:p@ss').decode()}", "", ""]


@pytest.mark.parametrize(
    ("reply", "text"),
    [
        (b"HTTP/1.1 407 Login\r\n", "requires another user name"),
        (b"HTTP/1.0 403\r\n", "refuses to connect"),
        (b"HTTP/1.1 502 Bad Gateway\r\n", "cannot reach gpu.example"),
        (b"HTTP/1.1 200 OK\r\nVia: mock\r\n", "timed out"),
    ],
)
def test_a_proxy_s_refusal_is_explained(reply: bytes, text: str) -> None:
    with other_service(reply) as place, pytest.raises(AddressError, match=text):
        Proxy("HTTPS_PROXY", str(place)).connect(Endpoint("gpu.example", 7000), 0.5 if text == "timed out" else HANGS_S)


# Advertised addresses -------------------------------------------------------------------------------------------------


def test_advertise_takes_names_and_addresses_with_optional_ports() -> None:
    found = read_endpoints("advertise", "a.example, 10.0.0.5:9000,fd00::5,[fd00::6],[fd00::7]:1,a.example", 7000)
    assert format_endpoints(found) == "a.example:7000,10.0.0.5:9000,[fd00::5]:7000,[fd00::6]:7000,[fd00::7]:1"


@pytest.mark.parametrize("text", ["a b", "a,", "a:", "a:0", "a:70000", "0.0.0.0", "::", "http://a", "a#b", "a/b"])
def test_an_invalid_advertise_is_an_error(text: str) -> None:
    with pytest.raises(JobError, match="advertise = "):
        jobs.job(listen="127.0.0.1:0", advertise=text)


def test_advertise_needs_listen() -> None:
    with pytest.raises(JobError, match="without listen"):
        jobs.job(advertise="a.example")


@pytest.mark.parametrize(
    ("listen", "bound", "told", "expected"),
    [
        ("desk", "127.0.1.1", "127.0.1.1", "--listen 0.0.0.0:7000 --advertise desk"),
        ("0.0.0.0", "0.0.0.0", "127.0.0.1", "only this host can join"),
        ("0.0.0.0", "0.0.0.0", "10.0.0.5", ""),
        ("localhost", "127.0.0.1", "127.0.0.1", ""),
    ],
)
def test_a_loopback_address_for_a_public_listener_warns(listen: str, bound: str, told: str, expected: str) -> None:
    warning = loopback_warning(listen, Endpoint(bound, 7000), [Endpoint(told, 7000)])
    assert expected in warning
    assert bool(warning) == bool(expected)


@pytest.fixture
def own_network() -> Iterator[None]:
    if reason := namespaces.why_unavailable():
        pytest.skip(reason)
    with namespaces.star(1, 1e9) as (name,), namespaces.inside(name):
        yield


def ip(*commands: str) -> None:
    subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True, timeout=HANGS_S)


@pytest.mark.usefixtures("own_network")
def test_a_wildcard_listener_advertises_every_plausible_address() -> None:
    for name, address in {"vpn0": "100.64.0.2/32", "docker0": "172.17.0.1/16"}.items():
        ip(f"link add {name} type bridge", f"addr add {address} dev {name}", f"link set {name} up")
    ip("addr add fd00::5/64 dev eth0 nodad", "addr add fd00::6/64 dev eth0 nodad preferred_lft 0")
    ip("route add default dev vpn0")
    ipv4 = f"100.64.0.2:7000,{namespaces.address(0)}:7000"
    assert format_endpoints(advertised(Endpoint("0.0.0.0", 7000))) == ipv4
    assert format_endpoints(advertised(Endpoint("::", 7000))) == f"{ipv4},[fd00::5]:7000"
    assert prefer_loopback("tls:[fd00::5]:7000#pin") == "tls:127.0.0.1:7000,[fd00::5]:7000#pin"
    assert prefer_loopback("tls:[fd00::9]:7000#pin") == "tls:[fd00::9]:7000#pin"
    with serving("tls:[::]:7000") as (address, _):
        for endpoint in advertised(Endpoint("::", 7000)):
            transport.connect(with_endpoints(address, [endpoint]), TOKEN, HANGS_S).close()


@pytest.mark.usefixtures("own_network")
def test_a_host_with_only_ipv6_listens_there() -> None:
    ip("addr flush dev eth0", "addr add fd00::5/64 dev eth0 nodad")
    assert transport.own_address() == "fd00::5"
    with serving("tls:0.0.0.0:7000") as (address, _):
        transport.connect(transport.with_host(address, "fd00::5"), TOKEN, HANGS_S).close()
