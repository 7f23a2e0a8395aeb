"""Check the properties of a job's codecs. `config/combinations.py` has the rules that hold for every codec."""

from typing import Any

from paceline.codecs.core import REGISTRY, parse
from paceline.config import backends
from paceline.errors import JobError
from paceline.links.collectives import gossip_graphs

SUM_FIX = 'use "auto", or "16bit", "8bit", "4bit", "2bit", "1bit" or "half"'


def check_can_sum(name: str, setting: str = "", other_fix: str = "") -> None:
    """Raise JobError unless the codec with this name can compress the gradient sum that a `setting` asks for."""
    codec = parse(name)
    if not (codec.can_sum and codec.exact):
        raise JobError(f'codec = "{name}"{setting} cannot compress a sum of gradients', SUM_FIX + other_fix)


def check(job: Any) -> None:
    """Raise JobError if a codec is unknown, or is not exact enough for its use."""
    codec = parse(job.codec)
    down = parse(job.codec_down)
    if job.codec_down == "auto":
        raise JobError('codec_down = "auto"', 'name a codec, such as "int8"')
    if not down.exact:
        what = f'codec_down = "{job.codec_down}": its decoding is not bitwise identical on all machines'
        raise JobError(what, 'use "int8" or "int4"')
    if job.is_pooled or job.ddp:
        check_can_sum(job.codec, " with ddp" if job.ddp else f" with machines = {job.machines}")
    elif isinstance(job.exchange, backends.AllReduce):
        check_can_sum(job.codec, f' with via = "{job.via}"', '; or use via = "servers", which can be colocated')
    if isinstance(job.exchange, backends.Gossip) and job.codec != "none":
        what = f'codec = "{job.codec}" with via = "{job.via}"'
        if not job.has_fixed_codec:
            raise JobError(f"{what}: neighbours do not measure their links", 'use "int8", or remove codec')
        if codec.rough or not codec.exact:
            fine = [kind for kind, cls in REGISTRY.items() if cls.exact and not cls.rough and kind != "none"]
            raise JobError(f"{what}: the replicas would not converge", f"use one of {', '.join(fine)}")
        if gossip_graphs.parse(job.exchange.graph).is_one_way:
            raise JobError(f"{what}: the graph has directed edges", "use an undirected graph, or remove codec")
