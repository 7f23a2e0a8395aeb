"""Run this machine's rows of a body, and give the calling code the output of the whole batch.

All machines then compute the same from it, and each takes its rows of the gradient back through the body.
"""

import contextlib
import functools
import itertools
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from itertools import accumulate, pairwise
from typing import Any

import torch
from torch import Tensor

from paceline.errors import ModelError, PacelineError
from paceline.machines.divided import rows
from paceline.machines.divided.audits import Audits, Path
from paceline.machines.divided.cost import Tally
from paceline.machines.divided.division import Division, Rule, describe_terms, mean_shares, weighted_mean
from paceline.machines.divided.site import Site
from paceline.model import batch_norm, trees
from paceline.model.out_of_memory import is_out_of_memory
from paceline.model.passes import micro_batches
from paceline.model.passes.micro_batches import sizes_of, take_rows
from paceline.model.passes.trials import is_auditing
from paceline.model.random_states import torch_preserved
from paceline.model.tensor_bytes import as_bytes
from paceline.split.pass_observer import PassObserver, Term
from paceline.split.sharing import comparison, huggingface, outputs, randomness, script_graph
from paceline.split.sharing.deliveries import Deliveries
from paceline.split.sharing.lazy_tensor import LazyTensor, Values, meta
from paceline.split.sharing.link_sum import LinkSum
from paceline.split.sharing.messages import LinkChannel
from paceline.utils.torch_private import DisableTorchFunction, current_graph_task_id

LOSSES = "losses"
"""The topic on which the losses of `worker.backward` travel beside the gradients."""

END = "the end of the pass"

FAILED_PART = "it failed on a part of the batch"

UNLIKE_OUTPUTS = "the outputs for the parts of this batch do not combine as they did in the trial passes"

_audit_numbers = itertools.count()

Roots = list[tuple[Any, Tensor]]


def divide_rows(rows: int, shares: Sequence[float]) -> list[slice]:
    """Return consecutive ranges in proportion to `shares`, with at least one row each.

    >>> [part.stop - part.start for part in divide_rows(16, (13, 3)) + divide_rows(2, (13, 3))]
    [13, 3, 1, 1]
    """
    ends = [0]
    for index, total in enumerate(accumulate(shares)):
        ends.append(min(max(round(rows * total / sum(shares)), ends[-1] + 1), rows - len(shares) + index + 1))
    return [slice(*pair) for pair in pairwise(ends)]


class _Parted(BaseException):
    """All machines raise it when they have reached different exchanges. The model's code must not catch it."""


def _gather(channel: LinkChannel, name: str, value: Any, is_failure: bool = False) -> Sequence[Any]:
    """Return every machine's value, or raise `_Parted` on all of them."""
    names, values, failures = zip(*channel.all_gather((name, value, is_failure)), strict=True)
    if any(failures):
        raise _Parted(names[failures.index(True)])
    if len(set(names)) > 1:
        raise _Parted("the parts of the batch pass through different batch norm layers")
    return values


def _gather_vectors(channel: LinkChannel, name: str, own: Tensor) -> list[Tensor]:
    """They travel as bytes, because a device may lack float64."""
    return [torch.frombuffer(bytearray(x), dtype=own.dtype) for x in _gather(channel, name, bytes(as_bytes(own)))]


