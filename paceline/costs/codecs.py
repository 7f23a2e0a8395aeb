"""Gradient compression: compressed sizes and break-even bandwidth."""

import math
from collections.abc import Mapping
from typing import Literal

from paceline.costs.transfer import rate
from paceline.costs.units import BitsPerSecond, Bytes, Count, Ratio, Seconds, Share, checked
from paceline.errors import JobError

Codec = Literal["none", "fp16", "bf16", "int16", "int8", "int4", "int2", "sign", "ternary"]

BITS: dict[str, float] = {
    "none": 32, "fp16": 16, "bf16": 16, "int16": 16, "int8": 8, "int4": 4, "int2": 2, "sign": 1,
    "ternary": 2,
}  # fmt: skip

BLOCKS: dict[str, int] = {
    "int16": 1024, "int8": 256, "int4": 64, "int2": 128, "sign": 1024, "ternary": 1024,
}  # fmt: skip
"""Elements per quantization scale, as in `paceline.codecs`."""

AUTO_CODECS: tuple[Codec, ...] = ("none", "int16", "int8", "int4", "int2")
"""The choices of `codec = "auto"`, from the most bits to the fewest. Two bits already cost some loss."""

TOLERANCE = 0.05
TOLERANCE_S = 0.01
"""An exact sum counts as hidden if compression would save less than this share of a step, or less than this time."""

COMPRESSED_TOLERANCE = 0.02
"""The same share for a compressed sum, whose result is no longer exact anyway."""

HINT_SAVING = 0.2
"""An exact run mentions compression if that would save more than this share of a step."""

FEEDBACK_BYTES = 4
"""The memory of a sum's error feedback for each element: two bfloat16 residuals, until the optimizer has stepped."""


def most_bits(step_s_by_codec: Mapping[str, float]) -> str:
    """Return the first codec whose step is about as fast as the fastest one. This is the rule of `codec = "auto"`.

    >>> most_bits({"none": 2.7, "int16": 2.0, "int8": 1.82, "int4": 1.8})
    'int8'
    """
    fastest_s = min(step_s_by_codec.values())

    def is_fast_enough(codec: str) -> bool:
        share = TOLERANCE if codec == "none" else COMPRESSED_TOLERANCE
        return step_s_by_codec[codec] <= fastest_s + max(share * fastest_s, TOLERANCE_S)

    return next(filter(is_fast_enough, step_s_by_codec))


@checked
def dense(elements: Count, codec: Codec = "fp16", block: Count | None = None) -> Bytes:
    """Bytes of elements of so many bits each; integers and signs have a 32-bit scale for every block. Sources:
    Seide et al. 2014 (1 bit), Wen et al. 2017, arXiv 1705.07878 (ternary), Dettmers 2016, arXiv 1511.04561 (8 bits).

    `block` is the number of elements that share a scale: by default the codec's own, and 0 for no scales.

    >>> dense("25M", "int8")
    Bytes('25.39 MB')
    >>> dense("25M", "int8", block=1000)
    Bytes('25.1 MB')
    """
    size = BLOCKS.get(codec, 0) if block is None else block
    scales = math.ceil(elements / size) * 4 if codec in BLOCKS and size else 0
    return Bytes(math.ceil(elements * BITS[codec] / 8) + scales)


@checked
def top_k(elements: Count, share: Share, value_bits: Count = Count(32), index_bits: Count = Count(16)) -> Bytes:  # noqa: B008
    """Bytes of the largest `share` of the elements, each with its index in a block of 65,536. Source: Lin et al. 2018,
    arXiv 1712.01887.

    >>> top_k("25M", "1%")
    Bytes('1.5 MB')
    """
    kept = math.ceil(elements * share * (1 - 1e-12))  # 7% of 100 is 7, whatever the floats say
    return Bytes(kept * (value_bits + index_bits) / 8)


@checked
def low_rank(rows: Count, columns: Count, rank: Count) -> Bytes:
    """Bytes of two 32-bit factors: 4 r (n + m). Source: Vogels et al. 2019 (PowerSGD), arXiv 1905.13727.

    >>> low_rank(4096, 4096, 4)
    Bytes('131.1 kB')
    """
    if not 1 <= rank <= min(rows, columns):
        raise JobError(f"rank {rank} of a {rows} by {columns} matrix", "give from 1 to the smaller side")
    return Bytes(4 * rank * (rows + columns))


@checked
def ratio(whole: Bytes, coded: Bytes) -> Ratio:
    """Compression ratio: S/S′.

    >>> ratio("100 MB", "25 MB")
    Ratio('4.00 ×')
    """
    return Ratio(whole / coded)


@checked
def break_even(whole: Bytes, coded: Bytes, coding: Seconds) -> BitsPerSecond:
    """The bandwidth below which compression saves time: 8 (S − S′)/t, where `coding` is the encode plus decode time.
    Raises JobError if compression never or always saves time.

    >>> break_even("100 MB", "25 MB", "20 ms")
    BitsPerSecond('30 Gbit/s')
    """
    if coded >= whole:
        raise JobError(f"{coded} coded of {whole}", "this codec saves nothing")
    if not coding:
        raise JobError("coding = 0 s", "a codec that takes no time always pays")
    return BitsPerSecond((whole - coded) * 8 / coding)


@checked
def coded_time(coded: Bytes, link: BitsPerSecond, coding: Seconds) -> Seconds:
    """Time to encode, send and decode, without overlap.

    >>> coded_time("25 MB", "1 Gbit/s", "20 ms")
    Seconds('220 ms')
    """
    return Seconds(coding + coded / rate(link))
