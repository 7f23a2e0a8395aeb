"""Run the comparisons of one machine with the others, and report a difference as a finding."""

import functools
from collections import deque
from collections.abc import Callable, Sequence

from torch import nn
from torch.optim import Optimizer

from paceline.errors import ScriptError
from paceline.job import Job
from paceline.machines.same_result import likely_causes
from paceline.machines.same_result.trial_comparison import MachineComparison
from paceline.model import trees
from paceline.model.describe import is_standard
from paceline.model.device_identity import describe_hardware
from paceline.model.tensor_hashes import digest_of
from paceline.protocol.findings import Finding, Outcome, decide
from paceline.split.link_mesh import LinkMesh
from paceline.split.sharing import loss_record
from paceline.split.sharing.loss_record import LossSummary
from paceline.split.sharing.shared_model import SharedModel
from paceline.utils.log import notice

FIX = "give every machine the same files, variables and library versions, and seed every random generator"

UNKNOWN_CAUSE = "The cause may be an unseeded random generator, a stale cache, or a file or variable that differs"

EVERY_STEP = "The machines therefore compare a trial pass in every step, which is slower"

SUSPICIONS = 3
SUSPICION_STEPS = 20
"""On unlike hardware, rounding can tip a choice such as the hardest negative in a rare step. Losses there count as
different only if they differ in `SUSPICIONS` of so many steps."""


class SameResult:
    """The comparisons of one machine with the others. All machines make each call together.

    Construct it before the model is split, because a pipeline's stage keeps only its part of the optimizers' state.
    """

    def __init__(self, mesh: LinkMesh, job: Job, model: nn.Module, optimizers: Sequence[Optimizer]) -> None:
        self._mesh = mesh
        self._job = job
        self._model = model
        devices = mesh.all_gather("the hardware", (describe_hardware(mesh.device), mesh.device.type))
        self._is_hardware_alike = len({hardware for hardware, _ in devices}) == 1
        self._has_accelerator = any(kind != "cpu" for _, kind in devices)
        self._passes: MachineComparison | None = None
        self._suspect_steps: deque[int] = deque(maxlen=SUSPICIONS)
        # A custom optimizer may derive its state from the initial weights, and gets the leader's along with those.
        state = trees.dense_tensors([list(each.state.values()) for each in optimizers if is_standard(each)])
        self._initial_states = mesh.all_gather("the optimizers' state", sorted(map(digest_of, state)))

    def watch(self, shared: SharedModel, is_in_loop: Callable[[], bool]) -> None:
        """Compare the passes and the losses of this model from now on."""
        self._passes = MachineComparison(shared, self._on_other_pass)
        self._passes.is_in_loop = is_in_loop
        shared.pass_check = self._passes
        shared.loss_record.is_on = True
        self._passes.on_first_step = functools.partial(self._look_for_causes, shared)

    def _look_for_causes(self, shared: SharedModel) -> None:
        """Find out how the machines differ. Any sooner, the files that this reads would count as the setup's."""
        assert self._passes is not None
        explanations = likely_causes.explain(self._mesh, self._job, self._model)
        suspicious = [each.sentence for each in explanations if each.is_suspicious]
        if suspicious and self._job.on_mismatch != "warn":
            self._passes.compares_every_step = True
            if self._mesh.is_leader:
                notice(f"{suspicious[0]}. {EVERY_STEP}")
        # The author of an unmodified program has never heard of our rules for its branches.
        if self._job.command:
            causes = max((each.sentence for each in explanations), key=len)  # Diverged machines cannot ask each other.
            self._mesh.on_divergence = functools.partial(self._on_divergence, shared, causes)

    def _on_divergence(self, shared: SharedModel, causes: str, error: ScriptError) -> None:
        """Follow the first machine's branch of the program, if the run can continue on that machine alone."""
        finding = Finding(f"{error.what}. {causes}".removesuffix(". "), error.fix, last_right_step=shared.steps())
        if decide(finding, self._mesh.circumstances).outcome is Outcome.RETURN:
            self._mesh.on_finding(finding)

    def _on_other_pass(self, rank: int, difference: str, last_right_step: int) -> None:
        self.report(rank, "computes another result from the same rows and weights", last_right_step, difference)

    def before_update(self, summaries: Sequence[LossSummary | None], steps: int) -> None:
        """Compare the machines' records of the step that follows so many `steps`."""
        if self._mesh.size == 1:
            return
        if steps == 0:  # A resumed run replaces the state that a program has loaded from its own file.
            self._compare_initial_states()
        comparable = [each for each in summaries if each is not None]
        if len(comparable) == len(summaries):
            self._compare_losses(comparable, steps)

    def _compare_initial_states(self) -> None:
        for rank, machine in enumerate(self._mesh.machines):
            if self._initial_states[machine] != self._initial_states[0]:
                self.report(rank, "begins with another state of the optimizer", last_right_step=0)

    def _compare_losses(self, summaries: Sequence[LossSummary], steps: int) -> None:
        tolerance = self._loss_tolerance(summaries)
        differing = [rank for rank, each in enumerate(summaries) if each.differs_from(summaries[0], tolerance)]
        if not differing:
            return
        suspects = self._suspect_steps
        suspects.append(steps)
        is_repeated = len(suspects) == SUSPICIONS and steps - suspects[0] < SUSPICION_STEPS
        if self._is_hardware_alike or is_repeated:
            self.report(differing[0], "trains on another loss or other inputs", last_right_step=suspects[0])

    def _loss_tolerance(self, summaries: Sequence[LossSummary]) -> float:
        assert self._passes is not None
        has_half_precision = self._passes.has_half_precision or any(each.has_half_precision for each in summaries)
        is_coarse = not self._is_hardware_alike and (has_half_precision or self._has_accelerator)
        return loss_record.LOW_PRECISION_TOLERANCE if is_coarse else loss_record.TOLERANCE

    def report(self, rank: int, predicate: str, last_right_step: int, detail: str = "", fix: str = FIX) -> None:
        """Act on a difference between machine `rank` and machine 0. This returns only if the user has allowed it.

        Args:
            predicate: What that machine does, such as "computes another loss".
        """
        what = f"unlike machine 0, machine {self._mesh.machines[rank]} {predicate}"
        if detail:
            what += f" ({detail})"
        if self._job.on_mismatch == "warn":
            notice(what, topic=predicate)
            return
        causes = likely_causes.explain(self._mesh, self._job, self._model)[rank].sentence or UNKNOWN_CAUSE
        self._mesh.on_finding(Finding(f"{what}. {causes}", fix, last_right_step))
