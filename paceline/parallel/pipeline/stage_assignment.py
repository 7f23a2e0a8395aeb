"""Decide when blocks may move between ranks, and move them: to a checkpoint's cuts, or by measured time and memory."""

from __future__ import annotations

import logging
from collections.abc import Callable

from paceline.config.parallel import Parallel
from paceline.parallel.link_mesh import LinkMesh
from paceline.parallel.pipeline.balancing import Balancer
from paceline.parallel.pipeline.link_stages import Overlap
from paceline.parallel.pipeline.memory import MemoryPlan, describe_machines
from paceline.parallel.pipeline.placement import Placement
from paceline.parallel.pipeline.plan import Plan
from paceline.parallel.pipeline.weight_layouts import MEMORY_FACTOR
from paceline.parallel.pipeline.workload import Workload

logger = logging.getLogger(__name__)


class StageAssignment:
    """All ranks call it together. Blocks can move only before they have graphs, so `settle` is the last chance.

    Attributes:
        may_move: Whether the blocks may leave their first cuts.
        on_moved: Is called when tensors have moved to other ranks. Optimizer state stays where it was.
    """

    def __init__(self, placement: Placement, balancer: Balancer, parallel: Parallel, memory: MemoryPlan | None) -> None:
        self.may_move = False
        self.on_moved: Callable[[], None] = lambda: None
        self._placement, self._balancer, self._parallel, self._memory = placement, balancer, parallel, memory
        self._is_settled = self._is_restored = False

    def move(self, reassign: Callable[[], object]) -> None:
        """Call `reassign`, which changes the placement, and bring the tensors to their new holders."""
        self._balancer.move(reassign)
        self.on_moved()

    def restore_cuts(self, cuts: tuple[int, ...]) -> bool:
        """Return to the cuts of a checkpoint, and return whether the settings and the memory allow that."""
        placement = self._placement
        is_possible = len(cuts) == len(placement.cuts) and cuts[-1] < len(placement.blocks) and self.may_move
        if is_possible and cuts != placement.cuts and (self._memory is None or self._memory.fits(placement, cuts)):
            self.move(lambda: placement.assign(cuts))
        self._is_restored = True
        return cuts == placement.cuts

    def settle(self, work: Workload, plan: Plan) -> bool:
        """Choose the final cuts if this is the first training pass through blocks, and return whether it was.

        Raises:
            ModelError: The stages do not fit in the machines' memory.
        """
        placement, memory, called = self._placement, self._memory, {call.unit for call in plan.calls}
        if self._is_settled or called.isdisjoint(placement.blocks):
            return False
        self._is_settled, cuts, has_own_cuts = True, placement.cuts, bool(self._parallel.cuts)
        if memory is not None:
            self._balancer.measure_activations(work, plan, not work.is_loss or self._parallel.schedule == "gpipe")
            self.may_move |= self._is_restored and not has_own_cuts and not memory.fits(placement, cuts)
        if self.may_move and called.issuperset(placement.blocks):
            cuts = self._balancer.choose_cuts(work, plan)
        if memory is not None:
            memory.check(placement, cuts, has_own_cuts)
        self.may_move, placement.keeps_spares = False, placement.keeps_spares and placement.spares.are_lasting
        if cuts != placement.cuts:
            self.move(lambda: placement.assign(cuts))
        placement.spares.release()
        return True

    def spend_spare_memory(self, overlap: Overlap, mesh: LinkMesh) -> None:
        """Divide what the stages leave free among the ways of hiding the link, and describe the machines."""
        if (memory := self._memory) is None:
            return
        placement = self._placement
        spare_bytes, held_bytes = memory.spare_bytes(placement), sum(p.nbytes for p in placement.model.parameters())
        overlap.weights.limit_bytes = spare_bytes / 3
        overlap.max_extra = spare_bytes / 3 / (memory.micro_batch_bytes() or 1)
        overlap.weights.layouts.is_enabled = spare_bytes / 3 > MEMORY_FACTOR * held_bytes
        if spare_bytes > memory.needs(placement, placement.cuts)[mesh.rank]:
            mesh.on_ample_memory()
        for line in describe_machines(placement, memory, self._balancer.slowdowns, mesh):
            logger.info(line)
