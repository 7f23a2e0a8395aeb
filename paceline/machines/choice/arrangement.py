"""Hold the way in which joined machines share a model, and move the weights for another one."""

import logging
from collections.abc import Callable, Mapping, Sequence

import msgspec
import torch
from msgspec.structs import replace

from paceline.config.parallel import MICRO_BATCHES_PER_RANK
from paceline.errors import ModelError
from paceline.machines.choice.frozen_models import FrozenModels
from paceline.machines.choice.kinds.base import Setting
from paceline.machines.choice.kinds.table import KINDS
from paceline.machines.choice.late_steps import LateSteps
from paceline.machines.choice.links import slow_ranks
from paceline.machines.choice.ways import Prediction, Profile, Way
from paceline.machines.divided.cost import DivisionCost
from paceline.model.passes.micro_batches import Workload
from paceline.model.passes.recompute import choose_blocks, recompute_blocks
from paceline.split.pipeline.stage_assignment import assign_by_memory
from paceline.split.sharing.link_sum import LinkSum
from paceline.split.sharing.memory import MARGINS
from paceline.split.sharing.messages import LinkChannel
from paceline.split.sharing.shared_model import WayRunner
from paceline.split.whole.scope import using_shards, using_stand_ins
from paceline.utils.log import notice

logger = logging.getLogger(__name__)

ROUNDED_ACTIVATIONS = "codec: the pipeline's activations and their gradients now take 8 bits"
EXACT_ACTIVATIONS = "codec: the pipeline's activations are exact now, because the link hides them"


