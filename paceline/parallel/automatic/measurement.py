"""Time a training pass and the optimizer on every machine, and the link from the leader to each of them."""

from __future__ import annotations

import contextlib
import math
import os
import time
from collections import defaultdict
from collections.abc import Hashable, Iterator, Sequence
from statistics import fmean, median
from typing import Any, NamedTuple

import torch
from msgspec.structs import replace
from torch import Tensor, nn
from torch.optim import Optimizer

from paceline.comm.link_probe import probe_link
from paceline.errors import ModelError, PacelineError
from paceline.model import trees
from paceline.parallel.automatic.prediction import MAX_MICRO_BATCHES_PER_STAGE
from paceline.parallel.automatic.ways import FIRST, LAST, PREVIOUS, Layer, Machine, Profile
from paceline.parallel.divided.division import state_problem
from paceline.parallel.link_mesh import LinkMesh
from paceline.parallel.sharing import comparison, randomness
from paceline.parallel.sharing.interception import Interceptor, Invocation
from paceline.parallel.sharing.memory import MARGINS, MemoryPlan, saved_bytes, trial_optimizer
from paceline.parallel.sharing.micro_batches import Workload, batched_choices, count_rows, take_rows
from paceline.parallel.sharing.placement import Placement, Unit
from paceline.parallel.trials import Changes, read_clock, trial_pass, undone

BUDGET_S = 5.0
"""A machine starts no further trial pass that would end later than this."""

REPEAT_S = 0.3
"""Passes are repeated until they have taken this long, because a short one is easily disturbed."""

MAX_REPEATS = 5

MIN_GROWTH_S, MAX_GROWTH = 0.025, 0.9
"""A CPU's first pass of a size waits in the kernel for new pages, which the steps will reuse.

The kernel counts that time in ticks, so a layer is credited only with several of them, and with at most this share.
"""

SAMPLED_UNITS = 3
"""Of equal blocks, only so many run their backward pass. The others' follows from their forward pass."""

SKIP_AFTER_S = 1.0
"""After this time in the first trial, blocks that equal the sampled ones are skipped, and count as their median."""

NOISE = 1.25
"""Machines with one kind of device count as equal if their trials differ by less than this factor."""

OPTIMIZER_ELEMENTS, OPTIMIZER_TENSORS = 2**20, 8
"""The limits of a trial step."""

PROBE_BYTES = (64 << 10, 256 << 10, 1 << 20, 4 << 20, 16 << 20)

LINK = "link"


def measure_links(mesh: LinkMesh) -> list[tuple[float, float]]:
    """Return each rank's one-way delay from the leader, and its bits per second. All ranks call this."""
    mesh.barrier("measuring the link")
    found = [(0.0, math.inf)]
    if mesh.is_leader:
        found += [_measure_link(mesh, peer) for peer in mesh.peers]
    else:
        while payload := mesh.take(0, LINK):
            mesh.post(0, LINK, payload)
    return list(mesh.broadcast(found, name="the links' speeds", kind=list[tuple[float, float]]))


def _measure_link(mesh: LinkMesh, peer: int) -> tuple[float, float]:
    def echo(payload: bytes) -> None:
        mesh.post(peer, LINK, payload)
        mesh.take(peer, LINK)

    bytes_per_s, round_trip_s = probe_link(echo, PROBE_BYTES)
    mesh.post(peer, LINK, b"")
    return round_trip_s / 2, 8 * bytes_per_s


def with_links(profile: Profile, links: Sequence[tuple[float, float]]) -> Profile:
    pairs = zip(profile.machines, links, strict=True)
    return replace(profile, machines=[replace(each, latency_s=s, bits_per_s=bits) for each, (s, bits) in pairs])


class Trial(NamedTuple):
    """One machine's measurement.

    Attributes:
        profile: It has only this machine.
        device: Its device type.
        first_pass_s: The time of its first pass, which includes warming up.
        is_warm: Whether it has had the time for a further pass.
    """

    profile: Profile
    device: str
    first_pass_s: float
    is_warm: bool


