"""Measure a parameter server's gradient sum and optimizer update, in this process."""

import torch

from paceline.costs.hardware import Work
from paceline.model.layout import lay_out
from paceline.model.shard.store import ShardStore
from paceline.model.spec import ModelSpec, OptimizerSpec, TensorSpec
from paceline.model.tensor_bytes import as_bytes
from paceline.plan.measure.matmul_flops import threads
from paceline.plan.measure.timing import repeat, significant, timed

OPTIMIZERS = {"sgd": "torch.optim.sgd:SGD", "adam": "torch.optim.adam:Adam", "adamw": "torch.optim.adamw:AdamW"}
SMALL = (1, 64)
LARGE = (8, 1_000_000)
"""Tensors, and elements of each."""
CONTRIBUTIONS = 3


def update_s(cls: str, size: tuple[int, int], contributions: int, budget_s: float) -> float:
    """Time summing `contributions` gradients and updating a model of `size` (tensors, elements each)."""
    tensors, numel = size
    rows = tuple(TensorSpec(str(i), (numel,), "float32", 0) for i in range(tensors))
    spec = ModelSpec(rows, (), (OptimizerSpec(cls, ({"lr": 1e-3},), elementwise=True),))
    store = ShardStore(spec, lay_out(spec, 1), 0)
    pushed = [[as_bytes(torch.ones(chunk.numel)) for chunk in store.chunks] for _ in range(contributions)]
    version = 0

    def once() -> float:
        nonlocal version
        version += 1
        keys = [(worker, 0, 0, version) for worker in range(contributions)]
        for key, payloads in zip(keys, pushed, strict=True):
            for chunk, payload in zip(store.chunks, payloads, strict=True):
                store.stage(key, chunk, None, payload)
        parts = [(key, 1 / contributions, 0.0) for key in keys]
        return timed(lambda: list(store.update(parts, version, ({"lr": 1e-3},))))

    once()
    return repeat(once, budget_s).median


def serving(budget_s: float) -> tuple[Work, dict[str, Work]]:
    """Return the single-thread cost of summing one contribution, and of each optimizer's update."""
    each_s = budget_s / (2 * len(OPTIMIZERS) + 1)
    nbytes = 4 * LARGE[0] * LARGE[1]
    with threads(1):
        several_s = update_s(OPTIMIZERS["sgd"], LARGE, CONTRIBUTIONS, each_s)
        found = {name: [update_s(cls, size, 1, each_s) for size in (SMALL, LARGE)] for name, cls in OPTIMIZERS.items()}
    sum_s = max(0.0, several_s - found["sgd"][1]) / (CONTRIBUTIONS - 1)
    updates = {
        name: Work(step_s=significant(small_s), byte_s=significant(max(0.0, large_s - small_s - sum_s) / nbytes))
        for name, (small_s, large_s) in found.items()
    }
    return Work(byte_s=significant(sum_s / nbytes)), updates
