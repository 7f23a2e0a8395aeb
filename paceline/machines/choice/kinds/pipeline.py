"""A pipeline as a choice: its cuts, its time and its memory. `split/pipeline/` computes it."""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import pairwise

from msgspec.structs import replace

from paceline.costs import pipeline
from paceline.costs.units import Count, Seconds
from paceline.errors import ModelError
from paceline.machines.choice import peak_memory, timing
from paceline.machines.choice.kinds.base import (
    MIN_GAIN,
    Drawback,
    Group,
    Setting,
    WayKind,
    as_flag,
    recompute_options,
)
from paceline.machines.choice.links import order_stages
from paceline.machines.choice.ways import FIRST, LAST, MICRO_BATCHES, STAGES, Layer, Prediction, Profile, SideCall, Way
from paceline.machines.divided.coupling import find_coupling
from paceline.model.passes.micro_batches import Workload
from paceline.model.passes.script_code import is_script_class
from paceline.split.pipeline import Pipeline
from paceline.split.pipeline.probe import SAMPLE_ROWS
from paceline.split.pipeline.stage_assignment import best_cuts
from paceline.split.pipeline.weight_gradients import MEMORY_FACTOR
from paceline.split.sharing.memory import MARGINS, Room
from paceline.split.sharing.placement import Placement, sum_by_rank
from paceline.split.sharing.shared_model import SharedModel

MAX_MICRO_BATCHES_PER_STAGE = 4

BLOCKING = 0.3
"""A forward pass waits for this share of the stages' backward tasks, because a running one is not interrupted."""

CUT_CORRECTIONS = 2
"""A stage's peak is no sum over its blocks, so tight cuts are chosen again with the peaks of the previous ones."""


UNTRIED_FACTOR = 1.15
"""An outline knows none of a pipeline's costs, so it must promise this much more to be worth the trial passes."""


