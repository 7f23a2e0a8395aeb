"""The model of one machine: a split model that may also be shared in the other ways."""

from collections.abc import Mapping, Sequence

import torch
from torch import nn
from torch.optim import Optimizer

from paceline.job import Job
from paceline.machines.choice.adaptive_model import AdaptiveModel
from paceline.machines.choice.late_steps import LateSteps
from paceline.machines.choice.sum_compression import SumCompression
from paceline.machines.solo.takeover import Takeover
from paceline.split.link_mesh import LinkMesh
from paceline.split.pipeline import Pipeline
from paceline.split.sharing.memory import MARGINS, MemoryPlan
from paceline.split.sharing.shared_model import SharedModel
from paceline.split.split_model import SplitModel


class MachinesModel(SplitModel):
    """Shares `model` among the machines, in place. All of them construct it together.

    Attributes:
        adaptive: Holds the machines' way, unless the job sets a pipeline.
        compression: Compresses the gradient sum, unless the job sets a pipeline.
        late: Lets each machine step its own weights, once the sums are late.
        takeover: Lets the first machine finish without the others.
    """

    mesh: LinkMesh
    shared: SharedModel
    memory: MemoryPlan
    late: LateSteps

    def __init__(self, model: nn.Module, optimizers: Sequence[Optimizer], mesh: LinkMesh, job: Job) -> None:
        self.adaptive: AdaptiveModel | None = None
        self.compression: SumCompression | None = None
        super().__init__(model, optimizers, mesh, job, weight=lambda: 1.0)  # Only FSDP weights its ranks.
        self.takeover = Takeover(self.shared, self.adaptive, [*self.shards, *self.buffers], mesh, self._update_regions)

    def finish_gradients(self) -> None:
        """Sum the machines' gradients into `.grad`. All machines call this, any number of times."""
        self._check_no_edit_is_pending()
        (self.adaptive or self.shared).finish_gradients()

    def replace_optimizers(self, optimizers: Sequence[Optimizer]) -> None:
        if self.compression is not None:
            self.compression.begin_phase(optimizers)
        super().replace_optimizers(optimizers)

    @property
    def pipeline(self) -> Pipeline | None:
        runner = self.shared.runner if self.adaptive is None else self.adaptive.arrangement.runner
        return runner if isinstance(runner, Pipeline) else None

    def _plan_memory(self, dtypes: Mapping[str, torch.dtype], job: Job) -> MemoryPlan:
        has_feedback = job.sum_codec not in ("none", "auto")  # "auto" compresses only if there is room.
        memory = MemoryPlan(self.model, self.optimizers, dtypes, self.mesh, has_feedback)
        # Only the machines of a run's only worker can leave the work to the first one.
        self.mesh.circumstances.fits_alone = job.is_pooled and memory.fits_whole(MARGINS[-1], ranks=[0])
        return memory

    def _share(self, blocks: list[nn.Module], job: Job) -> SharedModel:
        parallel = self.mesh.parallel
        if job.chooses_split or parallel.shares or parallel.turns:
            shared = self._share_in_any_way(blocks, job)
        else:
            shared = super()._share(blocks, job)
            self.late = LateSteps(shared, self.optimizers)
        shared.has_room = self.memory.has_room
        shared.gradients.may_wait = job.backend.acts_as_one_process and job.precision != "fp16"
        return shared

    def _share_in_any_way(self, blocks: list[nn.Module], job: Job) -> SharedModel:
        """Let every machine start with the whole model, from which any way can follow."""
        uses_int8 = job.codec == "int8"
        shared = SharedModel(self.model, blocks, self.mesh, self.mesh.parallel, uses_int8, starts_whole=True)
        shared.moves.on_moved = self._update_regions
        self.late = LateSteps(shared, self.optimizers)
        self.compression = SumCompression(shared, self.late, job)
        self.adaptive = AdaptiveModel(shared, self.optimizers, job, self.memory, self.late)
        self.on_rearranged = self.adaptive.arrangement.on_rearranged
        if self.adaptive.chooser is not None:
            self.compression.on_change = self.adaptive.chooser.on_codec_change
            self.compression.on_late = self.adaptive.chooser.on_late_sums
            self.compression.rule_out = self.adaptive.chooser.rule_out
            self.adaptive.chooser.on_adopted = self.compression.start_as_predicted
        return shared

    def _is_between_passes(self) -> bool:
        return super()._is_between_passes() and not self.takeover.has_happened
