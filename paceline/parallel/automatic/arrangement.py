"""Hold the way in which joined machines share a model, and move the weights for another one."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping, Sequence

import torch
from msgspec.structs import replace

from paceline.config.parallel import MICRO_BATCHES_PER_RANK
from paceline.errors import ModelError
from paceline.job import Job
from paceline.parallel.automatic import peak_memory
from paceline.parallel.automatic.frozen_models import FrozenModels
from paceline.parallel.automatic.ways import Prediction, Profile, Way
from paceline.parallel.divided.cost import DivisionCost
from paceline.parallel.divided.coupling import find_coupling
from paceline.parallel.divided.divided_batch import DividedBatch
from paceline.parallel.link_mesh import LinkMesh
from paceline.parallel.model_state import is_script_class
from paceline.parallel.pipeline import Pipeline
from paceline.parallel.pipeline.stage_assignment import assign_by_memory
from paceline.parallel.recompute import choose_blocks, recompute_blocks
from paceline.parallel.sharing.memory import MARGINS, MemoryPlan
from paceline.parallel.sharing.micro_batches import Workload, batched_leaves
from paceline.parallel.turns.passes import PassesInTurn
from paceline.parallel.whole.scope import using_shards, using_stand_ins


class Arrangement:
    """All ranks make each call together. When it is made, the ranks of `pipeline` must still hold everything.

    Attributes:
        way: The current way. Before the first choice, every machine computes every call, or they form a pipeline.
        runner: The one of `pipeline`, `turns` and `divided` that computes the calls in that way.
        recomputable: The blocks that a way may still decide to recompute.
        pass_sizes: Those of the current step's passes, if the library has named them.
        on_rearranged: Named functions that all ranks call after weights have moved. The argument says whether
            the ranks have only been renumbered.
        on_adopted: Is called when a choice has taken effect.
    """

    def __init__(self, pipeline: Pipeline, frozen: FrozenModels, job: Job, memory: MemoryPlan) -> None:
        shared, parallel = pipeline.shared, job.parallel
        mesh = shared.mesh
        assert isinstance(mesh, LinkMesh)
        self._shared, self._mesh, self._placement, self._memory = shared, mesh, shared.placement, memory
        is_given, ranks = bool(parallel.shares or parallel.turns), tuple(range(mesh.size))
        self.pipeline, self.turns, self.frozen = pipeline, PassesInTurn(shared), frozen
        self.divided = DividedBatch(shared, job.seed, is_required=is_given)
        self.recomputable = {} if job.recompute else choose_blocks(shared.model, 1, parallel.blocks)
        self.pass_sizes: Sequence[int] = ()
        self.on_rearranged: dict[str, Callable[[bool], object]] = {}
        self.on_adopted: Callable[[], object] = lambda: None
        pipeline.disable_balancing()
        if not (is_given or len(shared.placement.blocks) < mesh.size or memory.fits_whole()):
            self._start_in_stages()
        elif parallel.turns:
            self.use(Way("turns", ranks, parallel.turns))
        else:
            self.use(Way("divided", ranks, parallel.shares, micro_batches=parallel.micro_batches or 1))

    def _start_in_stages(self) -> None:
        """Drop the weights that a machine lacks the room for. Raises ModelError if no placement fits."""
        placement, memory = self._placement, self._memory
        try:
            assign_by_memory(placement, memory)
        except ModelError:  # A machine may be too small for any stage.
            roomiest = memory.limits.index(max(memory.limits))
            holder = next((rank for rank in (0, roomiest) if memory.fits_whole(MARGINS[-1], [rank])), None)
            if holder is None:
                raise
            placement.assign((), (holder,))
        placement.release_foreign_parameters(self._mesh.rank)
        count = MICRO_BATCHES_PER_RANK * self._mesh.size if placement.cuts else 1
        self.use(Way("pipeline", placement.stage_ranks, cuts=placement.cuts, micro_batches=count))

    @property
    def way_of_machines(self) -> Way:
        """The current way, with the machines' original numbers as its ranks."""
        return replace(self.way, ranks=tuple(self._mesh.machines[rank] for rank in self.way.ranks))

    def use(self, way: Way) -> None:
        """Hand all further calls to this way, whose weights are in place."""
        shared, runners = self._shared, {"pipeline": self.pipeline, "turns": self.turns}
        self.way, self.runner = way, runners.get(way.kind, self.divided)
        self.pipeline.micro_batches = self.divided.micro_batches = way.micro_batches
        self.divided.shares = way.shares
        self.frozen.shares, self.frozen.divides_gradients = {}, way.kind == "divided"
        self.frozen.default_shares = way.shares if way.kind == "divided" else ()
        assert self.pipeline.queue is not None
        self.pipeline.queue.sums_weights = way.kind != "pipeline"
        shared.gradients.queue = self.turns.queue if way.kind == "turns" else self.pipeline.queue
        shared.interceptor.intercept_units(way.kind != "turns")
        if way.kind == "turns":
            self.turns.rotation.shares = list(way.shares)
            self.turns.rotation.plan(self.pass_sizes)

    def share_side_calls(self, shares: Mapping[str, Sequence[float]]) -> None:
        """Take `prediction.side_shares` for the current way."""
        self.frozen.shares = shares

    def try_way(self, way: Way, work: Workload, caller: object) -> DivisionCost | None:
        """Raise ModelError unless this way keeps the call's result. Return the cost of a division.

        Without a `caller`, only place the weights. A way that needs no trial leaves that to `adopt`.
        """
        self._shared.interceptor.intercept_units(way.kind != "turns")
        if caller is not None and way.kind == "pipeline" and way.micro_batches > 1 and self._placement.sharers:
            self._check_blocks(work)
        if way.kind == "pipeline" or caller is None:
            self.place(way)
        if caller is not None and way.kind == "pipeline":
            self.pipeline.find_plan(work, caller)
        elif caller is not None and (way.kind == "divided" or way.micro_batches > 1):
            self.place(Way("divided", tuple(range(self._mesh.size)), micro_batches=way.micro_batches))
            return self.divided.find_division(work, caller)
        return None

    def _check_blocks(self, work: Workload) -> None:
        """Raise ModelError if micro-batches might change a later batch's result. The leader needs all weights."""
        shared, blocks = self._shared, [unit.module for unit in self._placement.blocks]
        self._mesh.barrier("a trial pass")
        with shared.gradients.paused(), shared.interceptor.computing():
            model, batched = shared.model, batched_leaves(work.batch)
            is_own = self._mesh.is_leader and any(is_script_class(type(each)) for each in model.modules())
            found = find_coupling(model, work, batched, self._mesh.device, blocks) if is_own else ""
        if found := self._mesh.broadcast(found, name="a coupling of rows"):
            raise ModelError(found)

    def adopt(self, chosen: Prediction, profile: Profile) -> None:
        """Continue in this way. On a machine that it leaves out, the call does not return."""
        way, mesh, queue = chosen.way, self._mesh, self.pipeline.queue
        if way.recomputes:
            recompute_blocks(self._placement.model, self.recomputable)
            self.recomputable = {}
        self._placement.keeps_spares = mesh.rank in way.members
        self.pipeline.assignment.is_settled = True
        if mesh.rank in way.ranks and way.kind == "pipeline":
            index = way.ranks.index(mesh.rank)
            spare = peak_memory.spare_bytes(profile.machines[mesh.rank], chosen.memory_bytes[index])
            assert queue is not None
            held = sum(each.nbytes for each in self._placement.model.parameters())
            queue.spend(spare, peak_memory.micro_batch_bytes(profile, way, index), held)
        self.arrange(way)
        if chosen.load > MARGINS[0] / 2 or way.recomputes:
            self._memory.set_tight()
        self.on_adopted()

    @using_shards()
    def compute_everywhere(self) -> None:
        """Let every machine hold all weights, and compute every call whole."""
        if self.way != (everywhere := Way("divided", tuple(range(self._mesh.size)))) or not self._placement.sharers:
            with torch.no_grad():
                self._shared.gradients.settle()
                self.arrange(everywhere)
                self._shared.gradients.before_forward()

    def arrange(self, way: Way) -> None:
        """Move the weights, dismiss the machines that this way leaves out, and use it."""
        mesh, shared = self._mesh, self._shared
        shared.deliveries.receive_all()  # The ranks may get other numbers.
        self.place(way)
        with using_stand_ins():
            for callback in self.on_rearranged.values():
                callback(False)
        if len(members := way.members) < mesh.size:
            mesh.keep(members)
            way, shared.channel.rank, self._placement.size = way.among_members(), mesh.rank, mesh.size
            self._memory.limits = [self._memory.limits[rank] for rank in members]
            self._assign(way)
            self.pipeline.assignment.on_moved()
            for callback in self.on_rearranged.values():
                callback(True)
        if mesh.size == 1:
            shared.interceptor.bypass()
            shared.gradients.leave_alone()
        self.use(way)

    def place(self, way: Way) -> None:
        """Move the weights to where this way needs them."""
        placement, is_pipeline = self._placement, way.kind == "pipeline"
        now = (placement.sharers, placement.stage_ranks, placement.cuts) if is_pipeline else placement.sharers
        if now != (((), way.ranks, way.cuts) if is_pipeline else way.ranks):
            self.pipeline.assignment.move(functools.partial(self._assign, way))
        self.pipeline.micro_batches = self.divided.micro_batches = way.micro_batches

    def _assign(self, way: Way) -> None:
        if way.kind == "pipeline":
            self._placement.assign(way.cuts, way.ranks)
        else:
            self._placement.sharers, self._placement.cuts = way.ranks, ()
