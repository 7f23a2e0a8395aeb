"""Open a TCP connection through the HTTP or SOCKS proxy that `HTTPS_PROXY` or `ALL_PROXY` names."""

import base64
import contextlib
import ipaddress
import os
import re
import socket
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from urllib.parse import unquote

from paceline.errors import AddressError
from paceline.links.endpoints import Endpoint, ip_of, is_loopback

VARIABLES = "https_proxy", "HTTPS_PROXY", "all_proxy", "ALL_PROXY"
"""In order of precedence."""

SCHEMES = {"http": "HTTP", "socks4": "SOCKS4", "socks4a": "SOCKS4", "socks5": "SOCKS5", "socks5h": "SOCKS5"}

SOCKS_FORBIDDEN = 2

MAX_REPLY_BYTES = 1 << 16

_URL = re.compile(
    r"(?:(?P<scheme>\w+)://)?(?:(?P<login>.*)@)?(?P<host>[\w.-]+|\[[\w:.]+\])(?::(?P<port>[0-9]{1,5}))?/?", re.DOTALL
)
"""The login extends to the last `@`, so that no part of an unescaped password is mistaken for the host and shown."""


class ProxyFailed(AddressError):
    """The proxy is at fault, and not the server behind it."""


@dataclass(frozen=True)
class Proxy:
    """The proxy in an environment `variable`. An invalid `url` is an error only once the proxy is needed."""

    variable: str
    url: str = field(repr=False)

    def __str__(self) -> str:
        found = _URL.fullmatch(self.url)
        place = f" {found['host']}{':' + found['port'] if found['port'] else ''}" if found else ""
        return f"the proxy{place} in {self.variable}"

    def connect(self, target: Endpoint, timeout_s: float) -> socket.socket:
        """Return a socket to `target`. Raises ProxyFailed, or AddressError if the proxy cannot reach the target."""
        from python_socks import ProxyConnectionError, ProxyError, ProxyType
        from python_socks.sync import Proxy as Client

        found = _URL.fullmatch(self.url)
        scheme = (found["scheme"] or "http").lower() if found else ""
        if not found or scheme not in SCHEMES or int(found["port"] or 0) > 65535:
            fix = "write it as http://USER:PASSWORD@HOST:PORT or socks5://HOST:PORT; the login is optional"
            raise ProxyFailed(f"{self.variable} is not the URL of an HTTP or SOCKS proxy", fix)
        user, _, password = map(unquote, (found["login"] or "").partition(":"))
        port = int(found["port"] or (80 if scheme == "http" else 1080))
        kind = ProxyType[SCHEMES[scheme]]
        resolves_names = scheme != "socks4"
        place = Endpoint(found["host"].strip("[]"), port)
        try:
            if scheme == "http":
                return _http_tunnel(place, f"{user}:{password}" if user else "", target, timeout_s)
            client = Client(kind, place.host, port, user, password, resolves_names)
            sock: socket.socket = client.connect(target.host, target.port, timeout_s)
        except ProxyConnectionError as error:
            reason = getattr(error.__cause__, "strerror", None) or "timed out"
            raise ProxyFailed(f"cannot reach {self}: {reason}", f"correct {self.variable}, or unset it") from None
        except ProxyError as error:
            raise self._refusal(target, scheme == "http", error.error_code, str(error)) from None
        except OSError as error:
            what = f"{self} did not connect to {target}: {error.strerror or 'timed out'}"
            raise AddressError(what, f"check that the proxy can reach port {target.port} of the server") from None
        except ValueError:  # Its text may quote the password.
            raise ProxyFailed(f"the login of {self} cannot be sent", "use only ASCII characters in it") from None
        return sock

    def _refusal(self, target: Endpoint, is_http: bool, code: int | None, text: str) -> AddressError:
        """Explain a negative reply. The text of an HTTP reply is left out, because it could repeat the request."""
        reply = f"HTTP status {code}" if is_http else text
        if code in (401, 407) or (not is_http and "authentication" in text.lower()):
            fix = f"put a valid login in {self.variable}, as in http://USER:PASSWORD@HOST:PORT"
            return ProxyFailed(f"{self} requires another user name and password: {reply}", fix)
        if code is None:
            what = f"{self} gave no valid {'HTTP' if is_http else 'SOCKS'} reply about {target}"
            return ProxyFailed(what, "check the proxy's port and scheme, and that it can reach the server")
        if code < 500 if is_http else code == SOCKS_FORBIDDEN:
            fix = "check the proxy's login and rules; many allow only port 443, so serve with --listen 0.0.0.0:443"
            return ProxyFailed(f"{self} refuses to connect to {target}: {reply}", fix)
        fix = f"check that the server is running, and that the proxy can reach its port {target.port}"
        return AddressError(f"{self} cannot reach {target}: {reply}", fix)


