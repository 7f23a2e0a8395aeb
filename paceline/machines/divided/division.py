"""Find out from three trial passes whether a call can be divided by rows, and how its outputs then combine."""

import gc
import logging
import math
from collections.abc import Sequence
from itertools import zip_longest
from typing import Any, Literal, NamedTuple

import torch
from msgspec import Struct
from torch import Tensor, nn

from paceline.errors import ModelError
from paceline.machines.divided import submodules
from paceline.machines.divided.mixing import Level, RowTracker
from paceline.model import batch_norm, trees
from paceline.model.float32 import full_precision
from paceline.model.out_of_memory import is_out_of_memory
from paceline.model.passes.micro_batches import (
    Workload,
    batched_choices,
    batched_inputs,
    count_rows,
    sizes_of,
    take_rows,
)
from paceline.model.passes.trials import Baseline, trial_pass, undone, without_garbage_collection, without_zero_weights
from paceline.split.mesh import RankMesh
from paceline.split.pass_observer import PassObserver, Term
from paceline.split.sharing import comparison, huggingface, outputs
from paceline.split.sharing.dataflow import Dataflow
from paceline.utils.torch_private import (
    DisableTorchFunction,
    backward_hooks,
    backward_pre_hooks,
    disable_current_modes,
    version_of,
)

logger = logging.getLogger(__name__)

FAILED_ON_PART = "the model failed on a part of the batch"

Rule = int | Literal["mean", "sum", "same"]
"""How an output of the whole batch follows from the parts'. A number is the dimension along which they are joined."""

UNDIVIDED = "leave `shares` out, so that the machines choose the fastest way"

SQUEEZED = "the shape of the model's output changes for a single example, as it does after squeeze()"

MAX_REASON = 200

WHOLE_DRAW = 0.999
PART_DRAW = 0.001
"""A number that is drawn once for a batch would be drawn once on each machine. Trials make that visible."""


MAX_CHILDREN = 4
MIN_CHILD_WEIGHTS = 0.75
MAX_OWN_S = 0.005
"""A module's work lies in a few submodules if they have this share of its weights, and its own code is not slow."""


class Division(Struct):
    """How to divide one way of calling a module.

    Attributes:
        batched: The leaves of the input that have one row for each example.
        rules: One for each leaf of the output.
        drawn: The tensors that the pass would add to the module, with other random values on each machine.
        norms: Its calls of batch norm.
        min_rows: The smallest part that works.
        join_bytes: For each row, the largest tensor that the module's own code uses.
        has_large_children: Whether nearly all of its work lies in a few calls of submodules.
    """

    batched: list[int]
    rules: list[Rule]
    is_random: bool
    drawn: list[str]
    norms: int = 0
    min_rows: int = 1
    join_bytes: float = 0.0
    has_large_children: bool = False

    def is_like(self, other: Division) -> bool:
        """Return whether both divide the same inputs, and combine the outputs by the same rules."""
        return self.batched == other.batched and self.rules == other.rules


class _Trial(NamedTuple):
    leaves: list[Any]
    terms: list[list[Term]]
    levels: list[Level]
    flow: Dataflow
    tracker: RowTracker


def trial_parts(rows: int) -> list[slice]:
    """Return the parts of a batch that a first trial compares."""
    return [slice(0, 1), slice(1, min(3, rows))]