class DividedPass(ABC):
    """One call of a body. `site.work.parts` has each machine's rows.

    Attributes:
        paths: Each machine's, after `start`.
        problem: Why the parts cannot be combined, after `start`.
    """

    def __init__(self, site: Site, division: Division, deliveries: Deliveries, tally: Tally) -> None:
        self.paths: list[Path] = []
        self.problem = ""
        self._work = site.work
        self._division = division
        self._deliveries = deliveries
        self._tally = tally
        self._channel = deliveries.channel
        self._sizes = sizes_of(site.work.parts)
        self._norms = site.training_norms() if len(self._sizes) > 1 else []
        self._normalized: Roots = []
        self._has_parted = False
        self._losses_topic = LOSSES
        self._task = current_graph_task_id()
        """That of the backward pass whose hook makes this call, or -1."""

    @abstractmethod
    def start(self, audits: Audits) -> None:
        """Run the forward pass. It has no effect beyond the module's own state, so it can still be discarded."""

    def _compute(self, batch: Any, audits: Audits, describe: Callable[[Any, PassObserver], Any]) -> list[Any]:
        """Run the forward pass, and return what each machine has described."""
        try:
            try:
                with self._exchanging_norms(), PassObserver() as observer, self._tally.in_body():
                    output = self._work.function(batch)
            except Exception as error:  # If the whole batch causes it too, it recurs there.
                if isinstance(error, PacelineError) or (is_out_of_memory(error) and not is_auditing()):
                    raise
                _gather(self._channel, f"{FAILED_PART} with {type(error).__name__}: {error}", None, True)
            if observer.backward_coupling:
                _gather(self._channel, observer.backward_coupling, None, True)
            own = audits.describe(observer), describe(output, observer)
            paths, found = zip(*_gather(self._channel, END, own), strict=True)
        except _Parted as parted:
            self.problem = str(parted)
            return []
        self.paths = list(paths)
        return list(found)

    @contextlib.contextmanager
    def sharing_errors(self) -> Iterator[None]:
        """Surround an audit's backward pass in place of the gradient sum. It raises on all machines, or on none."""
        self._losses_topic = f"{LOSSES} {next(_audit_numbers)}"  # A failure may leave a message on it.
        try:
            try:
                yield
            except Exception as error:
                if self._has_parted or (isinstance(error, PacelineError) and not isinstance(error, ModelError)):
                    raise
                _gather(self._channel, f"{type(error).__name__}: {error}", None, True)
            _gather(self._channel, END, None)
        except _Parted as parted:
            raise ModelError(str(parted)) from None

    # Batch norm -------------------------------------------------------------------------------------------------------

    def _exchanging_norms(self) -> AbstractContextManager[None]:
        return batch_norm.replaced(self._norms, self._batch_norm)

    def _batch_norm(self, *args: Any) -> Tensor:
        with DisableTorchFunction():
            output = batch_norm.whole_batch_norm(functools.partial(_gather_vectors, self._channel), *args)
            self._tally.norm_exchanges += 1 + args[0].requires_grad
            if output.requires_grad and current_graph_task_id() == self._task:
                zeros = output.new_zeros(()).expand_as(output)
                self._normalized.append((torch.autograd.graph.get_gradient_edge(output), zeros))
        return output

    def _differentiate(self, roots: Roots, is_partial: bool, keeps_graph: bool = False) -> None:
        """If a machine leaves out a root, all must still reach the same batch norm layers."""
        roots = roots + self._normalized * is_partial
        try:
            with self._exchanging_norms(), torch.autocast(self._channel.device.type, enabled=False):
                torch.autograd.backward([root for root, _ in roots], [each for _, each in roots], keeps_graph)
        except _Parted as parted:
            self._has_parted = True
            raise ModelError(f"in the backward pass, {parted}", "use --workers 1 for this model") from None

    @contextlib.contextmanager
    def _own_stream(self) -> Iterator[None]:
        """Draw other dropout masks than the other machines do, and leave the script's stream equal on all."""
        with torch_preserved(self._channel.device):
            randomness.seed_own_stream(self._work.seed + self._channel.rank, self._channel.device)
            yield


