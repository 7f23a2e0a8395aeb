"""Large-batch scaling rules, speed-up laws and loss scaling."""

import math
from typing import Literal

from paceline.costs.units import ONE, Count, Number, Ratio, Seconds, Share, checked
from paceline.errors import JobError


@checked
def global_batch(workers: Count, local_batch: Count, accumulate: Count = ONE) -> Count:
    """Examples in one update: K b a.

    >>> global_batch(8, 32)
    Count('256')
    """
    return Count(workers * local_batch * accumulate)


@checked
def scaled_rate(base: Number, base_batch: Count, batch: Count, rule: Literal["linear", "sqrt"] = "linear") -> Number:
    """The learning rate of another batch size: linear, base B/B₀ (Goyal et al. 2017, arXiv 1706.02677, for SGD); sqrt,
    base √(B/B₀) (Krizhevsky 2014, arXiv 1404.5997; Malladi et al. 2022, arXiv 2205.10287, for Adam).

    >>> scaled_rate(0.1, 256, 8192), scaled_rate(0.1, 256, 1024, "sqrt")
    (Number('3.2'), Number('0.2'))
    """
    ratio = batch / base_batch
    return Number(base * (ratio if rule == "linear" else math.sqrt(ratio)))


@checked
def warmed_rate(rate: Number, step: Count, steps: Count, start: Number = Number(0)) -> Number:  # noqa: B008
    """The rate at `step` of a linear warm-up over `steps`: start + (rate − start) min(1, step/steps). Source: Goyal et
    al. 2017, section 2.2, who start from the rate of the small batch.

    >>> warmed_rate(0.4, 250, 1000)
    Number('0.1')
    """
    part = 1.0 if step >= steps else step / steps
    return Number(start + (rate - start) * part)


@checked
def speedup(one: Seconds, parallel: Seconds) -> Ratio:
    """T₁/T_K.

    >>> speedup("480 min", "75 min")
    Ratio('6.40 ×')
    """
    return Ratio(one / parallel)


@checked
def efficiency(one: Seconds, parallel: Seconds, workers: Count) -> Ratio:
    """Scaling efficiency: T₁/(K T_K). Cache effects can raise it above 1.

    >>> efficiency("480 min", "75 min", 8)
    Ratio('0.80 ×')
    """
    return Ratio(speedup(one, parallel) / workers)


@checked
def overhead(one: Seconds, parallel: Seconds, workers: Count) -> Seconds:
    """Extra worker time: K T_K − T₁. Raises JobError for a superlinear speed-up.

    >>> overhead("480 min", "75 min", 8)
    Seconds('2 h')
    """
    lost = workers * parallel - one
    if lost < 0:
        raise JobError(f"{workers} workers took {parallel}, one {one}: a speed-up beyond {workers}", "check the times")
    return Seconds(lost)


@checked
def ideal_time(one: Seconds, workers: Count) -> Seconds:
    """T₁/K.

    >>> ideal_time("64 d", 16)
    Seconds('4 d')
    """
    return Seconds(one / workers)


@checked
def amdahl(serial: Share, workers: Count) -> Ratio:
    """1/(s + (1 − s)/K): the speed-up of a fixed amount of work. Source: Amdahl 1967.

    >>> amdahl("5%", 16)
    Ratio('9.14 ×')
    """
    return Ratio(1 / (serial + (1 - serial) / workers))


@checked
def gustafson(serial: Share, workers: Count) -> Ratio:
    """K − s (K − 1): the speed-up where the work grows with the workers. Source: Gustafson 1988.

    >>> gustafson("5%", 16)
    Ratio('15.25 ×')
    """
    if not workers:
        raise JobError("0 workers", "give 1 or more")
    return Ratio(workers - serial * (workers - 1))


@checked
def steps_for_batch(batch: Number, noise_scale: Number, least_steps: Count) -> Number:
    """Updates to a given loss with another batch: S_min (1 + B_noise/B). Source: McCandlish et al. 2018,
    arXiv 1812.06162, equation 2.11.

    >>> steps_for_batch(256, 1024, 1000)
    Number('5000')
    """
    return Number(least_steps * (1 + noise_scale / batch))


@checked
def effective_throughput(throughput: Number, batch: Number, noise_scale: Number) -> Number:
    """Examples per second, discounted for the diminishing returns of large batches: X/(1 + B/B_noise). Source:
    McCandlish et al. 2018, arXiv 1812.06162.

    >>> effective_throughput(1000, 1024, 1024)
    Number('500')
    """
    return Number(throughput / (1 + batch / noise_scale))


@checked
def scaled_gradient(gradient: Number, loss_scale: Number) -> Number:
    """The gradient after loss scaling: g S.

    >>> scaled_gradient(3e-8, 1024)
    Number('3.072e-05')
    """
    return Number(gradient * loss_scale)


FP16_LEAST = 2.0**-24
"""The smallest positive float16, a subnormal."""

FP16_MOST = 65504.0


@checked
def loss_scale_range(smallest: Number, largest: Number) -> tuple[Number, Number]:
    """The least and the largest power of two by which gradients between these magnitudes all stay within float16's
    range, 2⁻²⁴ to 65504. Source: Micikevicius et al. 2018, arXiv 1710.03740, section 3.2. Raises JobError when there
    is none.

    >>> loss_scale_range(3e-8, 2)
    (Number('2'), Number('1.638e+04'))
    """
    if not 0 < smallest <= largest:
        raise JobError(f"gradients from {smallest} to {largest}", "give two magnitudes above 0, the smaller first")
    least = 2.0 ** math.ceil(math.log2(FP16_LEAST / smallest))
    most = 2.0 ** math.floor(math.log2(FP16_MOST / largest))
    if least > most:
        raise JobError(
            f"no scale keeps gradients from {smallest} to {largest} within float16", "use bfloat16, or clip gradients"
        )
    return Number(least), Number(most)
