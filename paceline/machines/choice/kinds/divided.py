"""A divided batch as a choice. `machines/divided/` computes it."""

import functools
import heapq
import math
from collections.abc import Iterable, Iterator, Sequence

from msgspec.structs import replace

from paceline.machines.choice import peak_memory, timing
from paceline.machines.choice.kinds.base import Group, Setting, WayKind, as_flag, recompute_options
from paceline.machines.choice.ways import DIVIDED_ROWS, MICRO_BATCHES, Machine, Prediction, Profile, Way
from paceline.machines.divided.cost import DivisionCost
from paceline.machines.divided.divided_batch import DividedBatch
from paceline.model.passes.micro_batches import Workload
from paceline.split.sharing.memory import MARGINS
from paceline.split.sharing.shared_model import SharedModel

WHOLE_EVALUATIONS = 4
"""The trial and the audit of a new kind of call take at least as long as dividing so many batches saves."""


class Divided(WayKind[DividedBatch]):
    """Each machine computes some rows of every batch."""

    name = "divided"
    noun = "a divided batch"
    label = "machines {names} with {shares} rows of each batch"
    sentence = "machines {names} divide each batch, and compute {shares} of its rows"
    divides_rows = True
    intercepts_units = True

    def flags(self, way: Way) -> list[str]:
        flags = [as_flag("shares", way.shares)] if way.shares else []
        return [*flags, f"--micro-batches {way.micro_batches}"] if way.micro_batches > 1 else flags

    def families(self, profile: Profile, groups: Sequence[Group]) -> list[Iterable[Way]]:
        return [
            [replace(way, shares=_shares(profile, way)) for way in variants(profile, Way("divided", ranks))]
            for ranks in groups
            if len(ranks) <= profile.rows
        ]

    def own_rows(self, profile: Profile, way: Way) -> list[int]:
        return [round(profile.rows * share / sum(way.shares)) or 1 for share in way.shares]

    def passes_s(self, profile: Profile, way: Way) -> tuple[float, list[float]]:
        rows = self.own_rows(profile, way)
        counts = [min(way.micro_batches, each) for each in rows]
        machines = profile.machines_of(way)
        cost = profile.division if self.divides_rows else DivisionCost()
        whole_s = [
            _part_s(each, cost, own, profile.rows, count)
            for each, own, count in zip(machines, rows, counts, strict=True)
        ]
        work = timing.relative_work(profile, way)
        peers = len(way.ranks) - 1
        earlier = profile.passes_per_sum - 1
        passes_s = max(whole_s) * work + timing.sending_s(profile, way)
        if peers:  # Each gradient is sent as soon as it exists, and the machines meet once before the backward pass.
            passes_s = timing.gradients_sent_s(
                profile, way, passes_s, max(whole_s) / max(counts), (cost.joins + cost.norm_exchanges) // 2
            )
            passes_s += profile.passes_per_sum * timing.exchanges_s(profile, way, cost)
            passes_s += timing.send_s(profile, way, 0, 1 if profile.is_loss else 2)
        passes_s += earlier * (max(whole_s) * work + timing.send_s(profile, way, 0, 2 if profile.is_loss else 1))
        return passes_s, [profile.passes_per_sum * each * work for each in whole_s]

    def side_share(self, way: Way, rank: int) -> float:
        return way.shares[way.ranks.index(rank)] / sum(way.shares) if way.shares else 1.0

    def build(self, setting: Setting) -> DividedBatch:
        runner = DividedBatch(setting.shared, setting.job.seed, is_required=bool(setting.job.parallel.shares))
        runner.on_body = setting.on_body
        return runner

    def configure(self, runner: DividedBatch, way: Way) -> None:
        runner.shares = way.shares
        runner.micro_batches = way.micro_batches

    def on_chosen(self, runner: DividedBatch, chosen: Prediction, profile: Profile) -> None:
        # After an outline, every machine has computed whole batches, and equal shares show that none is slow at it.
        # A call without gradients inside the steps may belong to a cached loss, which needs the divided pass's draws.
        if profile.is_outline and len(set(chosen.way.shares)) == 1 and not profile.side_calls:
            runner.whole_evaluations = WHOLE_EVALUATIONS

    def try_out(
        self, runner: DividedBatch, way: Way, work: Workload, caller: object, shared: SharedModel
    ) -> DivisionCost | None:
        if len(way.ranks) == 1 and way.micro_batches == 1:
            return None
        # Machines that this way would leave out still take part in its trial.
        self.place(shared, replace(way, ranks=tuple(range(shared.mesh.size))))
        runner.micro_batches = way.micro_batches
        return runner.find_division(work, caller)

    def obstacle(self, way: Way) -> str:
        return DIVIDED_ROWS


def variants(profile: Profile, way: Way) -> Iterator[Way]:
    """Yield a way with each possible number of micro-batches, with recomputation and without it."""
    can_accumulate = profile.is_loss and profile.obstacles.keys().isdisjoint((DIVIDED_ROWS, MICRO_BATCHES))
    can_accumulate &= not profile.is_outline  # Only memory is a reason for it.
    counts = [2**power for power in range((profile.rows // len(way.ranks)).bit_length())] if can_accumulate else [1]
    for recomputes in recompute_options(profile):
        for count in counts:
            yield replace(way, micro_batches=count, recomputes=recomputes)


def _part_s(machine: Machine, cost: DivisionCost, rows: int, all_rows: int, count: int = 1) -> float:
    """Return the time of `count` passes over a machine's rows, and of the code that it runs on all rows."""
    return (1 - cost.whole_share) * count * machine.pass_s(rows / count) + cost.whole_share * machine.pass_s(all_rows)


def _shares(profile: Profile, way: Way) -> tuple[int, ...]:
    """Give each machine one row, and each further row to the machine that has room and would finish it first."""
    machines = profile.machines_of(way)
    shares = [1] * len(way.ranks)

    @functools.cache
    def load_of(index: int, part: int) -> float:
        need = peak_memory.unsplit_bytes(profile, way, way.ranks[index], part * way.micro_batches, is_divided=True)
        by_rows = part / machines[index].max_rows
        return max(MARGINS[0], need / machines[index].memory_bytes, by_rows * (by_rows > 1))

    def offer(index: int) -> tuple[float, float, int]:
        rows = shares[index] + 1
        machine = machines[index]
        if (load := load_of(index, profile.rows)) > MARGINS[0]:
            load = load_of(index, math.ceil(rows / way.micro_batches))
        side_s = sum(each.count * each.times_s[way.ranks[index]] for each in profile.side_calls if not each.is_frozen)
        step_s = profile.passes * _part_s(machine, profile.division, rows, profile.rows) + side_s * rows / profile.rows
        return load, step_s, index

    offers = sorted(map(offer, range(len(shares))))
    for _ in range(profile.rows - len(shares)):
        shares[offers[0][-1]] += 1
        heapq.heapreplace(offers, offer(offers[0][-1]))
    return tuple(shares)
