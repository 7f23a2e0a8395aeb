"""Faults that a test plants in the code that shares a step, to see whether a check finds them.

Call one function in every machine's process before the first step. `patch` is `setattr` or `monkeypatch.setattr`. Each
fault leaves the machines equal to each other, so comparing their weights cannot reveal it.
"""

import contextlib
import itertools

from paceline.machines import clipping as machines_clipping
from paceline.machines.divided import passes
from paceline.split.loop import clipping
from paceline.split.sharing.gradient_sums import GradientSum
from paceline.split.sharing.link_sum import LinkSum


def _scale_terms(patch, factor_of):
    """Multiply the gradients of a machine's own backward work by `factor_of(rank)`."""
    adding = GradientSum.adding

    @contextlib.contextmanager
    def scaled(total, leaves):
        factor = factor_of(total._channel.rank)
        with adding(total, leaves), contextlib.ExitStack() as hooks:
            for leaf in leaves.values():
                hooks.enter_context(leaf.register_hook(lambda gradient: gradient * factor))
            yield

    patch(GradientSum, "adding", scaled)


def doubled_term(patch=setattr):
    """Machine 1's term of every gradient counts twice."""
    _scale_terms(patch, lambda rank: 2 if rank == 1 else 1)


def doubled_sum(patch=setattr):
    """Every gradient is twice as large, which neither clipping nor Adam lets the weights show."""
    _scale_terms(patch, lambda _: 2)


def dropped_pass(patch=setattr):
    """From the third sum of the gradients on, machine 1's backward passes are lost."""
    finish, sums = GradientSum.finish, []

    def counted(total, *args, **kwargs):
        sums.extend([None] if total._leaves else [])
        finish(total, *args, **kwargs)

    patch(GradientSum, "finish", counted)
    _scale_terms(patch, lambda rank: 0 if rank == 1 and len(sums) >= 2 else 1)


def wrong_weight_of_mean(patch=setattr):
    """A divided batch gives the parts of a mean equal weights, whatever each has counted.

    It needs a model that computes its own mean loss, and parts with different numbers of rows or tokens.
    """
    build = passes._Output.__init__

    def with_equal_counts(output, *args, **kwargs):
        build(output, *args, **kwargs)
        output._counts = tuple([1.0] * len(each) for each in output._counts)

    patch(passes._Output, "__init__", with_equal_counts)


def stale_bucket(patch=setattr):
    """From the second sum on, the first two tensors get the previous sum's gradients."""
    totals, previous = LinkSum._totals, {}

    def stale(total, *args, **kwargs):
        found = totals(total, *args, **kwargs)
        for index in itertools.islice(sorted(found), 2):
            fresh, is_dense = found[index]
            found[index] = previous.get(index, fresh), is_dense
            previous[index] = fresh.clone()
        return found

    patch(LinkSum, "_totals", stale)


def missing_clip(patch=setattr):
    """Clipping returns the right norm, and leaves the gradients as they are."""
    for module in (clipping, machines_clipping):
        patch(module, "clip_", lambda *_, **__: None)


FAULTS = {
    each.__name__: each
    for each in (doubled_term, doubled_sum, dropped_pass, wrong_weight_of_mean, stale_bucket, missing_clip)
}
