"""`--machines 2` without a split: what it chooses, against one plain process and against settings chosen by hand."""

from __future__ import annotations

import contextlib
import functools
import itertools
import statistics
import sys
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from benchmarks import scaling_jobs, scaling_runs
from benchmarks.harness import Unavailable, interleave, row
from benchmarks.pooled.runs import Run, slowed
from benchmarks.pooled.speed import loss_agreement
from benchmarks.pooled.tasks import TOKENS, Recipe
from paceline.comm.emulation import namespaces

Rows = Iterator[dict[str, Any]]

PLAIN, CHOSEN = "one process", "paceline"
LIMIT = "no communication"
SLOWDOWN = 4
CHOOSING_STEPS, WARM_UP_STEPS = 10, 2
ENDLESS = 20_000
"""More steps than any side takes."""


class Link(NamedTuple):
    name: str
    bits_per_s: float
    latency_s: float


class Model(NamedTuple):
    """A workload, the steps in one turn, and by slowdown the splits that a user would try."""

    name: str
    recipe: Recipe
    steps: int
    splits: dict[int, list[str]]


INTERNET, LAN = Link("100 Mbit/s", 100e6, 0.02), Link("1 Gbit/s", 1e9, 0.0)
MLP = Model("a tiny MLP", Recipe("mlp", ENDLESS, 64), 200, {1: [], SLOWDOWN: []})
LORA = Model(
    "LoRA",
    Recipe("lora", ENDLESS, 8),
    2,
    {1: ["--shares=1,1", "--pipeline=2"], SLOWDOWN: ["--shares=7,1", "--shares=6,2"]},
)
FULL = Model(
    "full fine-tuning",
    Recipe("distilbert", ENDLESS),
    2,
    {1: ["--cuts=3", "--cuts=3 --micro-batches=4"], SLOWDOWN: ["--cuts=5", "--cuts=5 --micro-batches=4"]},
)
HEADLINE = [(MLP, 1, INTERNET)] + [
    (model, slowdown, link)
    for model in (LORA, FULL)
    for slowdown, link in ((1, INTERNET), (1, LAN), (SLOWDOWN, INTERNET))
]
"""The scenarios of `automatic_steps`. `automatic_choice` reports the others."""
HOW = (
    f"the MLP has 85,000 parameters and batches of 64; LoRA trains distilgpt2 on 8 x {TOKENS} tokens, and full "
    f"fine-tuning DistilBERT on 16 x {TOKENS}; `serve` and `join` with TLS, 20 ms each way at 100 Mbit/s; of unequal "
    "machines, one is suspended for three quarters of the time; one thread in each process; after "
    f"{CHOOSING_STEPS} steps, the sides take turns"
)
HOW_BY_HAND = f"{HOW}. By hand, `--workers 1` and up to two splits were tried"


class Scenario(NamedTuple):
    """Each side's step time in each turn, and the chosen side's last arrangement."""

    name: str
    seen: dict[str, list[float]]
    flags: str
    predicted_s: float
    choosing_s: float
    chosen_at: int

    def ratios(self, side: str) -> list[float]:
        return [theirs / ours for theirs, ours in zip(self.seen[side], self.seen[CHOSEN], strict=True)]

    @property
    def best_by_hand(self) -> str:
        return min(self.seen.keys() - {PLAIN, CHOSEN}, key=lambda side: statistics.median(self.ratios(side)))

    @property
    def error(self) -> float:
        return abs(self.predicted_s / statistics.median(self.seen[CHOSEN]) - 1)


def _slowed(run: Run, slowdown: int, host: int = 1) -> contextlib.AbstractContextManager[None]:
    return slowed(run.pid_on(host), slowdown) if slowdown > 1 else contextlib.nullcontext()


def _served(stack: contextlib.ExitStack, recipe: Recipe, link: Link, flags: str = "") -> Run:
    run = stack.enter_context(Run("served", recipe))
    run.start_served(*flags.split(), bits_per_s=link.bits_per_s, latency_s=link.latency_s, split={})
    return run


def _advance(run: Run, steps: int, slowdown: int = 1, host: int = 1) -> float:
    with _slowed(run, slowdown, host):
        return run.advance(steps)


def _name(model: Model, slowdown: int, link: Link) -> str:
    return f"{model.name}, {'equal' if slowdown == 1 else 'unequal'} machines, {link.name}"


