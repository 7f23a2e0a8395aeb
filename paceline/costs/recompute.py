"""Activation checkpointing: memory saved, FLOPs added, and optimal checkpoint placement."""

from dataclasses import dataclass
from itertools import accumulate, pairwise
from operator import add

from paceline.costs.units import Bytes, Flops, Ratio, Share, checked
from paceline.errors import JobError


@dataclass(frozen=True)
class Placement:
    """The indices of checkpointed layers (always including 0), the peak memory, and the recomputed FLOPs."""

    kept: tuple[int, ...]
    peak: Bytes
    again: Flops


@checked
def added(forward: Flops, backward: Flops, again: Flops) -> Ratio:
    """FLOPs of a step with `again` recomputed, relative to none: (f + b + r)/(f + b). Source: Chen et al. 2016, arXiv
    1604.06174.

    >>> added("1 TFLOP", "2 TFLOP", "1 TFLOP")
    Ratio('1.33 ×')
    """
    return Ratio((forward + backward + again) / (forward + backward))


@checked
def saved(whole: Bytes, left: Bytes) -> Share:
    """The fraction of activation memory saved: 1 − left/whole.

    >>> saved("960 MB", "160 MB")
    Share('83.3%')
    """
    if not 0 < whole >= left:
        raise JobError(f"{left} left of {whole}", "give the whole above 0, and no more left than that")
    return Share(1 - left / whole)


@checked
def place(inputs: tuple[Bytes, ...], inner: tuple[Bytes, ...], flops: tuple[Flops, ...], limit: Bytes) -> Placement:
    """Place checkpoints in a chain of layers to minimize recomputation within `limit` bytes.

    `inputs`, `inner` and `flops` give each layer's input size, saved activations and forward FLOPs. Every segment but
    the last is recomputed. A segment's backward pass needs its activations plus all checkpoints up to it. The result is
    exact, by O(n²) dynamic programming. Source: the segments of Chen et al. 2016, arXiv 1604.06174. Raises JobError if
    the lengths differ or nothing fits.

    >>> place(["1 B"] * 6, ["10 B"] * 6, ["5 FLOP"] * 6, "100 B").kept
    (0,)
    >>> place(["1 B"] * 6, ["10 B"] * 6, ["5 FLOP"] * 6, "34 B")
    Placement(kept=(0, 3), peak=Bytes('32 B'), again=Flops('15 FLOP'))
    """
    n = len(inner)
    if not n or len(inputs) != n or len(flops) != n:
        raise JobError(f"{len(inputs)} inputs, {n} layers, {len(flops)} FLOPs", "give one of each for every layer")
    before = [0.0, *accumulate(inner)]  # the bytes of all layers before each
    fewest: dict[int, tuple[float, tuple[int, ...]]] = {0: (inputs[0], (0,))}
    """The fewest bytes of inputs kept when a segment begins at a layer, and which they are."""
    for j in range(1, n):
        fits = [at for i, at in fewest.items() if at[0] + before[j] - before[i] <= limit]
        if fits:
            bytes_, kept = min(fits)
            fewest[j] = (bytes_ + inputs[j], (*kept, j))
    for i, (bytes_, kept) in sorted(fewest.items()):  # the longest last segment first
        if bytes_ + before[n] - before[i] <= limit:
            held = accumulate(inputs[at] for at in kept)
            sizes = (before[end] - before[start] for start, end in pairwise((*kept, n)))
            return Placement(kept, Bytes(max(map(add, held, sizes))), Flops(sum(flops[:i])))
    every = max(map(add, accumulate(inputs), inner))
    raise JobError(f"no placement of checkpoints fits {limit}", f"with every layer's input kept, it is {Bytes(every)}")
