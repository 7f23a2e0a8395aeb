"""Check a job's codecs against its other settings."""

from __future__ import annotations

from typing import Any

from paceline.codecs.core import REGISTRY, Codec, parse
from paceline.comm.collectives import gossip_graphs
from paceline.config import backends
from paceline.errors import JobError


def check(job: Any) -> None:
    """Raise JobError if a codec is unknown, or does not work with the job's backend, link or policy."""
    for key in ("codec", "codec_down"):
        if (text := getattr(job, key)) == "none":
            continue
        codec = parse(text)
        if text == "auto":
            if key == "codec_down":
                raise JobError('codec_down = "auto"', 'name a codec, such as "int8"')
            continue  # it falls back to no compression
        if job.link == "shm":
            raise JobError(f'{key} = "{text}" with link = "shm"', "shared memory needs no compression: remove one")
        if isinstance(job.exchange, backends.Shared):
            raise JobError(f'{key} = "{text}" with via = "shared"', f"shared memory needs no compression: remove {key}")
        if isinstance(job.exchange, backends.Gossip):
            _check_gossip(key, codec, job)
        elif isinstance(job.exchange, backends.AllReduce):
            what = f'{key} = "{text}" with via = "{job.via}"'
            raise JobError(what, f'use via = "servers" (which can be colocated with the workers), or remove {key}')
        if key == "codec_down" and not codec.exact:
            what = f'codec_down = "{text}": its decoding is not bitwise identical on all machines'
            raise JobError(what, 'use "int8" or "int4"')
        if key == "codec_down" and job.when.needs_read:
            what = f'codec_down = "{text}" with delay compensation, which needs the exact weights that workers read'
            raise JobError(what, "remove codec_down, or use another policy")


def _check_gossip(key: str, codec: Codec, job: Any) -> None:
    what = f'{key} = "{getattr(job, key)}" with via = "{job.via}"'
    if key == "codec_down":
        raise JobError(f"{what}: gossip has no downloads", "remove codec_down: codec applies to all gossip traffic")
    if codec.rough or not codec.exact:
        fine = [kind for kind, cls in REGISTRY.items() if cls.exact and not cls.rough and kind != "none"]
        raise JobError(f"{what}: the replicas would not converge", f"use one of {', '.join(fine)}")
    if gossip_graphs.parse(job.exchange.graph).is_one_way:
        raise JobError(f"{what}: the graph has directed edges", "use an undirected graph, or remove codec")