@without_garbage_collection()
def find_division(
    model: nn.Module,
    work: Workload,
    mesh: RankMesh,
    parts: Sequence[slice] = (),
    known: Division | None = None,
    is_inner: bool = False,
    has_micro_batches: bool = False,
) -> Division:
    """Return a division that holds for these parts of the batch. All ranks raise ModelError if there is none.

    The default parts are small and unequal, so that a mean differs from a sum and from an unweighted mean. An input
    that has the batch's length by chance, such as a mask, is left whole.

    Args:
        parts: Those of an audit. Only the machine with the largest one, which is the fastest, computes it.
        known: The division that is audited.
        is_inner: Whether the model makes the call, and may thus rely on changes to its arguments.
        has_micro_batches: Whether parts run one after another, which batch norm does not allow.
    """
    sizes = sizes_of(parts)
    auditor = sizes.index(max(sizes)) if len(sizes) == mesh.size and not has_micro_batches else 0
    trials = _Trials(model, work, mesh.device, is_inner, has_micro_batches)
    own = trials.search(parts, known) if not parts or mesh.rank == auditor else (None, [])
    ranks = mesh.all_gather("dividing a batch", own, tuple[Division | None, list[str]])
    divisions: list[Division] = []
    for division, problems in ranks[auditor : auditor + 1] if parts else ranks:
        if division is None:
            raise ModelError(problems[0].partition("\n")[0][:MAX_REASON], UNDIVIDED)
        divisions.append(division)
    if not all(map(divisions[0].is_like, divisions)):
        raise ModelError("the model's outputs depend on the batch in another way on each machine", UNDIVIDED)
    return divisions[0]


def state_problem(buffers: Sequence[str], floats: Sequence[str]) -> str:
    """Return why a pass that has changed these buffers and attributes needs the whole batch, if it does."""
    if buffers:
        return f"the forward pass updates the buffer {buffers[0]}, as batch norm does in training mode"
    return f"the forward pass updates the attribute {floats[0]}" if floats else ""