class Arrangement:
    """Holds the active way, and moves the weights when it changes. Its methods are collective.

    When it is created, every rank must still hold the whole model.

    Attributes:
        way: The active way. Before the first choice, every machine computes every call, or they form a pipeline.
        kind: That way's `WayKind`.
        runner: Computes the calls in that way.
        runners: By kind, those that have been built. A kind that was never tried has not touched the model.
        recomputable: The blocks that a way may still decide to recompute.
        pass_sizes: Those of the current step's passes, if the library has named them.
        on_rearranged: Named functions that all ranks call after weights have moved. The argument says whether
            the ranks have only been renumbered.
        on_adopted: Is called when a choice has taken effect.
    """

    def __init__(self, setting: Setting, frozen: FrozenModels, late: LateSteps) -> None:
        shared = setting.shared
        parallel = setting.job.parallel
        self._setting = setting
        self._late = late
        self._shared = shared
        self._mesh = shared.link_mesh
        self._placement = shared.placement
        self._memory = setting.memory
        self.frozen = frozen
        self.runners: dict[str, WayRunner] = {}
        self.recomputable = {} if setting.job.recompute else choose_blocks(shared.model, 1, parallel.blocks)
        self.pass_sizes: Sequence[int] = ()
        self.on_rearranged: dict[str, Callable[[bool], object]] = {}
        self.on_adopted: Callable[[], object] = lambda: None
        ranks = tuple(range(self._mesh.size))
        if len(ranks) == 1:
            self._start_alone()
        elif parallel.turns:
            self.use(Way("turns", ranks, parallel.turns))
        elif parallel.shares:
            self.use(Way("divided", ranks, parallel.shares, micro_batches=parallel.micro_batches or 1))
        elif len(self._placement.blocks) < len(ranks) or self._memory.fits_whole():
            self.use(Way("everywhere", ranks))
        else:
            self._start_in_stages()

    def _start_alone(self) -> None:
        """Let the only machine that is present run the model as it is. Raises TooFewMachines if it lacks the room."""
        try:
            self._memory.check(self._placement, (), has_own_cuts=False)
        except ModelError as error:
            raise self._mesh.first_failure.lack_of_memory(error) from None
        self.use_among_members(Way("alone"), has_shrunk=False)

    def _start_in_stages(self) -> None:
        """Drop the weights that a machine lacks the room for. Raises ModelError if no placement fits."""
        placement = self._placement
        memory = self._memory
        try:
            assign_by_memory(placement, memory)
        except ModelError as error:  # A machine may be too small for any stage.
            roomiest = memory.limits.index(max(memory.limits))
            holder = next((rank for rank in (0, roomiest) if memory.fits_whole(MARGINS[-1], [rank])), None)
            if holder is None:
                raise self._mesh.first_failure.lack_of_memory(error) from None
            placement.assign((), (holder,))
        placement.release_foreign_parameters(self._mesh.rank)
        count = MICRO_BATCHES_PER_RANK * self._mesh.size if placement.cuts else 1
        self.use(Way("pipeline", placement.stage_ranks, cuts=placement.cuts, micro_batches=count))

    @property
    def is_everywhere(self) -> bool:
        """Whether every machine computes every call, which lasts only until the next choice."""
        return self.way.kind == "everywhere"

    @property
    def stored_way(self) -> str:
        """The way as JSON for a checkpoint, with the machines' original numbers. It is empty before a choice."""
        way = replace(self.way, ranks=tuple(self._mesh.machines[rank] for rank in self.way.ranks))
        return "" if self.is_everywhere else msgspec.json.encode(way).decode()

    def _runner_of(self, way: Way) -> WayRunner:
        if way.kind not in self.runners:
            with using_shards():
                self.runners[way.kind] = KINDS[way.kind].build(self._setting)
        return self.runners[way.kind]

    def use(self, way: Way) -> None:
        """Hand all further calls to this way, whose weights are in place."""
        for runner in self.runners.values():
            runner.deactivate()
        self._mesh.closing_audits.clear()
        self.way = way
        self.kind = KINDS[way.kind]
        self.runner = self._runner_of(way)
        self._configure()
        self.runner.activate()
        self._late.on_way(way)
        self.runner.begin_step(self.pass_sizes)
        self.frozen.runner = self.runner
        self.frozen.shares = {}
        self.frozen.divides_gradients = self.kind.divides_rows
        self.frozen.default_shares = way.shares if self.kind.divides_rows else ()
        self._warn_of_unused_settings()

    def _warn_of_unused_settings(self) -> None:
        """Name a setting that only another way would use. It is no error, because the machines have chosen."""
        has_cuts = self.kind.has_stages and len(set(self.way.ranks)) > 1
        if not self._mesh.is_leader or self.is_everywhere:
            return
        job = self._setting.job
        if has_cuts and job.sum_codec not in ("none", "auto", "int8"):
            reason = "which sums no gradients; auto and 8bit act there too"
            notice(f"codec = {job.codec} has no effect in a pipeline, {reason}")
        elif not has_cuts and job.parallel.replicate:
            name = KINDS["alone"].noun if self.kind.has_stages else self.kind.noun
            reason = "it only places layers on the stages of a pipeline"
            notice(f"parallel.replicate has no effect among the machines with {name}, because {reason}")

    def _configure(self) -> None:
        self.kind.configure(self.runner, self.way)
        self._shared.interceptor.intercept_units(self.kind.intercepts_units)

    def share_side_calls(self, shares: Mapping[str, Sequence[float]]) -> None:
        """Take `prediction.side_shares` for the current way."""
        self.frozen.shares = shares

    def try_way(self, way: Way, work: Workload, caller: object) -> DivisionCost | None:
        """Raise ModelError unless this way keeps the call's result. Return the cost of a division."""
        kind = KINDS[way.kind]
        self._shared.interceptor.intercept_units(kind.intercepts_units)
        return kind.try_out(self._runner_of(way), way, work, caller, self._shared)

    def undo_trials(self) -> None:
        """Put the weights where the active way needs them, and the model as it needs it."""
        self.kind.place(self._shared, self.way)
        self._configure()

    def adopt(self, chosen: Prediction, profile: Profile) -> None:
        """Continue in this way. On a machine that it leaves out, the call does not return."""
        way = chosen.way
        if way.recomputes:
            recompute_blocks(self._placement.model, self.recomputable)
            self.recomputable = {}
        self._placement.keeps_spares = self._mesh.rank in way.members
        KINDS[way.kind].on_chosen(self._runner_of(way), chosen, profile)
        self.arrange(way)
        self.follow_codec(chosen)
        total = self._shared.gradients.total
        # The machine that adds up a gradient decides how it is rounded, and fixed bits promise a repeatable run.
        if isinstance(total, LinkSum) and self._setting.job.sum_codec in ("none", "auto"):
            total.slow_ranks = slow_ranks(profile.of_ranks(way.members).links)
        if chosen.load > MARGINS[0] / 2 or way.recomputes:
            self._memory.set_tight()
        self.on_adopted()

    def follow_codec(self, predicted: Prediction) -> None:
        """Under `codec = "auto"`, compress a pipeline's activations if the prediction for the active way does."""
        channel = self._shared.channel
        assert isinstance(channel, LinkChannel)
        uses_int8 = self.kind.has_stages and predicted.codec != "none"
        if self._setting.job.sum_codec != "auto" or uses_int8 == channel.uses_int8:
            return
        channel.uses_int8 = uses_int8
        if self._mesh.is_leader and self.kind.has_stages:
            logger.info(ROUNDED_ACTIVATIONS if uses_int8 else EXACT_ACTIVATIONS)

    @using_shards()
    def compute_everywhere(self) -> None:
        """Let every machine hold all weights, and compute every call whole."""
        if self.is_everywhere and self._placement.sharers:
            self._configure()
            return
        with torch.no_grad():
            self._shared.gradients.settle()
            self.arrange(Way("everywhere", tuple(range(self._mesh.size))))
            self._shared.gradients.before_forward()

    def arrange(self, way: Way) -> None:
        """Move the weights, dismiss the machines that this way leaves out, and use it."""
        mesh = self._mesh
        shared = self._shared
        shared.deliveries.receive_all()  # The ranks may get other numbers.
        self._late.before_way(way)
        KINDS[way.kind].place(shared, way)
        with using_stand_ins():
            for callback in self.on_rearranged.values():
                callback(False)
        has_shrunk = len(way.members) < mesh.size
        if has_shrunk:
            mesh.keep(way.members)
        self.use_among_members(way, has_shrunk)

    def use_among_members(self, way: Way, has_shrunk: bool) -> None:
        """Use a way whose weights are in place, once the mesh has only its members."""
        mesh = self._mesh
        shared = self._shared
        if has_shrunk:
            members = way.members
            way = way.among_members()
            shared.channel.rank = mesh.rank
            self._placement.size = mesh.size
            self._memory.limits = [self._memory.limits[rank] for rank in members]
            KINDS[way.kind].assign(self._placement, way)
            shared.moves.on_moved()
            for callback in self.on_rearranged.values():
                callback(True)
        if mesh.size == 1:
            shared.interceptor.bypass()
            shared.gradients.leave_alone()
        self.use(way)
