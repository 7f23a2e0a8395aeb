"""Two machines on a slow link against one plain PyTorch process: the time of whole commands to equal held-out loss."""

import functools
import sys
from collections.abc import Callable, Iterator, Sequence
from statistics import median
from typing import Any

from benchmarks.harness import Unavailable, row
from benchmarks.scaling_jobs import POWERSGD_RANK, Recipe
from benchmarks.scaling_runs import Result, ddp, plain, post_local_sgd, served
from paceline.links.emulation import namespaces

Rows = Iterator[dict[str, Any]]

# One machine's recipe, then the first one that two machines try.
GPT = Recipe(25_600, 16, 3e-3), Recipe(38_400, 8, 2e-3)
GPT_DDP = Recipe(40_000, 16, 3e-3)
PERIODS = (36, 12)
"""The intervals with which post-local SGD is tried. The faster one counts."""

TOLERANCE, GROWTH, ATTEMPTS = 1.005, 1.15, 6


def _name(method: Callable[[Recipe], Result]) -> str:
    return getattr(method, "func", method).__name__


def _run(method: Callable[[Recipe], Result], recipe: Recipe) -> Result:
    print(f"{_name(method)}: {recipe} ...", end=" ", file=sys.stderr, flush=True)
    result = method(recipe)
    print(f"{result.seconds:.1f} s, held-out loss {result.loss:.4f}. {result.choice}", file=sys.stderr, flush=True)
    return result


def _attempts(method: Callable[[Recipe], Result], recipe: Recipe, goal: Result) -> Iterator[Result]:
    """Train with more and more examples, each time with a whole schedule."""
    for attempt in range(ATTEMPTS):
        steps = round(recipe.examples * GROWTH**attempt / (2 * recipe.batch))
        yield _run(method, recipe._replace(examples=2 * recipe.batch * steps, seed=goal.recipe.seed))


def _reach(method: Callable[[Recipe], Result], recipe: Recipe, goal: Result) -> Result:
    """Return the first attempt that reaches the loss of `goal`."""
    for result in _attempts(method, recipe, goal):
        if result.loss <= TOLERANCE * goal.loss:
            return result
    raise Unavailable(f"{_name(method)} did not reach a loss of {goal.loss:.4f} with {result.recipe}")


def _pairs(recipes: tuple[Recipe, Recipe], seeds: int) -> tuple[list[Result], list[Result]]:
    if lacking := namespaces.why_unavailable():
        raise Unavailable(lacking)
    alone, together = [], []
    for seed in range(seeds):
        alone.append(_run(plain, recipes[0]._replace(seed=seed)))
        together.append(_reach(served, recipes[1], alone[-1]))
    return alone, together


def _described(results: Sequence[Result]) -> str:
    recipe, examples = results[0].recipe, median(result.recipe.examples for result in results)
    loss = median(result.loss for result in results)
    text = f"{examples:,.0f} examples, batch {recipe.batch}, learning rate {recipe.lr:g}, held-out loss {loss:.3f}"
    return "; ".join(filter(None, [text, results[0].choice]))


def _speedup(
    job: str, other: str, theirs: Sequence[Result], ours: Sequence[Result], target: float | None
) -> dict[str, Any]:
    return row(
        f"{job}, {other} / paceline",
        ([result.seconds for result in theirs], [result.seconds for result in ours]),
        target,
        cases=(other, "paceline"),
        how=f"{other}: {_described(theirs)}. paceline: {_described(ours)}",
        higher_is_better=True,
    )


def scaling_gpt(long: bool = False) -> Rows:
    """A small GPT from scratch on two distant machines, against one process, DDP with PowerSGD, and post-local SGD."""
    alone, together = _pairs(GPT, 3)
    yield _speedup("scaling_gpt: GPT from scratch", "one process", alone, together, 1.6)
    peers = [_reach(ddp, GPT_DDP, goal) for goal in alone[: 3 if long else 1]]
    name = f"DDP with PowerSGD of rank {POWERSGD_RANK}"
    yield _speedup("scaling_gpt: GPT from scratch", name, peers, together[: len(peers)], 1.3)
    peers = [_best_post_local_sgd(goal) for goal in alone[: len(peers)]]
    yield _speedup("scaling_gpt: GPT from scratch", "post-local SGD", peers, together[: len(peers)], 1.3)


def _best_post_local_sgd(goal: Result) -> Result:
    """Return the fastest run that reaches the loss of `goal`, starting from paceline's recipe.

    If none does, return the fastest of the last attempts, whose time is a lower bound.
    """
    reached: list[Result] = []
    given_up = []
    for period in PERIODS:
        for result in _attempts(functools.partial(post_local_sgd, period=period), GPT[1], goal):
            if result.loss <= TOLERANCE * goal.loss:
                reached.append(result)
                break
            if any(result.seconds > other.seconds for other in reached):
                break
        else:
            given_up.append(result._replace(choice=f"{result.choice}; it missed the loss, so this is a lower bound"))
    return min(reached or given_up, key=lambda result: result.seconds)