class _Trials:
    """Runs a call on some rows, and then on parts of them. Batch norm uses the first pass's statistics in all."""

    def __init__(
        self, model: nn.Module, work: Workload, device: torch.device, is_inner: bool, has_micro_batches: bool
    ) -> None:
        self._model = model
        self._work = work
        self._device = device
        self._is_inner = is_inner
        self._layers = [] if has_micro_batches else batch_norm.training_layers(model)
        layer_names = [name for name, each in model.named_modules() if each in self._layers]
        self._counters = {f"{name}.num_batches_tracked".removeprefix(".") for name in layer_names}
        self._statistics: list[batch_norm.Statistics] = []
        self._sizes: list[list[int]] = []
        """By pass, the number of values in each call of batch norm."""

    def search(self, parts: Sequence[slice], known: Division | None) -> tuple[Division | None, list[str]]:
        """Try each choice of the inputs that have rows. Return the first division that holds, and the problems."""
        model = self._model
        work = self._work
        rows = count_rows(work.batch)
        choices = [known.batched] if known else batched_choices(work.batch)
        attempts = [(each, parts or trial_parts(rows)) for each in choices]
        found = None
        problems: list[str] = []
        for batched, ranges in attempts:
            try:
                with without_zero_weights(model), undone(model, work.function), huggingface.restoring_collected(model):
                    return self._verify(batched, ranges, known), problems
            except ModelError as error:
                problems.append(error.what)
                if error.what == SQUEEZED and not parts and rows >= 4 and ranges[0].stop == 1:
                    attempts.append((batched, [slice(0, 2), slice(2, min(5, rows))]))  # Parts of two rows may work.
            except Exception as error:
                logger.debug("a trial of a division failed", exc_info=True)
                found = known if is_out_of_memory(error) else None
                problems.append(f"{FAILED_ON_PART} with {type(error).__name__}: {error}")
        return found, problems

    def _verify(self, batched: list[int], ranges: Sequence[slice], known: Division | None) -> Division:
        """Run the rows of `ranges` together, and then each range. Raises ModelError unless the results agree."""
        model = self._model
        self._statistics = []
        self._sizes = []
        baseline = Baseline(model)
        whole = self._run(batched, slice(0, ranges[-1].stop), baseline, None)
        norms = comparison.weight_norms(model)  # A first pass may clamp or round them, as the real one will.
        parts = [self._run(batched, rows, baseline, whole.tracker) for rows in ranges]

        comparison.check_weights(model, norms)
        if not whole.flow.is_repeatable:
            raise ModelError("the forward pass draws random integers or a permutation, which may mix examples")
        if self._sizes[0] != list(map(sum, zip_longest(*self._sizes[1:], fillvalue=-math.inf))):
            raise ModelError("the input of a batch norm layer does not consist of the batch's rows")
        is_coarse = comparison.is_coarse(whole.flow, self._device)
        if self._work.is_loss:
            weights = [self._work.weigh(batched, rows) for rows in ranges]
            losses = [comparison.Loss(float(each.leaves[0]), each.terms[0]) for each in (whole, *parts)]
            comparison.compare_losses(losses[0], losses[1:], weights, comparison.tolerance(is_coarse, is_loss=True))
            rules = []
        else:
            rules = _find_rules(whole, parts, known.rules if known else [], is_coarse)
        for part in parts:
            _check_code(part, rules or ["mean"])
        if any(backward_hooks(each) or backward_pre_hooks(each) for each in list(model.modules())[1:]):
            raise ModelError("a module has a backward hook, which must see the whole batch")
        return Division(
            batched=batched,
            rules=rules,
            is_random=whole.flow.is_random,
            drawn=whole.flow.drawn,
            norms=len(self._statistics),
            min_rows=known.min_rows if known else min(sizes_of(ranges)),
            join_bytes=whole.tracker.own_bytes / ranges[-1].stop,
            has_large_children=self._has_large_children([each.tracker for each in (whole, *parts)]),
        )

    def _has_large_children(self, trackers: Sequence[RowTracker]) -> bool:
        large = submodules.large_modules(self._model)
        called = [each for each in trackers[0].children if each in large]
        weights = sum(map(submodules.count_weights, set(called)))
        total = submodules.count_weights(self._model)
        is_slow = all(each.own_s > max(MAX_OWN_S, each.total_s / 2) for each in trackers)
        return 0 < len(called) <= MAX_CHILDREN and weights >= MIN_CHILD_WEIGHTS * total and not is_slow

    def _run(self, batched: list[int], rows: slice, baseline: Baseline, reference: RowTracker | None) -> _Trial:
        model = self._model
        work = self._work
        device = self._device
        flow = Dataflow({}, PART_DRAW if rows.start and not work.is_loss else WHOLE_DRAW)
        tracker = RowTracker(rows.stop - rows.start, reference)
        self._sizes.append([])
        with (
            trial_pass(model, device, baseline=baseline) as changes,
            full_precision(device),
            torch.inference_mode(False),
            torch.no_grad(),
        ):
            batch = take_rows(trees.map_tensors(Tensor.detach, work.batch), batched, rows)
            if self._is_inner:
                batch = trees.map_tensors(Tensor.clone, batch)
            inputs = batched_inputs(batch, batched)
            marks = _marks(batch) if self._is_inner else None
            flow.label_output(inputs)
            with (
                batch_norm.replaced(self._layers, self._batch_norm),
                flow,
                tracker.watching(model, not work.is_loss, inputs),
                PassObserver() as observer,
            ):
                output = huggingface.without_caches(work.function(batch))
            if not work.is_loss and not outputs.can_send(output):
                raise ModelError(
                    f"the model returns a {type(output).__name__} with objects that cannot be sent or joined"
                )
            if marks is not None and _marks(batch) != marks:
                raise ModelError("the module changes its arguments")
            terms = [observer.copied_terms(leaf) for leaf in trees.leaves(output)]
            levels = list(map(tracker.level, trees.leaves(output)))
            leaves = trees.leaves(trees.map_tensors(Tensor.clone, output))
            del output, batch, inputs, observer
            gc.collect(0)  # It frees the cycles of this pass, which may hold activations.
            is_collected = flow.has_live_results()
        if problem := state_problem([each for each in changes.buffers if each not in self._counters], changes.floats):
            raise ModelError(problem)
        if is_collected and not work.is_loss:
            raise ModelError(
                "a hook or an attribute keeps a tensor of the forward pass, which would lack the other rows"
            )
        flow.note_built(changes.built)
        return _Trial(leaves, terms, levels, flow, tracker)

    def _batch_norm(
        self, values: Tensor, _: Any, __: Any, weight: Any, bias: Any, momentum: float, eps: float
    ) -> Tensor:
        sizes = self._sizes[-1]
        if len(sizes) == len(self._statistics):
            with disable_current_modes(), DisableTorchFunction():
                self._statistics.append(batch_norm.Statistics.of(values))
        sizes.append(values.numel() // values.shape[1])
        return batch_norm.normalize(values, weight, bias, self._statistics[len(sizes) - 1], eps)


def _marks(batch: Any) -> list[tuple[int, int]]:
    """Return a value that changes with the leaves of a batch, and with writes to them."""
    return [(id(each), version_of(each) if isinstance(each, Tensor) else 0) for each in trees.leaves(batch)]


def _check_code(part: _Trial, rules: Sequence[Rule]) -> None:
    """Raise ModelError for an obstacle that the values have not shown."""
    if part.tracker.has_outside_graph:
        raise ModelError("the forward pass takes a tensor with a graph from an attribute or a variable")
    if part.tracker.has_read or (part.tracker.has_counted and {"mean", "sum"}.intersection(rules)):
        raise ModelError("the forward pass turns values of the batch into Python numbers")
    for rule, level in zip(rules, part.levels, strict=False):
        allowed = {"mean": (Level.TOTAL, Level.RATIO), "sum": (Level.TOTAL,), "same": (Level.EXTREME,)}.get(
            str(rule), ()
        )
        if level > Level.SELECTED and level not in allowed:
            cause = f" in {part.tracker.culprit}()" if part.tracker.culprit else ""
            raise ModelError(f"the forward pass combines the rows of the batch{cause}")


def _find_rules(whole: _Trial, parts: Sequence[_Trial], known: Sequence[Rule], is_coarse: bool) -> list[Rule]:
    """Return the rule of each output. Equal parts may fit several, and then keep the `known` one."""
    if any(len(part.leaves) != len(whole.leaves) for part in parts):
        raise ModelError("the number of the model's outputs depends on the number of examples")
    rules = []
    for index, output in enumerate(whole.leaves):
        rule = _joining_rule(output, [each.leaves[index] for each in parts], is_coarse)
        if rule is None:
            rule = _reducing_rule(output, parts, index, known[index : index + 1], is_coarse)
        rules.append(rule)
    return rules


def _joining_rule(whole: Any, parts: Sequence[Any], is_coarse: bool) -> Rule | None:
    """Return the rule of an output that has rows or is no tensor. Return None for a tensor of a fixed shape."""
    if not isinstance(whole, Tensor):
        if isinstance(whole, huggingface.MissingCache) or all(part == whole for part in parts):
            return "same"
        raise ModelError(f"the model returns a {type(whole).__name__} that depends on the examples")
    if any(not isinstance(part, Tensor) or part.ndim != whole.ndim for part in parts):
        raise ModelError(SQUEEZED)
    dims = [dim for dim, size in enumerate(whole.shape) if any(part.shape[dim] != size for part in parts)]
    if not dims:
        return None
    if len(dims) == 1 and comparison.is_close(whole, torch.cat(tuple(parts), dims[0]), comparison.tolerance(is_coarse)):
        return dims[0]
    raise ModelError("the model's output for an example depends on the other examples of the batch")


def _reducing_rule(
    whole: Tensor, by_part: Sequence[_Trial], index: int, known: Sequence[Rule], is_coarse: bool
) -> Rule:
    """Return the rule of output `index`, which has the same shape for any rows, as a loss has."""
    tolerance = comparison.tolerance(is_coarse, is_loss=True)
    parts = [each.leaves[index] for each in by_part]
    terms = [each.terms[index] for each in by_part]
    fitting: list[Rule] = []
    if terms[0] and len(set(map(len, terms))) == 1:
        mean = weighted_mean(*zip(*map(describe_terms, terms), strict=True))
        if comparison.is_close(whole, mean, tolerance) if math.isfinite(float(whole)) else "mean" in known:
            fitting.append("mean")
    if all(map(whole.equal, parts)) and by_part[0].levels[index] < Level.TOTAL:
        fitting.append("same")
    if comparison.is_close(whole, sum(parts), tolerance):
        fitting.append("sum")
    if not fitting:
        raise ModelError(
            "the model returns a value of the whole batch, such as a loss, that is no sum, and no sum of means"
        )
    return next((each for each in known if each in fitting), fitting[0])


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
