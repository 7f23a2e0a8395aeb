"""Place each process in its own network namespace when the job sets `network`."""

import contextlib
import socket
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from paceline import job as jobs
from paceline.errors import AddressError, JobError
from paceline.job import Job
from paceline.launching.cluster.credentials import Credentials
from paceline.launching.socket_folder import socket_folder
from paceline.links import transport
from paceline.links.emulation import namespaces


@dataclass(frozen=True)
class Hosts:
    """The job as the processes see it, and the namespace and address of each process on an emulated host."""

    job: Job
    places: dict[tuple[str, int], tuple[str, str]] = field(default_factory=dict)

    def of(self, role: str, index: int) -> str:
        """Return a process's network namespace, or "" for the real host."""
        return self.places.get((role, index), ("", ""))[0]

    @contextlib.contextmanager
    def listeners(self, earlier: Credentials | None = None) -> Iterator[tuple[list[socket.socket], list[str]]]:
        """Bind the servers' sockets before any process starts, so that a port conflict fails early.

        Server 0 reuses its `earlier` certificate, and also its port if the job names none. Servers that listen on
        all interfaces get loopback addresses, which outlast a change of the host's address.
        """
        job = self.job
        sockets = []
        addresses = []
        role = "worker" if job.servers.placement == "colocated" else "server"
        tls = "on" if job.advertise and job.tls == "auto" else job.tls  # A forwarded loopback port leaves this host.
        with socket_folder() as folder, contextlib.ExitStack() as stack:
            for index in range(job.shards):
                namespace, host = self.places.get((role, index), ("", ""))
                host, port = (host, 0) if namespace else job.place(index)
                with namespaces.inside(namespace) if namespace else contextlib.nullcontext():
                    if job.over_tcp:
                        sock, address = _bind(host, port, tls, None if index else earlier)
                    else:
                        sock, address = transport.bind(f"unix:{folder}/server-{index}")
                sockets.append(stack.enter_context(sock))
                if transport.host_of(address) in transport.WILDCARD_HOSTS:
                    is_beside_first = job.place(0)[0] in transport.WILDCARD_HOSTS  # See `transport.as_reached`.
                    address = transport.with_host(address, "127.0.0.1" if is_beside_first else transport.own_address())
                addresses.append(address)
            yield sockets, addresses


def _bind(host: str, port: int, tls: str, earlier: Credentials | None) -> tuple[socket.socket, str]:
    if earlier is not None and not port:
        with contextlib.suppress(AddressError):  # Another process has taken the port.
            return transport.bind(transport.network_address(host, earlier.port, tls), earlier.identity)
    return transport.bind(transport.network_address(host, port, tls), earlier.identity if earlier else None)


@contextlib.contextmanager
def hosts_of(job: Job, say: Callable[[str], object]) -> Iterator[Hosts]:
    """Create temporary emulated hosts, or fall back to throttled connections. Raises JobError if neither works."""
    if not job.network or job.machines > 1:  # Machines slow down their own links.
        yield Hosts(job)
        return
    processes = [("worker", rank) for rank in range(job.workers)]
    if job.servers.placement != "colocated":
        processes += [("server", index) for index in range(job.shards)]
    with contextlib.ExitStack() as stack:
        try:
            paths = [job.paths.of(*process) for process in processes]
            star = namespaces.star(len(paths), [path.bits_per_s for path in paths], [path.delay_s for path in paths])
            names = stack.enter_context(star)
        except OSError as error:
            check_throttling(job, f"{error}")
            say(f"network: {error}; throttling each connection instead, so a server's total bandwidth is unlimited")
            yield Hosts(job)
            return
        say(f"network: each process runs on an emulated host without outside access; interfaces: {job.network}")
        within = jobs.job(job, network="", link="tcp", tls="on" if job.tls == "on" else "off")
        places = [(name, namespaces.address(i)) for i, name in enumerate(names)]
        yield Hosts(within, dict(zip(processes, places, strict=True)))


def check_throttling(job: Job, reason: str) -> None:
    """Raise JobError if throttling the connections to the servers cannot emulate the job's `network`."""
    if job.paths.has_delays:
        what = f"cannot emulate the latency of network = {job.network!r}: {reason}"
        raise JobError(what, "run it as root with iproute2 installed, or remove the latency")
    if job.network and job.exchange.kind != "servers":
        what = f'cannot emulate a network with via = "{job.via}": {reason}'
        raise JobError(what, "run it as root with iproute2 installed, so that network namespaces are available")
