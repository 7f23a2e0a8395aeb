"""Find out from three trial passes whether a call can be divided by rows, and how its outputs then combine."""

from __future__ import annotations

import contextlib
import gc
import math
from collections.abc import Iterator, Sequence
from typing import Any, Literal, NamedTuple

import torch
from msgspec import Struct
from torch import Tensor, nn

from paceline.errors import ModelError
from paceline.model import trees
from paceline.model.float32 import full_precision
from paceline.parallel.mesh import RankMesh
from paceline.parallel.pass_observer import PassObserver, Term
from paceline.parallel.sharing import comparison, huggingface, outputs
from paceline.parallel.sharing.dataflow import Dataflow
from paceline.parallel.sharing.micro_batches import Workload, batched_choices, count_rows, take_rows
from paceline.parallel.trials import trial_pass, undone

Rule = int | Literal["mean", "sum", "same"]
"""How an output of the whole batch follows from the parts'. A number is the dimension along which they are joined."""

UNDIVIDED = "leave `shares` out, so that the machines choose a way that keeps the result"

WHOLE_DRAW, PART_DRAW = 0.999, 0.001
"""A number that is drawn once for a batch would be drawn once on each machine. Trials make that visible."""


class Division(Struct):
    """How to divide one way of calling the model.

    Attributes:
        batched: The leaves of the input that have one row for each example.
        rules: One for each leaf of the output.
        drawn: The tensors that the pass would add to the model, with other random values on each machine.
    """

    batched: list[int]
    rules: list[Rule]
    is_random: bool
    drawn: list[str]


class _Trial(NamedTuple):
    leaves: list[Any]
    terms: list[list[Term]]
    flow: Dataflow


def find_division(model: nn.Module, work: Workload, mesh: RankMesh, parts: Sequence[slice] = ()) -> Division:
    """Return a division that holds for these parts of the batch. All ranks raise ModelError if one finds none.

    The default parts are small and unequal, so that a mean differs from a sum and from an unweighted mean. An input
    that has the batch's length by chance, such as a mask, is left whole.
    """
    problems: list[tuple[str, str]] = []
    parts, found = parts or [slice(0, 1), slice(1, min(3, count_rows(work.batch)))], None
    for each in batched_choices(work.batch):
        try:
            with _without_zero_weights(model), undone(model, work.function):
                found = _verify(model, work, each, parts, mesh.device)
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


def state_problem(buffers: Sequence[str], floats: Sequence[str]) -> str:
    """Return why a pass that has changed these buffers and attributes needs the whole batch, if it does."""
    if buffers:
        return f"the forward pass updates the buffer {buffers[0]}, as batch norm does in training mode"
    return f"the forward pass updates the attribute {floats[0]}" if floats else ""


@contextlib.contextmanager
def _without_zero_weights(model: nn.Module) -> Iterator[None]:
    """A gate or an adapter that starts at zero would hide what lies behind it."""
    trained = [each for each in model.parameters() if each.requires_grad and each.is_floating_point()]
    zeros, generator = {each: each.data for each in trained if not each.any()}, torch.Generator().manual_seed(0)
    for parameter, data in zeros.items():
        parameter.data = torch.empty_like(data).copy_(0.1 * torch.randn(data.shape, generator=generator, device="cpu"))
    try:
        yield
    finally:
        for parameter, data in zeros.items():
            parameter.data = data


def _verify(
    model: nn.Module, work: Workload, batched: list[int], ranges: Sequence[slice], device: torch.device
) -> Division:
    whole = _run(model, work, batched, slice(0, ranges[-1].stop), device)
    norms = comparison.weight_norms(model)  # A first pass may clamp or round them, as the real one will.
    parts = [_run(model, work, batched, rows, device) for rows in ranges]
    comparison.check_weights(model, norms)
    is_coarse = comparison.is_coarse(whole.flow, device)
    tolerances = [
        comparison.HALF_TOLERANCE if is_coarse else each
        for each in (comparison.OUTPUT_TOLERANCE, comparison.LOSS_TOLERANCE)
    ]
    if not whole.flow.is_repeatable:
        raise ModelError("the forward pass draws random integers or a permutation, which may mix examples")
    if work.is_loss:
        losses, weights = [float(part.leaves[0]) for part in parts], [work.weigh(batched, rows) for rows in ranges]
        comparison.compare_losses(float(whole.leaves[0]), losses, weights, tolerances[1])
        comparison.compare_counts(whole.terms[0], [part.terms[0] for part in parts], weights)
        return Division(batched, [], whole.flow.is_random, whole.flow.drawn)
    if any(len(part.leaves) != len(whole.leaves) for part in parts):
        raise ModelError("the number of the model's outputs depends on the number of examples")
    rules = [
        _find_rule(leaf, [part.leaves[i] for part in parts], [part.terms[i] for part in parts], *tolerances)
        for i, leaf in enumerate(whole.leaves)
    ]
    return Division(batched, rules, whole.flow.is_random, whole.flow.drawn)


