"""Time a training pass and the optimizer on every machine."""

import contextlib
import functools
import math
import time
from collections.abc import Callable, Sequence
from statistics import fmean
from typing import Any, NamedTuple

import torch
from msgspec.structs import replace
from torch import Tensor, nn
from torch.optim import Optimizer

from paceline.errors import ModelError, PacelineError
from paceline.machines.choice import peak_memory
from paceline.machines.choice.allocations import Allocations
from paceline.machines.choice.kinds.pipeline import MAX_MICRO_BATCHES_PER_STAGE
from paceline.machines.choice.kinds.table import KINDS
from paceline.machines.choice.links import Link, measure_links
from paceline.machines.choice.timed_pass import TimedPass
from paceline.machines.choice.ways import (
    DIVIDED_ROWS,
    FIRST,
    LAST,
    MICRO_BATCHES,
    PREVIOUS,
    STAGES,
    Layer,
    Machine,
    Profile,
    Way,
)
from paceline.machines.divided.division import state_problem
from paceline.model import batch_norm, trees
from paceline.model.allocator import trim_heap
from paceline.model.out_of_memory import REMEDIES, is_out_of_memory
from paceline.model.passes.micro_batches import Workload, batched_choices, count_rows, take_rows
from paceline.model.passes.trials import read_clock, trial_pass, undone
from paceline.split.sharing import comparison, randomness, saved_tensors
from paceline.split.sharing.dataflow import Dataflow
from paceline.split.sharing.interception import Invocation
from paceline.split.sharing.memory import MARGINS, MemoryPlan, trial_optimizer
from paceline.split.sharing.placement import Unit
from paceline.split.sharing.shared_model import SharedModel
from paceline.utils.torch_private import backward_hooks

BUDGET_S = 5.0
"""A machine starts no further trial pass that would end later than this."""

REPEAT_S = 0.3
"""Passes are repeated until they have taken this long, because a short one is easily disturbed."""

MAX_REPEATS = 5

NOISE = 1.25
"""Machines with one kind of device count as equal if their trials differ by less than this factor."""

OPTIMIZER_ELEMENTS = 2**20
OPTIMIZER_TENSORS = 8
"""The limits of a trial step."""

OPTIMIZER_STEPS = 3
"""The fastest counts, because scaling to the whole model would multiply a single disturbance."""

STEP_SHAPE = 64, 64
"""The largest weight of the trial steps that show an optimizer's temporaries."""

MIN_LAYER_S = 0.01
"""A trial waits for the device at each unit. With shorter layers, its time does not stand for one process's."""

RARE_DRAW = 0.001

NO_BLOCKS = "the model has no list of blocks; name them in parallel.blocks"


def with_links(profile: Profile, links: list[list[Link]]) -> Profile:
    pairs = zip(profile.machines, links[0], strict=True)
    profile = replace(profile, links=links)
    return replace(profile, machines=[replace(each, latency_s=s, bits_per_s=bits) for each, (s, bits) in pairs])


class Trial(NamedTuple):
    """One machine's measurement.

    Attributes:
        profile: It has only this machine.
        device: Its device type.
    """

    profile: Profile
    device: str


def combined(trials: Sequence[Trial]) -> Profile:
    """Return the profile of all machines."""
    ranks = [each.profile for each in trials]
    rows = trials[0].profile.rows
    # The fastest machine has timed the largest pass, in which fixed costs distort the layers' shares the least.
    fastest = min(ranks, key=lambda each: each.machines[0].pass_s(rows))
    best = trials[ranks.index(fastest)]
    machines = [each.machines[0] for each in ranks]
    is_alike = [each.device == best.device for each in trials]
    machines = [each.extended(fastest.machines[0]) if is_alike[rank] else each for rank, each in enumerate(machines)]
    times_s = [each.pass_s(rows) for each in machines]
    limit_s = NOISE * min(each for rank, each in enumerate(times_s) if is_alike[rank])
    equal = [rank for rank, each in enumerate(times_s) if is_alike[rank] and each <= limit_s]
    for rank in equal:
        machines[rank] = machines[rank].scaled(fmean(times_s[each] for each in equal) / (times_s[rank] or 1))
    layers = _mean_shares(fastest, [ranks[rank] for rank in equal])
    obstacles = {kind: why for each in ranks for kind, why in each.obstacles.items()}
    return replace(fastest, machines=machines, layers=layers[:-1], outer=layers[-1], obstacles=obstacles)