def combined(trials: Sequence[Trial]) -> Profile:
    """Return the profile of all machines."""
    ranks, rows = [each.profile for each in trials], trials[0].profile.rows
    # The fastest machine has timed the largest pass, in which fixed costs distort the layers' shares the least.
    fastest = min(ranks, key=lambda each: each.machines[0].pass_s(rows))
    best, machines = trials[ranks.index(fastest)], [each.machines[0] for each in ranks]
    is_alike = [each.device == best.device for each in trials]
    for rank, trial in enumerate(trials):
        if is_alike[rank] and trial.is_warm:
            machines[rank] = machines[rank].extended(fastest.machines[0])
        elif is_alike[rank]:  # Its first pass can be compared only with another first pass.
            warm = fastest.machines[0].scaled(trial.first_pass_s / (best.first_pass_s or 1))
            machines[rank] = replace(machines[rank], passes_s=warm.passes_s)
    times_s = [each.pass_s(rows) for each in machines]
    limit_s = NOISE * min(each for rank, each in enumerate(times_s) if is_alike[rank])
    equal = [rank for rank, each in enumerate(times_s) if is_alike[rank] and each <= limit_s]
    for rank in equal:
        machines[rank] = machines[rank].scaled(fmean(times_s[each] for each in equal) / (times_s[rank] or 1))
    layers = _mean_shares(fastest, [ranks[rank] for rank in equal])
    return replace(fastest, machines=machines, layers=layers[:-1], outer=layers[-1])


def _mean_shares(fastest: Profile, equals: Sequence[Profile]) -> list[Layer]:
    """Return the layers and the outer code of `fastest`, with their mean shares of a pass on these machines."""
    alike = [[*each.layers, each.outer] for each in (*equals, fastest) if len(each.layers) == len(fastest.layers)]
    return [
        replace(own, forward=fmean(x.forward for x in same or [own]), backward=fmean(x.backward for x in same or [own]))
        for *same, own in zip(*alike, strict=True)
    ]


def faster_layers(layers: Sequence[Layer], others: Sequence[Layer]) -> list[Layer]:
    """Return the layers of two passes, in the proportions of each one's faster time, with the faster pass's total.

    Their plain sum would flatter a throttled machine, which pauses in other layers each time.

    >>> [each.forward for each in faster_layers([Layer(0, 1.0), Layer(1, 5.0)], [Layer(0, 3.0), Layer(1, 1.0)])]
    [2.0, 2.0]
    """
    pairs = [(min(a.forward, b.forward), min(a.backward, b.backward)) for a, b in zip(layers, others, strict=True)]
    scale = min(_total_s(layers), _total_s(others)) / (sum(map(sum, pairs)) or 1)
    return [replace(each, forward=scale * f, backward=scale * b) for each, (f, b) in zip(layers, pairs, strict=True)]


def _total_s(layers: Sequence[Layer]) -> float:
    return sum(each.forward + each.backward for each in layers)


