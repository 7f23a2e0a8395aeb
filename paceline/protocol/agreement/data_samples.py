"""Compare the fingerprints of two datasets, allowing for rounding and random augmentation."""

from collections.abc import Iterator, Sequence

from paceline.protocol import messages as m

SPACED_EXAMPLES = 16
"""Every fingerprint starts with this many evenly spaced examples. Checkpoints store only these."""
MORE_EXAMPLES = 128
NOISE_FACTOR = 4
"""A field differs if the datasets are this many times further apart than two reads are from each other."""
ROUNDING = 1e-5
MIN_CHANGED = 4
"""Fewer differing examples are no proof, because a rare augmentation can hit both reads of one."""
MIN_NOISELESS = 100
"""If this many examples were read twice without any noise, there is no augmentation."""

GOLDEN_RATIO = 0.6180339887498949


def sampled_indices(length: int) -> list[int]:
    """Return the indices of a fingerprint's examples. The later ones have no period that labels could share.

    >>> sampled_indices(1000)[14:19]
    [932, 999, 618, 236, 854]
    """
    spaced = [(length - 1) * i // (SPACED_EXAMPLES - 1) for i in range(SPACED_EXAMPLES)]
    if length <= MORE_EXAMPLES:
        return [*spaced, *range(length)]
    return spaced + [int(i * GOLDEN_RATIO % 1 * length) for i in range(1, MORE_EXAMPLES + 1)]


def differences(one: m.DataSample, other: m.DataSample) -> Iterator[tuple[str, bool]]:
    """Yield the places at which two datasets of one length differ, and whether each difference is certain."""
    indices = sampled_indices(one.length)
    for field in sorted(one.fields.keys() & other.fields.keys()):
        rows = list(zip(*one.fields[field], *other.fields[field], strict=False))[: len(indices)]
        distances = [_distance(row[:2], row[2:]) for row in rows]
        noise = max(sum(abs(row[read][0] - row[read + 1][0]) for row in rows) for read in (0, 2))
        if sum(distances) > NOISE_FACTOR * noise:
            is_repeatable = one.is_stored or (not noise and len(rows) >= MIN_NOISELESS)
            is_certain = is_repeatable or sum(map(bool, distances)) >= MIN_CHANGED
            yield f"dataset[{indices[distances.index(max(distances))]}]{field}", is_certain
    for field in sorted(one.blocks.keys() & other.blocks.keys()):
        count = len(one.blocks[field])
        for block, (ours, theirs) in enumerate(zip(one.blocks[field], other.blocks[field], strict=False)):
            if _distance([ours], [theirs]):
                yield f"dataset[{one.length * block // count}:{one.length * (block + 1) // count}]{field}", True


def _distance(ours: Sequence[m.Summary], theirs: Sequence[m.Summary]) -> float:
    """Return by how much the two closest reads differ, beyond rounding."""
    nearest = min(abs(own - other) for own, _ in ours for other, _ in theirs)
    return max(0.0, nearest - ROUNDING * max(magnitude for _, magnitude in ours))