class Pipelined(WayKind[Pipeline]):
    """Each machine holds and computes some of the model's blocks. One stage lets another machine than 0 train alone."""

    name = "pipeline"
    noun = "a pipeline"
    label = "a pipeline of machines {names}, cut at {cuts}"
    sentence = "machines {names} form a pipeline, and each holds a part of the model"
    has_stages = True
    intercepts_units = True

    def flags(self, way: Way) -> list[str]:
        flags = [as_flag("cuts", way.cuts)] if way.cuts else []
        return [*flags, f"--micro-batches {way.micro_batches}"] if way.cuts or way.micro_batches > 1 else flags

    def families(self, profile: Profile, groups: Sequence[Group]) -> list[Iterable[Way]]:
        singles = {ranks[1:] for ranks in groups[:1] if _is_faster(profile, ranks[1])}
        leader_bytes = peak_memory.unsplit_bytes(profile, Way("alone"), 0, profile.rows, is_divided=False)
        if self.load(profile, Way("alone"), [leader_bytes]) > 1:
            roomiest = max(range(len(profile.machines)), key=lambda rank: profile.machines[rank].memory_bytes)
            singles |= {(roomiest,)} - {(0,)}
        # The order of the ranks stays a candidate, because the head may fit only on the last machine.
        reordered = [order for ranks in groups if (order := _stage_order(profile, ranks)) != ranks]
        orders = [*sorted(singles), *groups, *reordered]
        return [self._pipelines(profile, ranks) for ranks in orders if len(ranks) <= profile.blocks]

    def _pipelines(self, profile: Profile, ranks: tuple[int, ...]) -> Iterator[Way]:
        finest = 1 if MICRO_BATCHES in profile.obstacles else profile.rows
        if profile.is_outline and profile.pass_s(0) < timing.SHORT_PASS_S:
            finest = 1
        most = min(finest, MAX_MICRO_BATCHES_PER_STAGE * len(ranks))
        blocks = [[layer for layer in profile.layers if layer.place == block] for block in range(profile.blocks)]
        for recomputes in recompute_options(profile):
            load = math.inf
            for count in sorted({most, finest, *(2**power for power in range(finest.bit_length()))}):
                way = Way("pipeline", ranks, micro_batches=count, recomputes=recomputes)
                yield (way := replace(way, cuts=self._cuts(profile, way, blocks)) if len(ranks) > 1 else way)
                before = load
                load = self.load(profile, way, self.needs(profile, way))
                if count >= most and not MARGINS[0] < load < (1 - peak_memory.MIN_SAVING) * before:
                    break  # Only memory is a reason for more.

    def _cuts(self, profile: Profile, way: Way, blocks: list[list[Layer]]) -> tuple[int, ...]:
        """Return the fastest cuts whose stages fit into their machines, or else those that come nearest.

        `best_cuts` takes a stage's memory to be a fixed amount plus that of each block. That is only nearly true, so
        the fixed amounts are corrected by what the chosen cuts really need, and the choice is repeated.
        """
        machines = profile.machines_of(way)
        stages = range(len(machines))
        ends = _end_layers(profile, len(machines))
        loss_stage = 0 if profile.layers[-1].place == FIRST else stages[-1]

        block_costs = [_cost(block, way) for block in blocks]
        end_costs = [_cost(layers, way) for layers in ends]
        if profile.is_loss or profile.passes_per_sum > 1:
            end_costs[loss_stage] += _cost([profile.outer], way)
        slowdowns = [machine.pass_s(profile.rows / way.micro_batches) for machine in machines]
        fixed_s = [end_costs[stage] * slowdowns[stage] for stage in stages]

        block_bytes = [[layer_bytes(profile, way, stage, block) for block in blocks] for stage in stages]
        fixed_bytes = [
            stage_bytes(profile, way, stage, ends[stage] + blocks[0], stage == loss_stage) - block_bytes[stage][0]
            for stage in stages
        ]
        memory_bytes = [machine.memory_bytes for machine in machines]

        loads: dict[tuple[int, ...], float] = {}
        for _ in range(1 + CUT_CORRECTIONS):
            rooms = _rooms(block_bytes, fixed_bytes, memory_bytes)
            cuts = best_cuts(block_costs, len(machines), fixed_s, slowdowns, rooms)
            if cuts in loads:  # The correction has changed nothing.
                break
            needs = self.needs(profile, replace(way, cuts=cuts))
            loads[cuts] = self.load(profile, way, needs)
            is_hopeless = sum(needs) > sum(memory_bytes)
            if loads[cuts] <= MARGINS[0] or is_hopeless:
                break
            of_blocks = sum_by_rank(block_bytes, cuts, [0.0] * len(machines))
            fixed_bytes = [needs[stage] - of_blocks[stage] for stage in stages]
        return min(loads, key=loads.__getitem__)

    def passes_s(self, profile: Profile, way: Way) -> tuple[float, list[float]]:
        count = way.micro_batches
        outer = profile.outer
        indices = profile.stage_indices(way)
        last = indices[-1]

        # These times are for one micro-batch, by stage or by link.
        forward_s = [timing.TASK_S + each for each in _stage_times_s(profile, way, lambda layer: layer.forward)]
        backward_s = _stage_times_s(profile, way, lambda layer: timing.backward_share(layer, way.recomputes))
        deferred_s = _stage_times_s(profile, way, _deferred)
        busy_s = [forward + backward for forward, backward in zip(forward_s, backward_s, strict=True)]
        links_s, delay_s = _link_times_s(profile, way)

        def sweep_s(stages_s: Sequence[float]) -> float:
            """Return the time in which all micro-batches pass through such stages, and through the links."""
            return float(pipeline.uneven_time(Count(count), tuple(map(Seconds, (*stages_s, *links_s)))))

        # The first pass fills and empties the pipeline.
        loss_rows = profile.rows / count if profile.is_loss else profile.rows
        loss_s = (outer.forward + outer.backward) * profile.machines[way.ranks[last]].pass_s(loss_rows)
        if profile.is_loss:
            busy_s[last] += loss_s
            passes_s = sweep_s(busy_s) + sum(links_s)
        else:  # The loss of the whole batch lies between two separate sweeps.
            passes_s = sweep_s(forward_s) + loss_s + sweep_s(backward_s)
            busy_s[last] += loss_s / count
        passes_s -= sum(deferred_s) - max(deferred_s)  # The stages compute their weights' gradients at the same time.
        passes_s += 2 * delay_s + timing.send_s(profile, way, outer.trained_bytes, 2)

        # Further passes overlap, if the stages have room for their activations. A tied head makes the first stage wait.
        period_s = count * max(*busy_s, *links_s, 0.0)
        if profile.is_serial or (links_s and last == indices[0]):
            forward_loss_s = loss_s * outer.forward / (outer.forward + outer.backward or 1)
            chain_s = sweep_s(forward_s) + forward_loss_s + max(delay_s, timing.send_s(profile, way, 0, 2))
            blocked_s = BLOCKING * (sum(backward_s) - sum(deferred_s)) if links_s else 0.0
            period_s = max(period_s, chain_s + blocked_s)
        if profile.passes_per_sum > 1:
            can_overlap = self._has_room_for_second_pass(profile, way)
            passes_s += (profile.passes_per_sum - 1) * (min(period_s, passes_s) if can_overlap else passes_s)
        if profile.is_outline:
            passes_s *= UNTRIED_FACTOR
        return passes_s, [profile.passes_per_sum * count * each for each in busy_s]

    def _has_room_for_second_pass(self, profile: Profile, way: Way) -> bool:
        for index, need in enumerate(self.needs(profile, way)):
            spare = peak_memory.spare_bytes(profile.machines[way.ranks[index]], need)
            if way.micro_batches * micro_batch_bytes(profile, way, index) > spare:
                return False
        return True

    def holders(self, profile: Profile, way: Way) -> list[set[int]]:
        return [{way.ranks[index]} for index in profile.stage_indices(way)]

    def needs(self, profile: Profile, way: Way) -> list[float]:
        last = profile.stage_indices(way)[-1]
        return [stage_bytes(profile, way, index, own, index == last) for index, own in enumerate(profile.stages(way))]

    def peaks(self, profile: Profile, way: Way, is_single: bool) -> list[float]:
        """Include the spare memory that the stages spend on hiding the link."""
        found = self.needs(profile, way)
        if len(way.ranks) == 1:
            return found
        last = profile.stage_indices(way)[-1]
        for index, own in enumerate(profile.stages(way)):
            spare = peak_memory.spare_bytes(profile.machines[way.ranks[index]], found[index])
            spent = _spent_bytes(profile, way, index, own, spare)
            found[index] = stage_bytes(profile, way, index, own, index == last, spent, is_single)
        return found

    def can_divide(self, profile: Profile, call: SideCall) -> bool:
        """A meeting of the machines would end the overlap of a step's passes."""
        return profile.passes_per_sum == 1 and (not call.is_differentiated if call.is_frozen else call.has_blocks)

    def side_share(self, way: Way, rank: int) -> float:
        return 1 / len(way.ranks) if rank in way.ranks else 1.0

    def build(self, setting: Setting) -> Pipeline:
        return Pipeline(setting.shared, setting.job.parallel, setting.memory, setting.job.precision != "fp16")

    def assign(self, placement: Placement, way: Way) -> None:
        placement.assign(way.cuts, way.ranks)

    def is_placed(self, placement: Placement, way: Way) -> bool:
        return not placement.sharers and placement.stage_ranks == way.ranks and placement.cuts == way.cuts

    def configure(self, runner: Pipeline, way: Way) -> None:
        runner.micro_batches = way.micro_batches

    def try_out(self, runner: Pipeline, way: Way, work: Workload, caller: object, shared: SharedModel) -> None:
        if way.micro_batches > 1 and shared.placement.sharers:
            _check_blocks(shared, work)
        self.place(shared, way)
        self.configure(runner, way)
        flaw = runner.find_plan(work, caller).flaw
        if flaw is not None and not flaw.is_within_stage:
            raise ModelError(flaw.cause, flaw.fix)
        if flaw is not None and way.cuts:  # A single stage is chosen only if the leader is far too slow or too small.
            raise Drawback(flaw.cause)

    def obstacle(self, way: Way) -> str:
        return MICRO_BATCHES if way.micro_batches > 1 else STAGES

    def on_chosen(self, runner: Pipeline, chosen: Prediction, profile: Profile) -> None:
        runner.assignment.is_settled = True
        rank = runner.shared.mesh.rank
        if rank not in chosen.way.ranks:
            return
        index = chosen.way.ranks.index(rank)
        spare = peak_memory.spare_bytes(profile.machines[rank], chosen.memory_bytes[index])
        held = sum(each.nbytes for each in runner.shared.model.parameters())
        assert runner.queue is not None
        runner.queue.spend(spare, micro_batch_bytes(profile, chosen.way, index), held)


