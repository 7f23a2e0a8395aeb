"""Compare a pipelined model with its unsplit copy, on the ranks that `run_ranks` starts."""

import copy
import dataclasses
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch
from torch import Tensor, nn

from paceline.model.passes.blocks import find_block_lists
from paceline.split.mesh import RankMesh
from paceline.split.pipeline import Pipeline
from paceline.split.sharing.shared_model import SharedModel

VOCABULARY = 37


def split(model: nn.Module, mesh: RankMesh, memory: Any = None, uses_int8: bool = False, **settings: Any) -> Pipeline:
    parallel = dataclasses.replace(mesh.parallel, **{"micro_batches": 3} | settings)
    blocks = [block for each in find_block_lists(model, parallel.blocks) for block in each.values()]
    return Pipeline.as_only_way(SharedModel(model, blocks, mesh, parallel, uses_int8), parallel, memory)


def token_batches(steps: int) -> Iterator[dict[str, Tensor]]:
    """Yield padded batches of changing length. The last one has fewer rows than there are micro-batches."""
    generator = torch.Generator().manual_seed(1)
    for step in range(steps):
        rows, length = 7 if step < steps - 1 else 2, 6 + step % 5
        ids = torch.randint(2, VOCABULARY, (rows, length), generator=generator)
        mask = torch.arange(length) < torch.randint(2, length + 1, (rows, 1), generator=generator)
        yield {"input_ids": ids, "attention_mask": mask.long(), "labels": ids.masked_fill(~mask, -100)}


def assert_trains_alike(
    mesh: RankMesh,
    model: nn.Module,
    loss_of: Callable[[Any, Any], Tensor],
    batches: Iterable[Any],
    *,
    explicit: bool = False,
    weight: Callable[[Any], Any] | None = None,
    tolerance: float = 1e-12,
    prepare: Callable[[Pipeline], None] = lambda pipeline: None,
    **settings: Any,
) -> Pipeline:
    """Compare losses and weights after each step. `explicit` uses `SharedModel.backward`."""
    model, reference = copy.deepcopy(model), copy.deepcopy(model)
    optimizers = [torch.optim.SGD(each.parameters(), lr=0.05, momentum=0.5) for each in (model, reference)]
    pipeline = split(model, mesh, **settings)
    prepare(pipeline)
    for batch in batches:
        (expected := loss_of(reference, batch)).backward()
        if explicit:
            loss = pipeline.shared.backward(lambda micro: loss_of(model, micro), batch, weight)
        else:
            (loss := loss_of(model, batch)).backward()
        pipeline.shared.finish_gradients()
        torch.testing.assert_close(loss, expected, atol=tolerance, rtol=10 * tolerance)
        for optimizer in optimizers:
            optimizer.step()
        for (name, own), whole in zip(model.named_parameters(), reference.parameters(), strict=True):
            if mesh.index("pipeline") in pipeline.shared.placement.holders(name):
                assert (own.grad is None) == (whole.grad is None), name
                assert (own - whole).abs().max() <= tolerance, name
            else:
                assert (own.numel(), own.grad) == (0, None), name
        for optimizer in optimizers:
            optimizer.zero_grad()
    return pipeline
