"""Run a model without gradients or micro-batches: each unit's owner computes it and broadcasts the output."""

from __future__ import annotations

from typing import Any

from paceline.parallel.pipeline import huggingface, randomness
from paceline.parallel.pipeline.interception import Invocation
from paceline.parallel.pipeline.messages import Channel
from paceline.parallel.pipeline.micro_batches import count_rows


def relay(channel: Channel, invocation: Invocation) -> Any:
    """Return the unit's output on all ranks, and keep their caches and random states in step."""
    owner, device = invocation.unit.rank, channel.device
    if owner is None:
        return invocation.compute()
    caches = huggingface.find_caches((invocation.args, invocation.kwargs))
    message = None
    if owner == channel.rank:
        before = randomness.fingerprint(device)
        output = invocation.compute()
        seed = None if randomness.fingerprint(device) == before else randomness.draw_seed()
        message = output, seed, [huggingface.cache_lengths(cache) for cache in caches]
    output, seed, lengths = channel.broadcast(message, owner)
    if seed is not None:
        randomness.seed_torch(seed, device)
    if owner != channel.rank:
        huggingface.record_output(invocation, output)
        for cache, layers in zip(caches, lengths, strict=True):
            huggingface.mirror_cache(cache, layers, count_rows(output), device)
    return output