def _check_blocks(shared: SharedModel, work: Workload) -> None:
    """Raise ModelError if micro-batches might change a later batch's result. The leader needs all weights."""
    mesh = shared.mesh
    blocks = [unit.module for unit in shared.placement.blocks]
    mesh.barrier("a trial pass")
    with shared.gradients.paused(), shared.interceptor.computing():
        is_own = mesh.is_leader and any(is_script_class(type(each)) for each in shared.model.modules())
        found = find_coupling(shared.model, work, mesh.device, blocks) if is_own else ""
    if found := mesh.broadcast(found, name="a coupling of rows"):
        raise ModelError(found)


def _cost(layers: Sequence[Layer], way: Way) -> float:
    """Return the share of a whole pass that these layers take, forward and backward."""
    return sum(layer.forward + timing.backward_share(layer, way.recomputes) for layer in layers)


def _end_layers(profile: Profile, stages: int) -> list[list[Layer]]:
    """Return each stage's layers outside the blocks. Only the first and the last stage have any."""
    first = [layer for layer in profile.layers if layer.place == FIRST]
    last = [layer for layer in profile.layers if layer.place == LAST]
    return [first, *([] for _ in range(stages - 2)), last]


def _rooms(
    block_bytes: Sequence[Sequence[float]], fixed_bytes: Sequence[float], memory_bytes: Sequence[float]
) -> list[Room]:
    """Return the memory that each stage has left for its blocks, under each of the `MARGINS`."""
    stages = list(zip(memory_bytes, fixed_bytes, strict=True))
    return [Room(block_bytes, [margin * memory - fixed for memory, fixed in stages]) for margin in MARGINS]


