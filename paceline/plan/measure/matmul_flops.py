"""Measure CPU matmul throughput."""

import contextlib
import time
from collections.abc import Iterator, Sequence

import torch

from paceline.plan.measure.timing import Sample, repeat, timed

DTYPES = ("float32", "bfloat16")
SIZES = (256, 512, 1024, 2048)
QUICK_SIZES = (256, 1024)


@contextlib.contextmanager
def threads(count: int) -> Iterator[None]:
    """Temporarily set torch's thread count."""
    before = torch.get_num_threads()
    torch.set_num_threads(count)
    try:
        yield
    finally:
        torch.set_num_threads(before)


def matmul(dtype: str, cores: int, budget_s: float, sizes: Sequence[int] = SIZES) -> Sample:
    """Return the best FLOP/s over square matrices of `sizes`, skipping sizes too slow for the budget."""
    best: Sample | None = None
    each_s = budget_s / len(sizes)
    began_s = time.perf_counter()
    last_s = 0.0
    last_size = 1
    with threads(cores), torch.no_grad():
        for i, size in enumerate(sizes):
            if best is not None and last_s * (size / last_size) ** 3 > 2 * each_s:
                break
            a, b = (torch.ones(size, size, dtype=getattr(torch, dtype)) for _ in range(2))
            out = torch.empty_like(a)
            torch.mm(a, b, out=out)
            left_s = began_s + (i + 1) * each_s - time.perf_counter()
            taken = repeat(lambda a=a, b=b, out=out: timed(lambda: torch.mm(a, b, out=out)), left_s)  # type: ignore[misc]
            last_s = taken.median
            last_size = size
            rate = taken.rate(2.0 * size**3)
            if best is None or rate.median > best.median:
                best = rate
    assert best is not None
    return best