def _mean_shares(fastest: Profile, equals: Sequence[Profile]) -> list[Layer]:
    """Return the layers and the outer code of `fastest`, with their mean shares of a pass on these machines."""
    alike = [[*each.layers, each.outer] for each in (*equals, fastest) if len(each.layers) == len(fastest.layers)]
    return [
        replace(own, forward=fmean(x.forward for x in same or [own]), backward=fmean(x.backward for x in same or [own]))
        for *same, own in zip(*alike, strict=True)
    ]


class Profiler:
    """Runs the whole model on every machine, one unit at a time, so that it need not fit in memory."""

    def __init__(self, shared: SharedModel, memory: MemoryPlan, optimizers: Sequence[Optimizer]) -> None:
        self._shared = shared
        self._placement = shared.placement
        self._mesh = shared.link_mesh
        self._memory = memory
        self._optimizers = optimizers
        self._max_rows = math.inf
        self._links: list[list[Link]] = []
        self._do_blocks_accept_hooks = False

    def outline(self, work: Workload) -> Profile:
        """Return a profile from the weights' sizes and the links, without running the model. Every pass counts 1 s."""
        placement = self._placement
        rows = count_rows(work.batch)
        held, trained = self._memory.bytes_by_unit(placement)
        layers = []
        for index, unit in enumerate(placement.blocks):
            share = 1 / len(placement.blocks)
            layers.append(Layer(index, 0.4 * share, 0.6 * share, held.pop(unit, 0.0), trained.pop(unit, 0.0)))
        for unit in [each for each in held if each is not None]:
            layer = Layer(self._place(unit), 0.0, 0.0, held.pop(unit), trained.pop(unit))
            layers.insert(0 if layer.place == FIRST else len(layers), layer)
        share = 0.0 if placement.blocks else 1.0
        outer = Layer(PREVIOUS, 0.4 * share, 0.6 * share, held[None], trained[None])
        machines = [Machine([(rows, 1.0)], memory_bytes=limit) for limit in self._memory.limits]
        profile = Profile(rows, machines, layers, outer, len(placement.blocks), work.is_loss, is_outline=True)
        if len(placement.blocks) < 2:
            profile.obstacles[STAGES] = NO_BLOCKS
        self._links = self._links or measure_links(self._mesh)
        return with_links(profile, self._links)

    def measure(self, work: Workload, is_fresh: bool) -> Profile:
        """Return the same profile on all ranks. All raise ModelError if the trial passes fail on one of them.

        A model that `is_fresh` has no gradients, so all memory beside its weights and loaded state is overhead.
        """
        mesh = self._mesh
        links = self._links if len(self._links) == mesh.size else measure_links(mesh)
        rows = count_rows(work.batch)
        own: Trial | str
        try:
            with undone(self._placement.model, work.function):
                own = self._measure_here(work, rows, is_fresh)
        except ModelError as error:
            own = error.what
        except Exception as error:  # If the fault is the script's, its own call raises this again.
            own = f"a trial pass on machine {mesh.machines[mesh.rank]} failed with {type(error).__name__}: {error}"
        trials = mesh.all_gather("the machines' speeds", own, Trial | str)
        if problem := next((each for each in trials if isinstance(each, str)), None):
            if is_out_of_memory(ModelError(problem)):
                raise ModelError(problem, "; or ".join(["use shorter rows", *REMEDIES]))
            raise ModelError(problem, "let the forward pass work when it is repeated, and on every machine")
        return with_links(combined(trials), links)

    def _measure_here(self, work: Workload, rows: int, is_fresh: bool) -> Trial:
        """Find the memory of a small pass, and then time larger ones for as long as the time and the memory allow."""
        model = self._placement.model
        deadline_s = time.monotonic() + BUDGET_S
        borrows = not self._placement.sharers
        own_bytes = sum(each.nbytes for each in model.parameters())
        before_bytes = own_bytes + self._memory.state_bytes() if is_fresh else self._memory.used_bytes()
        first = self._first_pass(work, rows)
        norms = comparison.weight_norms(model)
        profile = self._profile(work, rows, first, first)
        machine = self._describe_machine(before_bytes)
        keeps_memory = self._has_ample_memory(profile, machine)
        if keeps_memory:
            self._memory.set_ample()
            first.discount_growth()

        latest = first
        points: list[tuple[int, float]] = []
        weight_problem = ""
        for size in sorted({first.rows, max(first.rows, rows // 2), rows}):
            if points:  # The first pass may have compiled kernels, so a second one follows however long it has taken.
                need = before_bytes + machine.overhead_bytes + peak_memory.trial_bytes(profile, machine, size, borrows)
                has_room = need < MARGINS[0] * machine.memory_bytes and size <= self._max_rows
                expected_s = Machine(points).pass_s(size) * (1 - first.skipped_share)
                if not has_room or time.monotonic() + expected_s > deadline_s:
                    break
            if (typical := self._typical_pass(work, size, first, keeps_memory)) is None:
                self._max_rows = latest.rows
                break
            latest = typical
            if not points:  # Further rows may change further weights once, as an embedding with `max_norm` does.
                weight_problem = self._weight_problem(work, first, norms)
            points.append((size, latest.total_s))

        profile = self._profile(work, rows, first, latest)
        if first.has_outer_draws and profile.blocks and self._skips_blocks_by_chance(work, first):
            profile.obstacles[STAGES] = "the model skips blocks at random, as LayerDrop does"
        if weight_problem:
            profile.obstacles |= dict.fromkeys((DIVIDED_ROWS, MICRO_BATCHES, STAGES), weight_problem)
        machine.passes_s = points or [(first.rows, first.total_s)]
        machine.optimizer_s = self._optimizer_s()
        if points and latest.rows == rows and latest.total_s >= MIN_LAYER_S * len(latest.units):
            machine.whole_s = latest.total_s
        machine.max_rows = self._max_rows
        machine.trial_bytes = before_bytes + peak_memory.trial_bytes(profile, machine, latest.rows, borrows)
        profile.machines.append(machine)
        return Trial(profile, self._mesh.device.type)

    def _describe_machine(self, before_bytes: float) -> Machine:
        """Return this machine without its times. What it uses beyond `before_bytes` after a pass is overhead."""
        trim_heap()
        return Machine(
            passes_s=[],
            memory_bytes=self._memory.limits[self._mesh.rank],
            is_memory_given=bool(self._mesh.memory_bytes),
            overhead_bytes=max(0.0, self._memory.used_bytes() - before_bytes),
            is_cpu=self._mesh.device.type == "cpu",
            step_copies=step_copies(self._optimizers, self._mesh.device),
        )

    def _has_ample_memory(self, profile: Profile, machine: Machine) -> bool:
        """Return whether this machine could train alone in half of its memory, and has never run out of it."""
        (whole_bytes,) = KINDS["alone"].needs(replace(profile, machines=[machine]), Way("alone"))
        has_failed = self._max_rows < math.inf or self._mesh.first_failure.memory.restarts
        return 2 * whole_bytes < machine.memory_bytes and not has_failed

    def _typical_pass(self, work: Workload, rows: int, first: TimedPass, keeps_memory: bool) -> TimedPass | None:
        """Return the median of some passes over so many rows, or None if one has run out of memory."""
        passes: list[TimedPass] = []
        try:
            while not passes or (len(passes) < MAX_REPEATS and sum(each.spent_s for each in passes) < REPEAT_S):
                passes.append(self._pass(work, rows, first.batched, first.has_backward, first.skips_from))
        except Exception as error:
            if not is_out_of_memory(error):
                raise
            return None
        typical = sorted(passes, key=lambda each: each.total_s)[(len(passes) - 1) // 2]
        if len(passes) == 1:  # A single pass includes the wait for new pages, and any disturbance.
            if keeps_memory:
                typical.discount_growth()
            typical.take_faster(first)
        return typical

    def _weight_problem(self, work: Workload, first: TimedPass, norms: dict[str, float]) -> str:
        """Say so if every pass changes a weight further, and not only one that finds a flag unset."""
        if not comparison.find_changed_weight(self._placement.model, norms):
            return ""
        for _ in range(2):
            norms = comparison.weight_norms(self._placement.model)
            self._pass(work, first.rows, first.batched, False, first.skips_from, carries_over=True)
        return comparison.find_changed_weight(self._placement.model, norms)

    def _skips_blocks_by_chance(self, work: Workload, first: TimedPass) -> bool:
        """Make a pass in which every coin shows its rare side. A pipeline's own trial would rarely see that."""
        placement = self._placement
        device = self._mesh.device
        called = set[Unit]()

        def run_unit(invocation: Invocation) -> Any:
            called.add(invocation.unit)
            return invocation.compute()

        with trial_pass(placement.model, device), self._shared.borrowing(run_unit), Dataflow({}, RARE_DRAW):
            work.function(_part(work, first.batched, first.rows))
        return not called.issuperset(placement.blocks)

    def _first_pass(self, work: Workload, rows: int) -> TimedPass:
        """Warm up, and find a pass that works: on a part of the batch or on all of it, with gradients or without."""
        self._max_rows = math.inf
        sizes = [min(rows, max(2, rows // (MAX_MICRO_BATCHES_PER_STAGE * self._mesh.size))), 1]
        if not self._memory.fits_whole(MARGINS[0] / 2):
            self._memory.set_tight()
            sizes.reverse()
        attempts = [
            (size, each, has_backward)
            for has_backward in (True, False)
            for size in dict.fromkeys(sizes)
            for each in batched_choices(work.batch)
        ]
        attempts.append((rows, [], True))
        for attempt, skips_from in [(attempts[0], None), *((each, math.inf) for each in attempts)]:
            if attempt[0] > self._max_rows:
                continue
            try:
                run = functools.partial(self._pass, work, *attempt, skips_from, counts_bytes=True, is_timed=False)
                return saved_tensors.repeat_if_refused(run)
            except PacelineError:
                raise
            except Exception as error:  # The last attempt is the script's own call, and shows its error.
                if is_out_of_memory(error):
                    self._max_rows = max(1, attempt[0] // 2)
        return self._pass(work, rows, [], False, math.inf, counts_bytes=True)

    def _pass(
        self,
        work: Workload,
        rows: int,
        batched: list[int],
        has_backward: bool,
        skips_from: float | None,
        counts_bytes: bool = False,
        is_timed: bool = True,
        carries_over: bool = False,
    ) -> TimedPass:
        model = self._placement.model
        device = self._mesh.device
        trial = TimedPass(self._placement, device, rows, batched, has_backward, skips_from, counts_bytes)
        with (
            trial_pass(model, device, carries_over, is_timed) as trial.changes,
            randomness.own_draws(device),
            _without_hooks(model),
            self._shared.interceptor.routed_to(trial),
            torch.enable_grad(),
        ):
            has_hooks = counts_bytes and not saved_tensors.are_hooks_refused()
            try:
                trial.run(work, _part(work, batched, rows))
            finally:  # A fused loss refuses them only after the last block.
                self._do_blocks_accept_hooks |= has_hooks and set(trial.units).issuperset(self._placement.blocks)
        trial.changes.built.clear()  # They may hold a graph.
        return trial

    def _profile(self, work: Workload, rows: int, sized: TimedPass, timed: TimedPass) -> Profile:
        placement = self._placement
        timed = timed if timed.units == sized.units else sized
        held, trained = self._memory.bytes_by_unit(placement)
        layers = []
        for unit, size, times in zip([*sized.units, None], sized.layers, timed.layers, strict=True):
            forward = times.forward / timed.total_s
            backward = times.backward / timed.total_s
            layer = Layer(self._place(unit), forward, backward, held.pop(unit, 0.0), trained.pop(unit, 0.0))
            layers.append(replace(layer, kept_bytes=size.kept_bytes, output_bytes=size.output_bytes, peaks=size.peaks))
        outer = layers.pop()
        called = outer.held_bytes + sum(layer.held_bytes for layer in layers)
        outer.held_bytes += sum(held.values())
        is_complete = set(sized.units).issuperset(placement.blocks)
        profile = Profile(rows, [], layers, outer, len(placement.blocks) if is_complete else 0, work.is_loss)
        profile.called_share = called / (profile.total("held_bytes") or 1) or 1.0
        profile.is_random = sized.has_drawn
        profile.can_recompute = self._do_blocks_accept_hooks or not saved_tensors.are_hooks_refused()
        profile.loss_input_bytes = sized.loss_input_bytes
        profile.is_serial = bool(sized.changes.buffers or sized.changes.floats)
        if problem := _need_for_whole_batch(placement.model, sized, rows):
            profile.obstacles[MICRO_BATCHES] = problem
        if len(placement.blocks) < 2:
            profile.obstacles[STAGES] = NO_BLOCKS
        elif not is_complete:
            profile.obstacles[STAGES] = "the script's first call does not run all of the model's blocks"
        return profile

    def _place(self, unit: Unit | None) -> int:
        if unit is None or unit.rank is None:
            return PREVIOUS
        if unit in self._placement.blocks:
            return self._placement.blocks.index(unit)
        return LAST if unit in self._placement.heads else FIRST

    def _optimizer_s(self) -> float:
        """Step a few tensors of the mean size with the script's settings, and scale the time."""
        total_s = 0.0
        device = self._mesh.device
        for optimizer in self._optimizers:
            sizes = [each.numel() for group in optimizer.param_groups for each in group["params"] if each.requires_grad]
            if sum(sizes):
                size = min(OPTIMIZER_ELEMENTS, sum(sizes) // len(sizes) + 1)
                count = min(OPTIMIZER_TENSORS, len(sizes))
                weights = [torch.zeros(size, 1, device=device) for _ in range(count)]
                step = _trial_step(optimizer, weights)
                times_s = []
                for _ in range(OPTIMIZER_STEPS):
                    began_s = read_clock(device)
                    step()
                    times_s.append(read_clock(device) - began_s)
                total_s += min(times_s) * sum(sizes) / (size * count)
        return total_s


def step_copies(optimizers: Sequence[Optimizer], device: torch.device) -> tuple[float, float]:
    """Step one tensor, and then it and small ones of the same total size. Only foreach kernels then need more."""
    (height, width) = STEP_SHAPE
    found = [(0.0, 0.0)]
    for optimizer in optimizers:
        peaks = []
        for heights in ([height], [height // OPTIMIZER_TENSORS] * OPTIMIZER_TENSORS + [height]):
            step = _trial_step(optimizer, weights := [torch.zeros(each, width, device=device) for each in heights])
            with Allocations(device) as allocations:
                step()
            peaks.append(round(allocations.peak().at(1) / weights[-1].nbytes))
        found.append((2 * peaks[0] - peaks[1], peaks[1] - peaks[0]))
    return max(each for each, _ in found), max(each for _, each in found)


def _trial_step(optimizer: Optimizer, weights: list[Tensor]) -> Callable[[], object]:
    """Adam stands in for an optimizer that cannot be copied."""
    step = trial_optimizer(optimizer, weights) or trial_optimizer(torch.optim.Adam(weights), weights)
    assert step is not None
    return step


def _part(work: Workload, batched: list[int], rows: int) -> Any:
    """Return a copy of the batch's first rows."""
    return take_rows(work.batch, batched, slice(0, rows)) if batched else trees.map_tensors(Tensor.clone, work.batch)


def _need_for_whole_batch(model: nn.Module, trial: TimedPass, rows: int) -> str:
    """Return why micro-batches would change the result, if they would. A divided batch has its own trial."""
    if problem := state_problem(trial.changes.buffers, trial.changes.floats):
        return problem
    if batch_norm.training_layers(model):
        return "batch norm uses the statistics of the batch"
    return "the model failed on a part of the batch" if rows > 1 and not trial.batched else ""


def _without_hooks(model: nn.Module) -> contextlib.ExitStack:
    """Keep the script's gradient hooks, and paceline's, from seeing a trial until the returned scope ends."""
    scope = contextlib.ExitStack()
    for hooks in filter(None, map(backward_hooks, model.parameters())):
        scope.callback(hooks.update, dict(hooks))
        hooks.clear()
    return scope
