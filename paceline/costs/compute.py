"""Parameter counts, FLOPs and hardware utilisation of transformers."""

from paceline.costs.activations import Recompute
from paceline.costs.units import ONE, Bytes, BytesPerSecond, Count, Flops, FlopsPerSecond, Seconds, Share, checked
from paceline.errors import JobError


@checked
def gpt_parameters(layers: Count, hidden: Count, vocabulary: Count, sequence: Count) -> Count:
    """12 L h² (1 + 13/(12 h) + (V + s)/(12 L h)): weights and biases of the layers, embeddings of tokens and positions
    (the output shares the tokens'). Source: Narayanan et al. 2021, arXiv 2104.04473, equation 2.

    >>> gpt_parameters(96, 12288, 51200, 2048)
    Count('1.746e+11')
    """
    L = int(layers)
    h = int(hidden)
    V = int(vocabulary)
    s = int(sequence)
    return Count(12 * L * h**2 + 13 * L * h + (V + s) * h)


@checked
def gpt_flops(
    batch: Count,
    sequence: Count,
    layers: Count,
    hidden: Count,
    vocabulary: Count,
    recompute: Recompute = "none",
) -> Flops:
    """Operations of one iteration's matrix products: forward, and twice that backward,
    72 B s L h² (1 + s/(6 h) + V/(12 L h)); full recomputation runs the layers' forward again,
    + 24 B s L h² (1 + s/(6 h)); selective recomputation the attention's two products, + 4 B s² L h. Sources: Narayanan
    et al. 2021, equation 3; Korthikanti et al. 2022, arXiv 2205.05198, appendix A, which for selective recomputation
    adds three times as much.

    >>> gpt_flops(1536, 2048, 96, 12288, 51200, "full")
    Flops('4.511 EFLOP')
    """
    B, s, L, h, V = (float(x) for x in (batch, sequence, layers, hidden, vocabulary))
    whole = 72 * B * s * L * h**2 * (1 + s / (6 * h) + V / (12 * L * h))
    if recompute == "selective":
        whole += 4 * B * s**2 * L * h
    if recompute == "full":
        whole += 24 * B * s * L * h**2 * (1 + s / (6 * h))
    return Flops(whole)


@checked
def training_flops(parameters: Count, tokens: Count) -> Flops:
    """6 N D: 2 forward and 4 backward FLOPs per parameter and token. Source: Kaplan et al. 2020, arXiv 2001.08361.

    >>> training_flops("70B", "1.4T")
    Flops('588 ZFLOP')
    """
    return Flops(6 * parameters * tokens)


@checked
def token_flops(parameters: Count, layers: Count, hidden: Count, sequence: Count) -> Flops:
    """Operations of training on one token, attention's included: 6 N + 12 L h s. Source: Chowdhery et al. 2022 (PaLM),
    arXiv 2204.02311, appendix B.

    >>> token_flops("6658859008", 32, 4096, 2048)
    Flops('43.17 GFLOP')
    """
    return Flops(6 * parameters + 12 * layers * hidden * sequence)


@checked
def utilisation(work: Flops, time: Seconds, peak: FlopsPerSecond, devices: Count = ONE) -> Share:
    """work / (n t peak): MFU for model FLOPs, or HFU for executed FLOPs. Raises JobError above 100%.

    >>> utilisation("1 PFLOP", "10 s", "312 TFLOP/s")
    Share('32.1%')
    """
    found = work / (time * peak * devices) if time * peak * devices else float("inf")
    if found > 1:
        raise JobError(f"{work} in {time} on {devices} devices is above their peak of {peak}", "check peak and time")
    return Share(found)


@checked
def compute_time(work: Flops, peak: FlopsPerSecond, devices: Count, reached: Share) -> Seconds:
    """Seconds of `work` on devices that reach this share of their peak: work / (n peak share).

    >>> compute_time("4.5 EFLOP", "312 TFLOP/s", 1024, "50%")
    Seconds('28.17 s')
    """
    return Seconds(work / (devices * peak * reached))


@checked
def roofline(work: Flops, moved: Bytes, peak: FlopsPerSecond, bandwidth: BytesPerSecond) -> Seconds:
    """Seconds of a kernel: the longer of computing and moving its bytes. Source: Williams, Waterman and Patterson 2009.

    >>> roofline("1 TFLOP", "10 GB", "100 TFLOP/s", "1 TB/s")
    Seconds('10 ms')
    """
    return Seconds(max(work / peak, moved / bandwidth))


@checked
def days(total: Flops, per_device: FlopsPerSecond, devices: Count) -> Seconds:
    """Seconds of a whole training run at an achieved rate for each device.

    >>> days("100 ZFLOP", "150 TFLOP/s", 1024)
    Seconds('7.535 d')
    """
    return Seconds(total / (per_device * devices))