def _is_faster(profile: Profile, rank: int) -> bool:
    own_s, leader_s = (profile.pass_s(each) for each in (rank, 0))
    return own_s < (1 - 2 * MIN_GAIN) * leader_s


def _stage_times_s(profile: Profile, way: Way, share_of: Callable[[Layer], float]) -> list[float]:
    """Return each stage's time for one micro-batch. `share_of` gives a layer's share of a whole pass."""
    rows = profile.rows / way.micro_batches
    stages = zip(way.ranks, profile.stages(way), strict=True)
    return [profile.machines[rank].pass_s(rows) * sum(map(share_of, layers)) for rank, layers in stages]


def _link_times_s(profile: Profile, way: Way) -> tuple[list[float], float]:
    """Return how long one micro-batch occupies each link between two stages, and the latency of all its hops."""
    rows = profile.rows / way.micro_batches
    sent = Counter[tuple[int, int]]()
    delay_s = 0.0
    for layer, pair in zip(profile.layers, pairwise(profile.stage_indices(way)), strict=False):
        if pair[0] != pair[1]:
            sent[pair] += math.ceil(layer.output_bytes * rows * profile.activation_scale)
            delay_s += _hop_s(profile, way, pair, 0, 1)
    return [_hop_s(profile, way, pair, nbytes, 0) for pair, nbytes in sent.items()], delay_s


def _hop_s(profile: Profile, way: Way, stages: tuple[int, int], nbytes: float, latencies: int) -> float:
    """Return the time of a transfer between two stages of a pipeline."""
    if not profile.links:
        return timing.send_s(profile, way, nbytes, latencies)
    return profile.links[way.ranks[stages[0]]][way.ranks[stages[1]]].send_s(nbytes, latencies)


def _stage_order(profile: Profile, ranks: tuple[int, ...]) -> tuple[int, ...]:
    if not (profile.links and profile.blocks):
        return ranks
    row_bytes = max((layer.output_bytes for layer in profile.layers if layer.place >= 0), default=0.0)
    nbytes = row_bytes * profile.rows * profile.activation_scale
    return order_stages(ranks, profile.links, nbytes, is_ring=profile.layers[-1].place == FIRST)