def _scenario(model: Model, slowdown: int, link: Link, alone: dict[str, Run], turns: int) -> Scenario:
    name = _name(model, slowdown, link)
    with contextlib.ExitStack() as stack:
        runs = {flags or CHOSEN: _served(stack, model.recipe, link, flags) for flags in ["", *model.splits[slowdown]]}
        with contextlib.ExitStack() as joining:
            for run in runs.values():
                joining.enter_context(_slowed(run, slowdown))
            for run in runs.values():
                run.wait_until_joined()
        for run in runs.values():
            run.wait_until_ready()
        for side, run in runs.items():
            _advance(run, CHOOSING_STEPS if side == CHOSEN else WARM_UP_STEPS, slowdown)
        sides: dict[str, Callable[[], float]] = {
            **{side: functools.partial(run.advance, model.steps) for side, run in alone.items()},
            **{side: functools.partial(_advance, run, model.steps, slowdown) for side, run in runs.items()},
        }
        seen = interleave(sides, turns)
        choices = [event for event in runs[CHOSEN].events("arrangement") if "choosing_s" in event]
        agreement = loss_agreement("automatic", alone[PLAIN], runs[CHOSEN], steps=CHOOSING_STEPS)
    if not agreement["passed"]:
        raise RuntimeError(f"{name}: the losses differ from one process's: {agreement}")
    last, choosing_s = choices[-1], sum(event["choosing_s"] for event in choices)
    found = Scenario(name, seen, last["flags"], last["predicted_s"], choosing_s, last["step"])
    print(found, file=sys.stderr, flush=True)
    return found


def _speedup(scenario: Scenario, how: str) -> dict[str, Any]:
    name, times = f"{scenario.name}: {PLAIN} / `{scenario.flags}`", (scenario.seen[PLAIN], scenario.seen[CHOSEN])
    return row(name, times, 0.95, cases=(PLAIN, CHOSEN), how=how, higher_is_better=True)


def automatic_steps(long: bool = False) -> Rows:
    """The step time of `--machines 2` in seven scenarios, against one plain process."""
    for model, slowdown, link in HEADLINE:
        with Run("plain", model.recipe) as plain:
            plain.start_plain()
            plain.wait_until_ready()
            plain.advance(CHOOSING_STEPS)
            without_splits = model._replace(splits={slowdown: []})
            yield _speedup(_scenario(without_splits, slowdown, link, {PLAIN: plain}, 7 if long else 3), HOW)


def automatic_overhead(long: bool = False) -> Rows:
    """paceline's own time in a step of the tiny MLP, once `--machines 2` has chosen one machine alone."""
    with Run("plain", MLP.recipe) as plain:
        plain.start_plain()
        plain.wait_until_ready()
        plain.advance(CHOOSING_STEPS)
        found = _scenario(MLP, 1, LAN, {PLAIN: plain}, 31 if long else 15)
    if found.flags != "--workers 1":
        raise RuntimeError(f"the machines chose {found.flags}, and not one machine alone")
    own_ms = [1000 * (ours - theirs) for theirs, ours in zip(found.seen[PLAIN], found.seen[CHOSEN], strict=True)]
    plain_ms = 1000 * statistics.median(found.seen[PLAIN])
    how = (
        f"the time of a step minus that of one plain process, which took {plain_ms:.2f} ms; "
        f"the sides take turns of {MLP.steps} steps; `serve` and `join` with TLS at {LAN.name}"
    )
    name, figures = "paceline's own time in a step of a tiny MLP / 1 ms", (own_ms, [1.0] * len(own_ms))
    yield row(name, figures, 1.0, "ms", cases=("found", "allowed"), how=how, higher_is_better=False)


def _scenarios(long: bool) -> Iterator[Scenario]:
    for model in MLP, LORA, FULL:
        with Run("plain", model.recipe) as plain, Run("one-worker", model.recipe) as worker:
            plain.start_plain()
            worker.start_local("--workers=1", "--via=allreduce", machines=1)
            for run in plain, worker:
                run.wait_until_ready()
            plain.advance(CHOOSING_STEPS)
            worker.advance(WARM_UP_STEPS)
            for slowdown, link in itertools.product((1, SLOWDOWN), (INTERNET, LAN)):
                yield _scenario(model, slowdown, link, {PLAIN: plain, "--workers=1": worker}, 7 if long else 3)


def automatic_choice(long: bool = False) -> Rows:
    """What `--machines 2` chooses in 12 scenarios, against settings by hand and against its own prediction."""
    scenarios = []
    for each in _scenarios(long):
        scenarios.append(each)
        if each.name not in itertools.starmap(_name, HEADLINE):
            yield _speedup(each, HOW_BY_HAND)
    worst = min(scenarios, key=lambda each: statistics.median(each.ratios(each.best_by_hand)))
    name = f"best setting by hand / the chosen one, in the worst scenario ({worst.name})"
    times = worst.seen[worst.best_by_hand], worst.seen[CHOSEN]
    yield row(name, times, 0.9, cases=(f"`{worst.best_by_hand}`", CHOSEN), how=HOW_BY_HAND, higher_is_better=True)
    errors, missed = [100 * each.error for each in scenarios], max(scenarios, key=lambda each: each.error)
    limits = [
        ("error of the predicted step, median", errors, 10.0, "%"),
        (f"error of the predicted step, worst ({missed.name})", [max(errors)], 25.0, "%"),
        ("time spent choosing, worst", [max(each.choosing_s for each in scenarios)], 15.0, "s"),
        ("steps before the last choice, worst", [max(each.chosen_at for each in scenarios)], 10.0, "steps"),
    ]
    for name, found, limit, unit in limits:
        name, figures = f"{name} / {limit:g} {unit}", (found, [limit] * len(found))
        yield row(name, figures, 1.0, unit, cases=("found", "allowed"), how=HOW_BY_HAND, higher_is_better=False)


