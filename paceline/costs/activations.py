"""Memory of a transformer's activations, by tensor and sequence parallelism, recomputation and pipeline schedule."""

import math
from typing import Literal

from paceline.costs.units import ONE, Bytes, Count, checked
from paceline.errors import JobError

Recompute = Literal["none", "selective", "full"]


@checked
def layer(
    micro_batch: Count,
    sequence: Count,
    hidden: Count,
    heads: Count,
    tensor: Count = ONE,
    sequence_parallel: bool = False,
    recompute: Recompute = "none",
) -> Bytes:
    """Bytes that one transformer layer keeps for backward on each device, with 16-bit activations and 1-byte dropout
    masks. With a = heads, t = tensor: s b h (10 + 24/t + 5 a s/(h t)); with sequence parallelism all of it is divided
    by t; selective recomputation drops the term with a; full recomputation keeps the layer's input, 2 s b h, of which
    sequence parallelism leaves each device its part. Source: Korthikanti et al. 2022, arXiv 2205.05198, table 2. Raises
    JobError where heads do not divide by `tensor`.

    >>> layer(1, 2048, 12288, 96)
    Bytes('2.869 GB')
    >>> layer(1, 2048, 12288, 96, tensor=8, sequence_parallel=True, recompute="selective")
    Bytes('107 MB')
    """
    if tensor < 1 or heads % tensor:
        raise JobError(f"{heads} heads over {tensor} devices", "give a tensor degree that divides the heads")
    sbh = sequence * micro_batch * hidden
    if recompute == "full":
        return Bytes(2 * sbh / (tensor if sequence_parallel else 1))
    attention = 5 * heads * sequence / hidden if recompute == "none" else 0.0
    whole = 10 / tensor if sequence_parallel else 10
    return Bytes(sbh * (whole + (24 + attention) / tensor))


@checked
def first_stage(
    per_layer: Bytes,
    layers: Count,
    stages: Count = ONE,
    chunks: Count = ONE,
    micro_batches: Count | None = None,
) -> Bytes:
    """Activation memory of the first pipeline stage, which is the fullest under 1F1B.

    It holds p micro-batches (or all, if there are fewer) of L/p layers. Interleaving over v `chunks` multiplies this by
    1 + (p − 1)/(p v). Source: Korthikanti et al. 2022, section 4.2.3.

    >>> first_stage("20 MB", 48)
    Bytes('960 MB')
    """
    if stages < 1 or chunks < 1 or layers % (stages * chunks):
        raise JobError(
            f"{layers} layers over {stages} stages of {chunks} chunks", "give stages and chunks that divide the layers"
        )
    flight = 1 + (stages - 1) / (stages * chunks) if chunks > 1 else 1.0
    if micro_batches is not None:
        flight = min(flight, micro_batches / stages)
    return Bytes(per_layer * layers * flight)


@checked
def kept(per_layer: Bytes, layers: Count, checkpoints: Count | None = None) -> Bytes:
    """Activations saved for backward: those of all layers, or one layer's worth per checkpoint.

    >>> kept("20 MB", 48), kept("20 MB", 48, 8)
    (Bytes('960 MB'), Bytes('160 MB'))
    """
    if checkpoints is not None and not 1 <= checkpoints <= layers:
        raise JobError(f"{checkpoints} checkpoints in {layers} layers", "give from 1 to as many as there are layers")
    return Bytes(per_layer * (layers if checkpoints is None else checkpoints))


@checked
def peak(per_layer: Bytes, layers: Count, checkpoints: Count) -> Bytes:
    """Peak memory during backward: c checkpoints plus one recomputed segment of ⌈L/c⌉ layers. The minimum is near c =
    √L. Source: Chen et al. 2016, arXiv 1604.06174.

    >>> peak("20 MB", 48, 8)
    Bytes('280 MB')
    """
    return Bytes(kept(per_layer, layers, checkpoints) + per_layer * math.ceil(layers / checkpoints))


@checked
def logits(
    micro_batch: Count,
    sequence: Count,
    vocabulary: Count,
    tensor: Count = ONE,
) -> Bytes:
    """Size of the 32-bit logits: 4 s b V / t. Their gradient briefly doubles it. Source: Korthikanti et al. 2022,
    section 4.3.

    >>> logits(1, 2048, 51200)
    Bytes('419.4 MB')
    """
    return Bytes(4 * sequence * micro_batch * vocabulary / tensor)


@checked
def attention_buffer(
    micro_batch: Count,
    sequence: Count,
    heads: Count,
    tensor: Count = ONE,
) -> Bytes:
    """Temporary 16-bit score matrices of one layer with unfused attention: 2 a s² b / t.

    >>> attention_buffer(1, 2048, 96, 8)
    Bytes('100.7 MB')
    """
    if tensor < 1 or heads % tensor:
        raise JobError(f"{heads} heads over {tensor} devices", "give a tensor degree that divides the heads")
    return Bytes(2 * heads * sequence**2 * micro_batch / tensor)
