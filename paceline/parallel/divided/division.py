"""Find out from three trial passes whether a call can be divided by rows, and how its outputs then combine."""

from __future__ import annotations

import gc
import math
from collections.abc import Sequence
from typing import Any, Literal, NamedTuple

import torch
from msgspec import Struct
from torch import Tensor, nn

from paceline.errors import ModelError
from paceline.model import trees
from paceline.parallel.divided.means import MeanCounts
from paceline.parallel.mesh import RankMesh
from paceline.parallel.pipeline import huggingface, probe, remote_outputs
from paceline.parallel.pipeline.micro_batches import Workload, batched_leaves, count_rows, take_rows
from paceline.parallel.pipeline.tracing import Dataflow
from paceline.parallel.recompute import BlockState

Rule = int | Literal["mean", "sum", "same"]
"""How an output of the whole batch follows from the parts'. A number is the dimension along which they are joined."""

UNDIVIDED = "leave `shares` out, so that the machines choose a way that keeps the result"


class Division(Struct):
    """How to divide one way of calling the model.

    Attributes:
        batched: The leaves of the input that have one row for each example.
        rules: One for each leaf of the output.
    """

    batched: list[int]
    rules: list[Rule]
    is_random: bool


class _Trial(NamedTuple):
    leaves: list[Any]
    counts: list[float | None]
    flow: Dataflow


def find_division(model: nn.Module, work: Workload, mesh: RankMesh) -> Division:
    """Return a verified division. All ranks call this, and all raise ModelError if one finds none.

    An input that has the batch's length by chance, such as a mask, is left whole.
    """
    batched, problems = batched_leaves(work.batch), list[tuple[str, str]]()
    found = None
    for each in [batched, *([index for index in batched if index != whole] for whole in batched[1:])]:
        try:
            found = _verify(model, work, each, mesh.device)
            break
        except ModelError as error:
            problems.append((error.what, UNDIVIDED))
        except Exception as error:
            problems.append(
                (f"the model failed on a part of the batch with {type(error).__name__}: {error}", UNDIVIDED)
            )
    ranks = mesh.all_gather("dividing a batch", (found, problems), tuple[Division | None, list[tuple[str, str]]])
    for division, problems in ranks:
        if division is None:
            raise ModelError(*problems[0])
        if division != ranks[0][0]:
            raise ModelError("the model's outputs depend on the batch in another way on each machine", UNDIVIDED)
    assert found is not None
    return found


def buffer_problem(name: str) -> str:
    return f"the forward pass updates the buffer {name}, as batch norm does in training mode"


def _verify(model: nn.Module, work: Workload, batched: list[int], device: torch.device) -> Division:
    """The parts have unequal sizes, so that a mean differs from a sum and from an unweighted mean."""
    end = min(3, count_rows(work.batch))
    ranges = [slice(0, 1), slice(1, end)]
    whole = _run(model, work, batched, slice(0, end), device)
    norms = probe.weight_norms(model)  # A first pass may clamp or round them, as the real one will.
    parts = [_run(model, work, batched, rows, device) for rows in ranges]
    probe.check_weights(model, norms)
    is_coarse = whole.flow.has_half_precision or device.type != "cpu"
    tolerances = [
        probe.HALF_TOLERANCE if is_coarse else each for each in (probe.OUTPUT_TOLERANCE, probe.LOSS_TOLERANCE)
    ]
    if not whole.flow.is_repeatable:
        raise ModelError("the forward pass draws random integers or a permutation, which may mix examples")
    if work.is_loss:
        losses, weights = [float(part.leaves[0]) for part in parts], [work.weigh(batched, rows) for rows in ranges]
        probe.compare_losses(float(whole.leaves[0]), losses, weights, tolerances[1])
        return Division(batched, [], whole.flow.is_random)
    if any(len(part.leaves) != len(whole.leaves) for part in parts):
        raise ModelError("the number of the model's outputs depends on the number of examples")
    rules = [
        _find_rule(leaf, [part.leaves[i] for part in parts], [part.counts[i] for part in parts], *tolerances)
        for i, leaf in enumerate(whole.leaves)
    ]
    return Division(batched, rules, whole.flow.is_random)


def _run(model: nn.Module, work: Workload, batched: list[int], rows: slice, device: torch.device) -> _Trial:
    # A number that is drawn once for a batch would be drawn once on each machine. Make that visible.
    flow = Dataflow({}, scalar_draw=0.25 if rows.start and not work.is_loss else 0.75)
    with BlockState(model).replayed(), probe.without_side_effects(model, device) as changed_buffers:
        batch = take_rows(work.batch, batched, rows)
        flow.label_output([leaf for index, leaf in enumerate(trees.leaves(batch)) if index in batched])
        with flow, MeanCounts() as means:
            output = huggingface.without_caches(work.function(batch))
        if not work.is_loss and not remote_outputs.can_send(output):
            raise ModelError(f"the model returns a {type(output).__name__} with objects that cannot be sent or joined")
        counts = list(map(means.of, trees.leaves(output)))
        leaves = trees.leaves(trees.map_tensors(Tensor.clone, output))
        del output, batch, means
        if flow.has_live_results():
            gc.collect()
        is_collected = flow.has_live_results()
    if changed_buffers:
        raise ModelError(f"{buffer_problem(changed_buffers[0])}, so a divided batch would change the result")
    if is_collected and not work.is_loss:
        raise ModelError("a hook or an attribute keeps a tensor of the forward pass, which would lack the other rows")
    return _Trial(leaves, counts, flow)


def _find_rule(
    whole: Any, parts: Sequence[Any], counts: Sequence[float | None], tolerance: float, exact: float
) -> Rule:
    if not isinstance(whole, Tensor):
        if isinstance(whole, huggingface.MissingCache) or all(part == whole for part in parts):
            return "same"
        raise ModelError(f"the model returns a {type(whole).__name__} that depends on the examples")
    if any(not isinstance(part, Tensor) or part.ndim != whole.ndim for part in parts):
        raise ModelError("the shape of the model's output changes for a single example, as it does after squeeze()")
    dims = [dim for dim, size in enumerate(whole.shape) if any(part.shape[dim] != size for part in parts)]
    if len(dims) == 1 and probe.is_close(whole, torch.cat(tuple(parts), dims[0]), tolerance):
        return dims[0]
    if dims:
        raise ModelError("the model's output for an example depends on the other examples of the batch")
    if None not in counts:
        mean = weighted_mean(parts, mean_shares([each or 0.0 for each in counts]))
        if math.isfinite(float(whole)) and probe.is_close(whole, mean, exact):
            return "mean"
    if all(part.equal(whole) for part in parts):
        return "same"
    if probe.is_close(whole, sum(parts), exact):
        return "sum"
    raise ModelError("the model returns a value of the whole batch, such as a loss, that is not one sum or one mean")


def mean_shares(counts: Sequence[float]) -> list[float]:
    """Return each part's share of a mean. If nothing was counted, the mean stays the NaN of one process."""
    return [count / sum(counts) if sum(counts) else 1 / len(counts) for count in counts]


def weighted_mean(parts: Sequence[Tensor], shares: Sequence[float]) -> Tensor:
    """A part that has counted nothing is NaN, and is left out."""
    return torch.stack([part.detach() * share for part, share in zip(parts, shares, strict=True) if share]).sum(0)