def _deferred(layer: Layer) -> float:
    """Return the share of a pass for which no other stage waits: the weight gradients of a fully trained layer."""
    return max(0.0, layer.backward - layer.forward) if peak_memory.is_fully_trained(layer) else 0.0


# Memory ---------------------------------------------------------------------------------------------------------------


def _in_flight(profile: Profile, way: Way, index: int) -> int:
    """Return the micro-batches whose activations a stage holds: all under GPipe, and a few under 1F1B."""
    return min(way.micro_batches, len(way.ranks) - index) if profile.is_loss else way.micro_batches


def layer_bytes(profile: Profile, way: Way, index: int, layers: Sequence[Layer]) -> float:
    """Return what these layers hold and keep on a stage."""
    kept = peak_memory.kept_bytes(layers, way, profile.rows / way.micro_batches)
    return sum(each.held_bytes for each in layers) + kept * _in_flight(profile, way, index)


def stage_bytes(
    profile: Profile,
    way: Way,
    index: int,
    own: Sequence[Layer],
    has_loss: bool,
    spent: float = 0.0,
    is_single: bool = False,
) -> float:
    """Return the peak of a stage with these layers, if it has `spent` so much spare memory during its passes."""
    machine = profile.machines[way.ranks[index]]
    outer = profile.outer
    rows = profile.rows / way.micro_batches
    loss_rows = rows if profile.is_loss else profile.rows
    layers = [*own, outer]
    passes = (
        layer_bytes(profile, way, index, own)
        + outer.held_bytes
        + has_loss * peak_memory.kept_bytes([outer], way, loss_rows)
    )
    working = peak_memory.working_bytes(own, way, rows)
    loss = has_loss * peak_memory.loss_bytes(profile, loss_rows, loss_rows)
    if is_single:  # The first micro-batch's gradients arise while its activations go.
        gradients = sum(each.trained_bytes for each in layers)
        working = working - min(gradients, peak_memory.kept_bytes(own, way, rows))
        loss = loss - gradients
    passes += spent + max(working, loss)
    step = sum(each.held_bytes for each in layers) + peak_memory.step_bytes(machine, layers)
    sample = math.ceil(rows) if profile.is_loss or way.micro_batches == 1 else min(SAMPLE_ROWS, math.ceil(rows))
    probe = sum(min(each.peaks.weight_bytes, each.held_bytes) for each in layers)  # A tied head holds nothing.
    probe += peak_memory.comparison_bytes(profile, machine, min(profile.rows, 2 * sample), own)
    return machine.overhead_bytes + max(passes, step, probe)


def micro_batch_bytes(profile: Profile, way: Way, index: int) -> float:
    """Return what a stage keeps for each further micro-batch."""
    own = [*profile.stages(way)[index], *[profile.outer] * (has_loss := index == profile.stage_indices(way)[-1])]
    rows = profile.rows / way.micro_batches
    return peak_memory.kept_bytes(own, way, rows) + has_loss * profile.outer.output_bytes * rows


def _spent_bytes(profile: Profile, way: Way, index: int, own: Sequence[Layer], spare: float) -> float:
    """Return how much of its spare memory a stage can use. `StageQueue.spend` gives a third to each purpose."""
    count = way.micro_batches
    held = _in_flight(profile, way, index)
    rows = profile.rows / way.micro_batches
    size = micro_batch_bytes(profile, way, index)
    unit = 1 if profile.is_loss else count
    wanted = count * min(profile.passes_per_sum, 2 * max(1, len(way.ranks) - 1 - index) + 1) - held
    further = min(wanted, spare / 3 / (size or 1)) // unit * unit
    # A deferred term is a layer's input and the gradient of its output. Those are about as large as its activations.
    terms = sum(x.kept_bytes + x.output_bytes * (x.place < 0) for x in own if peak_memory.is_fully_trained(x)) * rows
    deferred = terms * count * profile.passes_per_sum - size * (held + further)
    is_packed = spare / 3 > MEMORY_FACTOR * sum(each.peaks.weight_bytes for each in own)
    packed = sum(each.peaks.packed_bytes for each in own if rows <= each.peaks.packed_rows)
    return further * size + min(spare / 3, max(0.0, deferred)) + is_packed * packed