class Profiler:
    """Runs the whole model on every machine, one unit at a time, so that it need not fit in memory."""

    def __init__(
        self,
        placement: Placement,
        interceptor: Interceptor,
        mesh: LinkMesh,
        memory: MemoryPlan,
        optimizers: Sequence[Optimizer],
    ) -> None:
        self._placement, self._interceptor, self._mesh = placement, interceptor, mesh
        self._memory, self._optimizers = memory, optimizers

    def measure(self, work: Workload) -> Profile:
        """Return the same profile on all ranks. Raises ModelError if every pass changes the weights."""
        links, rows = measure_links(self._mesh), count_rows(work.batch)
        with undone(self._placement.model, work.function):
            own = self._measure_here(work, rows)
        return with_links(combined(self._mesh.all_gather("the machines' speeds", own, Trial)), links)

    def _measure_here(self, work: Workload, rows: int) -> Trial:
        model, limit, began_s = self._placement.model, self._memory.limits[self._mesh.rank], time.monotonic()
        smallest = min(rows, max(2, rows // (MAX_MICRO_BATCHES_PER_STAGE * self._mesh.size)))
        first = self._first_pass(work, smallest, rows)
        norms, latest, smallest = comparison.weight_norms(model), first, first.rows
        profile, first_pass_s = self._profile(work, rows, first, first), first.total_s
        held_bytes, row_bytes = profile.total("held_bytes"), profile.total("kept_bytes")
        if keeps_memory := 2 * (held_bytes + rows * row_bytes) < limit:
            self._mesh.on_ample_memory()
            first.discount_growth()
        points: list[tuple[int, float]] = []
        for size in sorted({smallest, max(smallest, rows // 2), rows}):
            has_room = size * (profile.outer.kept_bytes + max(each.kept_bytes for each in first.layers())) < (
                MARGINS[0] * limit - sum(each.nbytes for each in model.parameters())
            )
            expected_s = (Machine(points).pass_s(size) if points else first.total_s) * (1 - first.skipped_share)
            if time.monotonic() - began_s + expected_s > BUDGET_S * (1 if points else 2) or (points and not has_room):
                break
            passes = [self._pass(work, size, first.batched, first.has_backward, first.skips_from)]
            while len(passes) < MAX_REPEATS and sum(each.spent_s for each in passes) < REPEAT_S:
                passes.append(self._pass(work, size, first.batched, first.has_backward, first.skips_from))
            latest = sorted(passes, key=lambda each: each.total_s)[(len(passes) - 1) // 2]
            if len(passes) == 1:
                if keeps_memory:
                    latest.discount_growth()
                latest.take_faster(first)
            if not points:  # Further rows may change further weights once, as an embedding with `max_norm` does.
                self._check_weights(work, first, norms)
            points.append((size, latest.total_s))
        profile = self._profile(work, rows, first, latest)
        profile.machines.append(Machine(points or [(smallest, first.total_s)], self._optimizer_s(), limit))
        return Trial(profile, self._mesh.device.type, first_pass_s, bool(points))

    def _check_weights(self, work: Workload, first: _Pass, norms: dict[str, float]) -> None:
        """Raise ModelError if every pass changes a weight further, and not only one that finds a flag unset."""
        try:
            comparison.check_weights(self._placement.model, norms)
        except ModelError:
            for _ in range(2):
                norms = comparison.weight_norms(self._placement.model)
                self._pass(work, first.rows, first.batched, False, first.skips_from, carries_over=True)
            comparison.check_weights(self._placement.model, norms)

    def _first_pass(self, work: Workload, size: int, rows: int) -> _Pass:
        """Warm up, and find a pass that works: on a part of the batch or on all of it, with gradients or without."""
        attempts = [
            (size, each, has_backward) for has_backward in (True, False) for each in batched_choices(work.batch)
        ]
        attempts.append((rows, [], True))
        for attempt, skips_from in [(attempts[0], None), *((each, math.inf) for each in attempts)]:
            try:
                return self._pass(work, *attempt, skips_from, counts_bytes=True, is_timed=False)
            except PacelineError:
                raise
            except Exception:  # The last attempt is the script's own call, and shows its error.
                continue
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
    ) -> _Pass:
        model, device = self._placement.model, self._mesh.device
        trial = _Pass(self._placement, device, rows, batched, has_backward, skips_from, counts_bytes)
        with (
            trial_pass(model, device, carries_over, is_timed) as trial.changes,
            randomness.own_draws(device),
            _without_hooks(model),
            self._interceptor.routed_to(trial),
            torch.enable_grad(),
        ):
            batch = take_rows(work.batch, batched, slice(0, rows))
            trial.run(work, batch if batched else trees.map_tensors(Tensor.clone, batch))
        trial.changes.built.clear()  # They may hold a graph.
        return trial

    def _profile(self, work: Workload, rows: int, sized: _Pass, timed: _Pass) -> Profile:
        placement, timed = self._placement, timed if timed.units == sized.units else sized
        held, trained = self._memory.bytes_by_unit(placement)
        layers = []
        for unit, size, times in zip([*sized.units, None], sized.layers(), timed.layers(), strict=True):
            forward, backward = times.forward / timed.total_s, times.backward / timed.total_s
            layer = Layer(self._place(unit), forward, backward, held.pop(unit, 0.0), trained.pop(unit, 0.0))
            layers.append(replace(layer, kept_bytes=size.kept_bytes, output_bytes=size.output_bytes))
        outer = layers.pop()
        called = outer.held_bytes + sum(layer.held_bytes for layer in layers)
        outer.held_bytes += sum(held.values())
        is_complete = set(sized.units).issuperset(placement.blocks)
        profile = Profile(rows, [], layers, outer, len(placement.blocks) if is_complete else 0, work.is_loss)
        profile.called_share = called / (profile.total("held_bytes") or 1) or 1.0
        profile.is_serial = bool(sized.changes.buffers or sized.changes.floats)
        if problem := state_problem(sized.changes.buffers, sized.changes.floats):
            profile.obstacles = dict.fromkeys(("divided", "micro-batches"), problem)
        elif rows > 1 and not sized.batched:
            profile.obstacles = dict.fromkeys(("divided", "micro-batches"), "the model failed on a part of the batch")
        if len(placement.blocks) < 2:
            profile.obstacles["pipeline"] = "the model has no list of blocks; name them in parallel.blocks"
        elif not is_complete:
            profile.obstacles["pipeline"] = "the script's first call does not run all of the model's blocks"
        return profile

    def _place(self, unit: Unit | None) -> int:
        if unit is None or unit.rank is None:
            return PREVIOUS
        if unit in self._placement.blocks:
            return self._placement.blocks.index(unit)
        return LAST if unit in self._placement.heads else FIRST

    def _optimizer_s(self) -> float:
        """Step a few tensors of the mean size with the script's settings, and scale the time."""
        total_s, device = 0.0, self._mesh.device
        for optimizer in self._optimizers:
            sizes = [each.numel() for group in optimizer.param_groups for each in group["params"] if each.requires_grad]
            if sum(sizes):
                size, count = min(OPTIMIZER_ELEMENTS, sum(sizes) // len(sizes) + 1), min(OPTIMIZER_TENSORS, len(sizes))
                weights = [torch.zeros(size, 1, device=device) for _ in range(count)]
                step = trial_optimizer(optimizer, weights) or trial_optimizer(torch.optim.Adam(weights), weights)
                assert step is not None
                began_s = read_clock(device)
                step()
                total_s += (read_clock(device) - began_s) * sum(sizes) / (size * count)
        return total_s


class _Pass:
    """One trial pass. Each unit's backward pass follows its forward pass at once, and that of the outer code is last.

    The layers have seconds in place of shares. Without `has_backward`, a backward pass counts as two forward passes.

    Attributes:
        skips_from: The number of unit calls from which blocks may be skipped. If None is given, the clock decides it.
    """

    def __init__(
        self,
        placement: Placement,
        device: torch.device,
        rows: int,
        batched: list[int],
        has_backward: bool,
        skips_from: float | None,
        counts_bytes: bool,
    ) -> None:
        self.rows, self.batched, self.has_backward = rows, batched, has_backward
        self.skips_from = math.inf if skips_from is None else skips_from
        self._skips_at_s = time.perf_counter() + SKIP_AFTER_S if skips_from is None else math.inf
        self.units: list[Unit] = []
        self.changes = Changes()
        self.total_s = self._skipped_s = 0.0
        self._growth_s: dict[int, tuple[float, float]] = {}
        """By layer, the time that its forward and its backward pass have spent in the kernel."""
        self._samples = defaultdict[Hashable, list[Layer]](list)
        self._latest: tuple[Hashable, Any] = None, None
        """The kind and the output of the latest call."""
        self._placement, self._device, self._counts_bytes = placement, device, counts_bytes
        self._layers: list[Layer] = []
        self._outputs: list[Tensor] = []
        self._inside_s, self._is_in_backward = 0.0, False

    @property
    def spent_s(self) -> float:
        """`total_s` without the times that were inferred."""
        return self.total_s - self._skipped_s

    @property
    def skipped_share(self) -> float:
        return self._skipped_s / (self.total_s or 1)

    def layers(self) -> list[Layer]:
        """Return one for each of `units`, and a last one for the outer code."""
        return self._layers

    def run(self, work: Workload, batch: Any) -> None:
        self._timed(lambda: work.function(batch), self._placement.outer_parameters(), lambda: self._outputs)
        forward_s, backward_s = self._growth_s.pop(len(self.units))
        self._growth_s[len(self.units)] = forward_s - sum(map(sum, self._growth_s.values())), backward_s
        self._layers[-1].forward = max(0.0, self._layers[-1].forward - self._inside_s)
        self._layers[-1].backward = self._layers[-1].backward if self.has_backward else 2 * self._layers[-1].forward
        self.total_s = _total_s(self._layers)
        self._outputs, self._latest = [], (None, None)

    def discount_growth(self) -> None:
        """Take the wait for new pages out of the layers' times."""
        for index, growth_s in self._growth_s.items() if self._device.type == "cpu" else ():
            layer = self._layers[index]
            layer.forward, layer.backward = (
                own_s - min(kernel_s, MAX_GROWTH * own_s) if kernel_s >= MIN_GROWTH_S else own_s
                for own_s, kernel_s in zip((layer.forward, layer.backward), growth_s, strict=True)
            )
        self.total_s = _total_s(self._layers)

    def take_faster(self, other: _Pass) -> None:
        """Combine two passes, because other programs only ever add time to one."""
        if (self.rows, self.units) == (other.rows, other.units):
            self._layers = faster_layers(self._layers, other.layers())
            self.total_s = _total_s(self._layers)

    def __call__(self, invocation: Invocation) -> Any:
        if self._is_in_backward:
            return invocation.compute()
        began_s, unit = read_clock(self._device), invocation.unit
        inputs = trees.differentiable((invocation.args, invocation.kwargs))
        with self._placement.borrowed(unit, self._device):
            edges = [torch.autograd.graph.get_gradient_edge(each) for each in inputs]  # It may change them in place.
            weights = list(unit.module.parameters())
            tensors = *weights, *trees.dense_tensors((invocation.args, invocation.kwargs))
            kind = type(unit.module).__name__, tuple((each.shape, each.dtype, each.requires_grad) for each in tensors)
            if began_s > self._skips_at_s:
                self.skips_from = min(self.skips_from, len(self.units))
            is_sampled = len(samples := self._samples[kind]) < SAMPLED_UNITS
            if not is_sampled and len(self.units) >= self.skips_from and kind == self._latest[0]:
                output = self._latest[1]
                self._layers.append(replace(samples[-1], forward=median(each.forward for each in samples)))
                self._skipped_s += self._layers[-1].forward
            else:
                output = self._timed(invocation.compute, weights, lambda: edges, is_sampled)
                samples.append(self._layers[-1])
        if not is_sampled:
            ratio = median(each.backward / (each.forward or 1) for each in samples[:SAMPLED_UNITS])
            self._layers[-1].backward = ratio * self._layers[-1].forward
            self._skipped_s += self._layers[-1].backward
        self.units.append(unit)
        self._latest = kind, (leaves := trees.detach(output))
        self._outputs += trees.differentiable(leaves)
        output = trees.map_tensors(Tensor.clone, leaves)
        self._inside_s += read_clock(self._device) - began_s
        return output

    def _timed(self, compute: Any, weights: list[nn.Parameter], sources: Any, is_sampled: bool = True) -> Any:
        began_s, kept, kernel_s = read_clock(self._device), [0], [_kernel_s()]
        with saved_bytes(weights) if self._counts_bytes else contextlib.nullcontext(kept) as kept:
            output = compute()
        forward_s, results = read_clock(self._device) - began_s, trees.differentiable(output)
        roots = [each for each in results if not each.ndim] or results  # Of a loss and its logits, take the loss.
        gradients, inputs = [torch.ones_like(each) for each in roots], [*sources(), *trees.differentiable(weights)]
        kernel_s.append(_kernel_s())
        backward_s, began_s = 2 * forward_s * bool(roots), read_clock(self._device)
        if roots and inputs and self.has_backward and is_sampled:
            self._is_in_backward = True
            with torch.autocast(self._device.type, enabled=False):
                torch.autograd.grad(roots, inputs, gradients, allow_unused=True)
            self._is_in_backward, backward_s = False, read_clock(self._device) - began_s
        self._growth_s[len(self._layers)] = kernel_s[1] - kernel_s[0], _kernel_s() - kernel_s[1]
        output_bytes = sum(each.nbytes for each in trees.dense_tensors(output))
        self._layers.append(Layer(0, forward_s, backward_s, 0, 0, kept[0] / self.rows, output_bytes / self.rows))
        return output


def _kernel_s() -> float:
    return os.times().system / torch.get_num_threads()


@contextlib.contextmanager
def _without_hooks(model: nn.Module) -> Iterator[None]:
    """Keep the script's gradient hooks, and paceline's, from seeing a trial."""
    tables = [(hooks, dict(hooks)) for each in model.parameters() if (hooks := each._backward_hooks)]
    for hooks, _ in tables:
        hooks.clear()
    try:
        yield
    finally:
        for hooks, saved in tables:
            hooks.update(saved)