def _run(model: nn.Module, work: Workload, batched: list[int], rows: slice, device: torch.device) -> _Trial:
    flow = Dataflow({}, PART_DRAW if rows.start and not work.is_loss else WHOLE_DRAW)
    with trial_pass(model, device) as changes, full_precision(device):
        batch = take_rows(work.batch, batched, rows)
        flow.label_output([leaf for index, leaf in enumerate(trees.leaves(batch)) if index in batched])
        with flow, PassObserver() as observer:
            output = huggingface.without_caches(work.function(batch))
        if not work.is_loss and not outputs.can_send(output):
            raise ModelError(f"the model returns a {type(output).__name__} with objects that cannot be sent or joined")
        terms = [observer.copied_terms(leaf) for leaf in trees.leaves(output)]
        leaves = trees.leaves(trees.map_tensors(Tensor.clone, output))
        del output, batch, observer
        if flow.has_live_results():
            gc.collect()
        is_collected = flow.has_live_results()
    if problem := state_problem(changes.buffers, changes.floats):
        raise ModelError(f"{problem}, so a divided batch would change the result")
    if is_collected and not work.is_loss:
        raise ModelError("a hook or an attribute keeps a tensor of the forward pass, which would lack the other rows")
    flow.note_built(changes.built)
    return _Trial(leaves, terms, flow)


def _find_rule(whole: Any, parts: Sequence[Any], terms: Sequence[list[Term]], tolerance: float, exact: float) -> Rule:
    if not isinstance(whole, Tensor):
        if isinstance(whole, huggingface.MissingCache) or all(part == whole for part in parts):
            return "same"
        raise ModelError(f"the model returns a {type(whole).__name__} that depends on the examples")
    if any(not isinstance(part, Tensor) or part.ndim != whole.ndim for part in parts):
        raise ModelError("the shape of the model's output changes for a single example, as it does after squeeze()")
    dims = [dim for dim, size in enumerate(whole.shape) if any(part.shape[dim] != size for part in parts)]
    if len(dims) == 1 and comparison.is_close(whole, torch.cat(tuple(parts), dims[0]), tolerance):
        return dims[0]
    if dims:
        raise ModelError("the model's output for an example depends on the other examples of the batch")
    if terms[0] and len(set(map(len, terms))) == 1:
        mean = weighted_mean(*zip(*map(describe_terms, terms), strict=True))
        if math.isfinite(float(whole)) and comparison.is_close(whole, mean, exact):
            return "mean"
    if all(part.equal(whole) for part in parts):
        return "same"
    if comparison.is_close(whole, sum(parts), exact):
        return "sum"
    raise ModelError(
        "the model returns a value of the whole batch, such as a loss, that is no sum, and no sum of means"
    )


def describe_terms(terms: Sequence[Term]) -> tuple[list[Tensor], list[float]]:
    """Return the values and the counts of one part's terms."""
    return [term.mean.detach() * term.factor for term in terms], [float(term.size) for term in terms]


def mean_shares(counts: Sequence[float]) -> list[float]:
    """Return each part's share of a mean. If nothing was counted, the mean stays what it is in one process."""
    return [count / sum(counts) if sum(counts) else 1 / len(counts) for count in counts]


def weighted_mean(values: Sequence[Sequence[Tensor]], counts: Sequence[Sequence[float]]) -> Tensor:
    """Combine each part's `describe_terms`. A term that has counted nothing may be NaN, and is left out."""
    by_term = zip(zip(*values, strict=True), map(mean_shares, zip(*counts, strict=True)), strict=True)
    pairs = (pair for parts, shares in by_term for pair in zip(parts, shares, strict=True))
    return torch.stack([part * share for part, share in pairs if share]).sum()