def _http_tunnel(proxy: Endpoint, login: str, target: Endpoint, timeout_s: float) -> socket.socket:
    """Send CONNECT, and read exactly the reply. It raises the errors of python-socks.

    That library reads only once, so the rest of a reply that arrives in pieces would stay in the tunnel.
    """
    from python_socks import ProxyConnectionError, ProxyError

    lines = [f"CONNECT {target} HTTP/1.1", f"Host: {target}"]
    if login:
        lines.append(f"Proxy-Authorization: Basic {base64.b64encode(login.encode('latin1')).decode()}")
    try:
        sock = socket.create_connection(proxy, timeout_s)
    except OSError as error:
        raise ProxyConnectionError from error
    with contextlib.ExitStack() as on_error:
        on_error.enter_context(sock)
        sock.sendall("\r\n".join([*lines, "", ""]).encode())
        reply = _reply_lines(sock, time.monotonic() + timeout_s)
        status = re.match(rb"HTTP/\S+ +(\d{3})\b", next(reply, b""))
        code = int(status[1]) if status else None
        if code is None or not 200 <= code < 300:
            raise ProxyError("the proxy has refused", error_code=code)
        if b"" not in reply:
            raise ProxyError("the reply is incomplete")
        on_error.pop_all()
    sock.settimeout(timeout_s)
    return sock


def _reply_lines(sock: socket.socket, deadline_s: float) -> Iterator[bytes]:
    """Yield lines without their ends, and read no byte beyond the last one that was asked for."""
    line = bytearray()
    for _ in range(MAX_REPLY_BYTES):
        sock.settimeout(max(deadline_s - time.monotonic(), 1e-3))
        if not (byte := sock.recv(1)):
            return
        if byte == b"\n":
            yield bytes(line).removesuffix(b"\r")
            line.clear()
        else:
            line += byte


def proxy_for(target: Endpoint, variables: Mapping[str, str] = os.environ) -> Proxy | None:
    """Return the proxy to use for `target`, unless it is a loopback address or matches `NO_PROXY`."""
    variable = next((name for name in VARIABLES if variables.get(name, "").strip()), None)
    exempt = variables.get("no_proxy") or variables.get("NO_PROXY", "")
    if variable is None or is_loopback(target.host) or _is_exempt(target, exempt.replace(",", " ").split()):
        return None
    return Proxy(variable, variables[variable].strip())


def _is_exempt(target: Endpoint, patterns: list[str]) -> bool:
    """Match `*`, names with their subdomains, IP addresses and networks. A name or address may have a port."""
    from urllib.request import proxy_bypass_environment  # type: ignore[attr-defined]

    ip = ip_of(target.host)
    for pattern in patterns:
        with contextlib.suppress(ValueError):
            if ip is not None and ip in ipaddress.ip_network(pattern, strict=False):
                return True
    names = ",".join(pattern.removeprefix("*") for pattern in patterns)
    return "*" in patterns or bool(proxy_bypass_environment(str(target), {"no": names}))