def automatic_link(long: bool = False) -> Rows:
    """LoRA on a link that falls to a tenth, against a run that began there, and with the server on the slow machine."""
    turns, recipe = 7 if long else 3, LORA.recipe._replace(rank=32)
    slow = INTERNET._replace(bits_per_s=INTERNET.bits_per_s / 10)
    with contextlib.ExitStack() as stack:
        falling, began = _served(stack, recipe, INTERNET), _served(stack, recipe, slow)
        for run in falling, began:
            run.wait_until_ready()
        for run in falling, began:
            run.advance(CHOOSING_STEPS)
        falling.set_rate(slow.bits_per_s)
        falling.advance(CHOOSING_STEPS + WARM_UP_STEPS)
        sides = {"began there": began, "fell": falling}
        seen = interleave({side: functools.partial(run.advance, LORA.steps) for side, run in sides.items()}, turns)
        ways = {
            side: [each["flags"] for each in run.events("arrangement") if "choosing_s" in each]
            for side, run in sides.items()
        }
    how = (
        "LoRA of rank 32, with 2.4 MB of gradients; the link falls from 100 to 10 Mbit/s twelve steps before the turns"
    )
    how += "".join(f"; the run that {side} chose `{'`, then `'.join(flags)}`" for side, flags in ways.items())
    name = "automatic_link: a step at a tenth of the bandwidth, a run that began there / one whose link fell"
    yield row(
        name, (seen["began there"], seen["fell"]), 0.8, cases=("began there", "fell"), how=how, higher_is_better=True
    )

    recipe = FULL.recipe._replace(batch=2)
    with Run("plain", recipe) as plain, contextlib.ExitStack() as stack:
        plain.start_plain()
        run = _served(stack, recipe, INTERNET)
        with slowed(run.pid_on(0), SLOWDOWN):
            run.wait_until_ready()
            run.advance(CHOOSING_STEPS)
        plain.advance(CHOOSING_STEPS)
        sides = {PLAIN: functools.partial(plain.advance, 8), CHOSEN: functools.partial(_advance, run, 8, SLOWDOWN, 0)}
        seen, flags = interleave(sides, turns), run.events("arrangement")[-1]["flags"]
    name = f"automatic_link: the server is on the slow machine, {PLAIN} on the fast one / `{flags}`"
    how = f"full fine-tuning of DistilBERT on 2 x {TOKENS} tokens; one machine is {SLOWDOWN} times slower; "
    how += "100 Mbit/s, 20 ms"
    yield row(name, (seen[PLAIN], seen[CHOSEN]), 0.95, cases=(PLAIN, CHOSEN), how=how, higher_is_better=True)


def automatic_lora(long: bool = False) -> Rows:
    """Whole LoRA commands on two equal machines, against two plain processes side by side, and DDP."""
    if lacking := namespaces.why_unavailable():
        raise Unavailable(lacking)
    whole = scaling_jobs.Recipe("lora", 320, 4, 5e-3)
    halved = whole._replace(batch=2)
    scaling_jobs.task_of(whole)  # downloads the model before anything is timed
    losses: dict[str, float] = {}

    def timed(side: str, run: Callable[[], scaling_runs.Result]) -> Callable[[], float]:
        def seconds() -> float:
            result = run()
            print(f"{side}: {result.seconds:.1f} s, held-out loss {result.loss:.4f}. {result.choice}", file=sys.stderr)
            losses[side] = result.loss
            return result.seconds

        return seconds

    sides = {
        PLAIN: functools.partial(scaling_runs.plain, whole),
        LIMIT: functools.partial(scaling_runs.plain, halved._replace(examples=whole.examples // 2), copies=2),
        CHOSEN: functools.partial(scaling_runs.on_machines, whole),
        "DDP": functools.partial(scaling_runs.ddp, halved, compresses=False),
    }
    seen = interleave({side: timed(side, run) for side, run in sides.items()}, 5 if long else 2)
    how = (
        "whole commands that train distilgpt2 on 320 examples of 128 tokens at a global batch of 4, at 100 Mbit/s "
        "and 20 ms each way; paceline has `--machines 2`. Without communication, two plain processes each take half of "
        "every batch. Held-out losses: " + ", ".join(f"{side} {losses[side]:.3f}" for side in (PLAIN, CHOSEN, "DDP"))
    )
    for top, bottom, target in (PLAIN, CHOSEN, None), ("DDP", CHOSEN, None), (LIMIT, CHOSEN, 0.9):
        name = f"{top} / {bottom}"
        yield row(name, (seen[top], seen[bottom]), target, cases=(top, bottom), how=how, higher_is_better=True)