class ForwardPass(DividedPass):
    """A call whose output the calling code differentiates later. Call `start`, and then `finish`."""

    def start(self, audits: Audits) -> None:
        batch = self._work.batch
        batched = self._division.batched
        rank = self._channel.rank
        self._inputs: list[tuple[Tensor, bool, bool]] = []
        """Each leaf that collects an input's gradient, whether it has rows, and whether those were divided."""
        leaves = trees.leaves(batch)
        for index, leaf in enumerate(leaves):
            if isinstance(leaf, Tensor):
                has_rows = index in batched
                is_divided = rows.is_divided(leaf)
                own = rows.own_rows(leaf, 0, self._sizes, rank) if has_rows else rows.plain(leaf)
                if leaf.requires_grad and torch.is_grad_enabled():
                    self._inputs.append((own := own.detach().requires_grad_(), has_rows, has_rows and is_divided))
                leaves[index] = own.clone() if has_rows else own  # The body may change it in place.
        with self._own_stream():
            by_rank = self._compute(trees.with_leaves(batch, leaves), audits, self._describe)
        if self.problem:
            return
        rules = self._division.rules
        leaves = trees.leaves(self._output)
        if any(len(each) != len(rules) for each in by_rank):
            self.problem = UNLIKE_OUTPUTS
            return
        columns = dict(enumerate(zip(*by_rank, strict=True)))
        if any(None in column and any(column) for column in columns.values()):
            self.problem = UNLIKE_OUTPUTS
            return
        self._parts = {
            index: _Output(self._fetched, rank, rules[index], leaves[index], self._terms[index], column)
            for index, column in columns.items()
            if column[0] is not None
        }
        self.problem = "" if all(each.can_join for each in self._parts.values()) else UNLIKE_OUTPUTS

    def _describe(self, output: Any, observer: PassObserver) -> list[Any]:
        self._output = huggingface.without_caches(output)
        leaves = trees.leaves(self._output)
        self._terms = list(map(observer.terms, leaves))
        return [
            (outputs.small_or_placeholder(leaf), leaf.requires_grad, *describe_terms(terms))
            if isinstance(leaf, Tensor)
            else None
            for leaf, terms in zip(leaves, self._terms, strict=True)
        ]

    def finish(self, summed: Callable[[bool], AbstractContextManager[None]]) -> Any:
        """Return the output. `summed` surrounds the backward pass, and takes whether the graph is kept."""
        trained = [each for each in self._parts.values() if each.requires_grad]
        tally = self._tally
        if trained and (joined_inputs := [each for each, _, is_divided in self._inputs if not is_divided]):
            tally.add_join(sum(each.nbytes for each in joined_inputs) * sum(self._sizes) / max(self._sizes))

        def backward(gradients: Sequence[Tensor | None], keeps_graph: bool) -> list[Tensor | None]:
            self._channel.loss_record.add(gradients)
            pairs = [(each, given) for each, given in zip(trained, gradients, strict=True) if given is not None]
            roots = [pair for each, given in pairs for pair in each.roots(given)]
            with summed(keeps_graph):
                self._differentiate(roots, any(each.is_partial for each, _ in pairs), keeps_graph)
            for each in () if keeps_graph else trained:
                each.release()
            return self._input_gradients()

        attached = script_graph.attach(
            backward, [each.joined for each in trained], self._work.batch, "a divided batch", may_repeat=True
        )
        joined = dict(zip(trained, attached, strict=True))
        values = {index: joined[each] if each in joined else each.joined() for index, each in self._parts.items()}
        output = self._output
        self._output = None
        self._terms = []
        self._parts = {}
        return trees.with_leaves(output, [values.get(i, leaf) for i, leaf in enumerate(trees.leaves(output))])

    def _input_gradients(self) -> list[Tensor | None]:
        """Those of divided inputs stay divided, for the backward pass of the body that has computed the input."""
        own = [None if leaf.grad is None else leaf.grad.to_dense() for leaf, *_ in self._inputs]
        for leaf, *_ in self._inputs:
            leaf.grad = None
        joined = {i: own[i] for i, (_, has_rows, is_divided) in enumerate(self._inputs) if has_rows and not is_divided}
        whole = {i: leaf for i, (leaf, has_rows, _) in enumerate(self._inputs) if not has_rows}
        total = LinkSum(self._channel, "gradients of a body's inputs")
        by_rank = list[Any]()
        with total.adding(whole):
            for index, leaf in whole.items():
                leaf.grad = own[index]
        total.finish(meanwhile=lambda: by_rank.extend(self._channel.all_gather(joined) if joined else ()))
        found: list[Tensor | None] = []
        for index, (gradient, (leaf, has_rows, is_divided)) in enumerate(zip(own, self._inputs, strict=True)):
            if is_divided:
                gradient = torch.zeros_like(leaf) if gradient is None else gradient
                found.append(rows.joined_later(self._fetched(0, gradient, False), gradient, 0, self._sizes))
            else:
                found.append(rows.join([each[index] for each in by_rank], self._sizes) if has_rows else leaf.grad)
            leaf.grad = None
        return found

    def _fetched(self, rule: Rule, own: Tensor, is_output: bool = True) -> Values:
        channel = self._channel
        tally = self._tally
        return self._deliveries.fetched(
            lambda: _join(rule, channel.all_gather(own)), is_read=lambda: is_output and not tally.is_open
        )


