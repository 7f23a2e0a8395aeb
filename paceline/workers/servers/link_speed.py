"""Measure a worker's link to the servers: with a probe, and from the times of a real exchange."""

from collections.abc import Sequence
from dataclasses import dataclass

from paceline.client.connection import Client
from paceline.job import Job
from paceline.links.link_probe import probe_link
from paceline.protocol import messages as m
from paceline.sums.auto_codec import SumTimes
from paceline.workers.servers.weight_receiver import Arrival

PROBE_BYTES = (8_000, 128_000, 512_000)
"""The largest is small, because every worker probes, and some pay for their traffic."""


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


@dataclass(frozen=True, slots=True)
class Upload:
    """The first half of an exchange. The times are those of `time.perf_counter`.

    Attributes:
        nbytes: The size of the gradient's payloads.
        queued_s: When the last of them was queued.
        awaited_s: When the worker stopped computing, to wait for the new weights.
    """

    nbytes: int
    queued_s: float
    awaited_s: float


def exchange_times(upload: Upload, arrivals: Sequence[Arrival], round_trip_s: float, step_s: float) -> SumTimes:
    """Separate the link's part of a step from all else, such as the servers' update and their wait for other workers.

    Args:
        upload: The step's gradient.
        arrivals: The chunks of weights that answered it. There must be at least one.
        round_trip_s: The link's latency, which no codec shortens.
        step_s: The time of the whole step.
    """
    first, *later = sorted(arrivals, key=lambda each: each.at_s)
    arrived_s = max(each.at_s for each in arrivals)
    shards = {each.shard for each in arrivals}
    # A shard that got its gradient early has also waited for the uploads to the other shards.
    held_s = min(max(each.held_s for each in arrivals if each.shard == shard) for shard in shards)
    link_s = max(0.0, arrived_s - upload.queued_s - held_s - round_trip_s)
    nbytes = upload.nbytes + sum(each.nbytes for each in arrivals)
    s_per_byte = link_s / nbytes

    # The backward pass hides an unknown part of the upload, so the download alone may show a slower link.
    if later_bytes := sum(each.nbytes for each in later):
        spread_s = max(each.held_s for each in arrivals) - min(each.held_s for each in arrivals)
        download_s = min(link_s, arrived_s - first.at_s - spread_s)
        s_per_byte = max(s_per_byte, download_s / later_bytes)

    exposed_s = min(link_s, max(0.0, arrived_s - upload.awaited_s))
    spare_s = max(0.0, upload.awaited_s - arrived_s)
    overlap_s = s_per_byte * nbytes - exposed_s + spare_s
    return SumTimes(compute_s=max(0.0, step_s - exposed_s), overlap_s=overlap_s, link_s_per_byte=s_per_byte)
