"""Measure a worker's link to the servers, and decide for `codec = "auto"` whether compression saves time on it."""

from __future__ import annotations

from paceline.comm.link_probe import probe_link
from paceline.costs import codecs as costs
from paceline.costs.units import BitsPerSecond, Bytes, Seconds
from paceline.exchange.client.connection import Client
from paceline.job import Job
from paceline.protocol import messages as m

PROBE_BYTES = (8_000, 128_000, 512_000)
"""The largest is small, because every worker probes, and some pay for their traffic."""

CODING_S_PER_BYTE = 1.2e-9
"""The approximate CPU time for 8-bit quantization plus decoding."""

MIN_BYTES = 100_000
"""Below this size, latency matters more than bandwidth."""


def measure_link(job: Job, client: Client) -> m.LinkSpeed | None:
    """Time a few echoes from a server. Return None if all servers are on this host and no limit is emulated."""
    is_paced = bool(job.pace("worker", client.rank))
    server = next((index for index in range(job.shards) if is_paced or not client.is_local(index)), None)
    if server is None:
        return None

    def echo(payload: bytes) -> None:
        client.send_to_server(server, m.Probe(payload))
        client.wait(lambda: client.poll(m.Probe), job.start_s, "the answer to its bandwidth probe")

    return m.LinkSpeed(*probe_link(echo, PROBE_BYTES))


def should_compress(nbytes: int, seconds: float) -> tuple[bool, str]:
    """Return whether 8-bit compression helps on a link that carries `nbytes` in `seconds`, and the reason."""
    if nbytes < MIN_BYTES:
        return False, f"the model is small, with {Bytes(nbytes)}"
    whole, rate = Bytes(nbytes), BitsPerSecond(8 * nbytes / max(seconds, 1e-9))
    border = costs.break_even(whole, Bytes(nbytes / 4), Seconds(nbytes * CODING_S_PER_BYTE))
    pays = rate < border
    return pays, f"the bandwidth to the servers is {rate}, and compression helps below {border}"