class _Output:
    """One tensor of a body's output. `by_rank` has what each machine has sent about its part."""

    def __init__(
        self,
        fetched: Callable[[Rule, Tensor], Values],
        rank: int,
        rule: Rule,
        own: Tensor,
        terms: list[Term],
        by_rank: Sequence[Any],
    ) -> None:
        self._sent, have_graphs, self._values, self._counts = zip(*by_rank, strict=True)
        self.requires_grad = any(have_graphs)
        self._fetched = fetched
        self._rank = rank
        self._rule = rule
        self._own = own
        self._terms = terms
        self.is_partial = rule == "same" or not all(have_graphs) or not all(map(all, self._counts))
        """Whether some machine differentiates less than the others."""

    @property
    def can_join(self) -> bool:
        rule = self._rule
        sent = self._sent
        if rule == "mean":
            return bool(self._counts[0]) and len(set(map(len, self._counts))) == 1
        forms = {(x.dtype, *(-1 if dim == rule else size for dim, size in enumerate(x.shape))) for x in sent}
        if len(forms) > 1 or (isinstance(rule, int) and rule >= len(sent[0].shape)):
            return False
        return rule != "same" or not isinstance(sent[0], Tensor) or all(_is_same(sent[0], each) for each in sent)

    def joined(self) -> Tensor:
        """Return a new tensor without a graph. A large one is sent when it is first used."""
        rule = self._rule
        own = self._own.detach()
        if rule == "mean":
            return weighted_mean(self._values, self._counts).to(own.device, own.dtype)
        if all(isinstance(each, Tensor) for each in self._sent):
            return _join(rule, [each.to(own.device) for each in self._sent])
        if isinstance(rule, int):
            return rows.joined_later(self._fetched(rule, own), own, rule, [each.shape[rule] for each in self._sent])
        return LazyTensor(self._fetched(rule, own), meta(own.shape, own.dtype), own.device)

    def roots(self, gradient: Tensor) -> Roots:
        """Return this machine's tensors with their gradients. All machines call this."""
        rule = self._rule
        rank = self._rank
        own = self._own
        if isinstance(rule, int):
            gradient = rows.own_rows(gradient, rule, [each.shape[rule] for each in self._sent], rank)
        else:
            gradient = rows.plain(gradient)
        if not own.requires_grad or (rule == "same" and rank):
            return []
        if rule != "mean":
            return [(own, gradient)]
        shares = [mean_shares(counts)[rank] for counts in zip(*self._counts, strict=True)]
        pairs = [(term, share) for term, share in zip(self._terms, shares, strict=True) if term.mean.requires_grad]
        return [(term.mean, gradient.to(term.mean) * (term.factor * share)) for term, share in pairs if share]

    def release(self) -> None:
        self._own = self._own.new_empty(0)
        self._terms = []


def _join(rule: Rule, parts: Sequence[Tensor]) -> Tensor:
    if isinstance(rule, int):
        return torch.cat(tuple(parts), rule)
    if rule == "same" and not all(_is_same(parts[0], each) for each in parts):
        raise ModelError(UNLIKE_OUTPUTS, "return one row for each example, or set `pipeline` to the number of machines")
    return parts[0].clone() if rule == "same" else torch.stack(tuple(parts)).sum(0, dtype=parts[0].dtype)


def _is_same(one: Tensor, other: Tensor) -> bool:
    """Unlike machines round differently, which may change an element near zero by more than its own size."""
    if not one.is_floating_point():
        return torch.allclose(one, other, comparison.OUTPUT_TOLERANCE)
    return comparison.is_close(one, other, comparison.tolerance(is_coarse=one.itemsize < 4))


def micro_ranges(parts: Sequence[slice], count: int) -> list[list[slice]]:
    """Return up to `count` consecutive ranges within each part."""
    return [
        [slice(own.start + part.start, own.start + part.stop) for part in micro_batches.divide(size, min(count, size))]
        for own in parts
        for size in [own.stop - own.start]
    ]


class LossPass(DividedPass):
    """A loss function of `worker.backward`. Each machine makes `count` passes. Call `start`, and then `finish`."""

    def __init__(self, count: int, *args: Any) -> None:
        super().__init__(*args)
        self._count = count

    def start(self, audits: Audits) -> None:
        work = self._work
        batched = self._division.batched
        rank = self._channel.rank
        ranges = micro_ranges(work.parts, self._count)
        self._weights = [[work.weigh(batched, each) for each in own] for own in ranges]
        self._batches = (take_rows(work.batch, batched, each) for each in ranges[rank])
        self._first: list[Tensor] = []
        with self._own_stream():
            self._compute(next(self._batches), audits, lambda loss, _: self._first.append(loss))
            self._state = randomness.current_state(self._channel.device)

    def finish(self, summed: script_graph.GradientScope, scale: Callable[[Tensor], Tensor]) -> Tensor:
        """Accumulate the gradient of the batch's mean loss, and return that loss."""
        work = self._work
        channel = self._channel
        total = sum(map(sum, self._weights))
        own = []
        differentiate = functools.partial(self._differentiate, is_partial=not all(map(all, self._weights)))
        with torch_preserved(channel.device), summed(trees.differentiable(work.batch)):
            randomness.set_state(self._state, channel.device)
            for share in (weight / (total or 1) for weight in self._weights[channel.rank]):
                loss = self._first.pop() if self._first else work.function(next(self._batches))
                roots = []
                if share or not total:  # A mean of no tokens is NaN.
                    own.append(loss.detach() * share)
                    roots = [(scaled := scale(loss * share), torch.ones_like(scaled))]
                differentiate(roots)
            channel.broadcast(own, channel.rank, self._losses_topic)
        by_rank = [
            own if rank == channel.rank else channel.receive(rank, self._losses_topic)
            for rank in range(channel.mesh.size)
        ]
        return torch.stack([loss for each in by_rank for loss in each]).sum(0)
