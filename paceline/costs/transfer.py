"""Time and traffic of point-to-point transfers and parameter-server steps."""

from typing import Literal

from paceline.costs.units import NO_TIME, ONE, BitsPerSecond, Bytes, Count, Number, Seconds, checked
from paceline.errors import JobError


def rate(link: BitsPerSecond) -> float:
    """Convert a link's bandwidth to bytes per second. Raises JobError if it is 0.

    >>> rate(BitsPerSecond("8 Gbit/s"))
    1000000000.0
    """
    if not link:
        raise JobError("a link of 0 bit/s", "give a rate above 0")
    return link.bytes_per_s


@checked
def time_s(payload: Bytes, link: BitsPerSecond, latency: Seconds = NO_TIME, messages: Count = ONE) -> Seconds:
    """Seconds one way: latency for each message, and 8 bits for each byte: a m + 8 S / B. Source: Hockney 1994.

    >>> time_s("140 GB", "100 Gbit/s")
    Seconds('11.2 s')
    """
    return Seconds(latency * messages + payload / rate(link))


@checked
def half_bandwidth_size(link: BitsPerSecond, latency: Seconds) -> Bytes:
    """The payload size below which latency dominates: n½ = a B / 8. Source: Hockney 1994.

    >>> half_bandwidth_size("100 Gbit/s", "10 us")
    Bytes('125 kB')
    """
    return Bytes(latency * rate(link))


@checked
def push_pull_volume(workers: Count, parameters: Count, bytes_gradient: Number, bytes_parameter: Number) -> Bytes:
    """Bytes that all workers push and pull in a synchronous step: K P (g + p).

    >>> push_pull_volume(8, "7B", 2, 2)
    Bytes('224 GB')
    """
    return Bytes(workers * parameters * (bytes_gradient + bytes_parameter))


@checked
def push_pull(
    workers: Count,
    servers: Count,
    gradients: Bytes,
    parameters: Bytes,
    link: BitsPerSecond,
    latency: Seconds = NO_TIME,
    placement: Literal["dedicated", "colocated"] = "dedicated",
) -> Seconds:
    """Time to push the whole model's `gradients` and pull its `parameters` on full-duplex links, without overlap.

    With dedicated servers the busier link decides: (g + p) max(1, K/S) / B. A colocated server reaches its own worker
    locally: (g + p) (K − 1)/S / B. Source: Li et al. 2014, "Scaling distributed machine learning with the parameter
    server", for the link model.

    >>> push_pull(8, 2, "1 GB", "1 GB", "80 Gbit/s")
    Seconds('800 ms')
    >>> push_pull(4, 4, "1 GB", "1 GB", "80 Gbit/s", placement="colocated")
    Seconds('150 ms')
    """
    if workers < 1 or servers < 1:
        raise JobError(f"{workers} workers and {servers} servers", "give 1 or more of each")
    whole = gradients + parameters
    if placement == "colocated":
        if servers > workers:
            raise JobError(f"{servers} colocated servers", f"give at most {workers}, one per worker")
        return Seconds(2 * latency + whole * (workers - 1) / servers / rate(link))
    return Seconds(2 * latency + whole * max(1.0, workers / servers) / rate(link))
