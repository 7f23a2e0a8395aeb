"""Leave a way of sharing the model when the script does something that this way cannot compute as one process does.

The machines choose their way from the first calls of the model, and a script may do something else later. It may make
a new kind of call, which `AdaptiveModel` passes to `check_call` before each training pass. Or it may run an *unusual
backward pass*: `torch.autograd.grad`, or two backward passes for one forward pass. There are three ways out:

1. The chooser takes another way at once, if no shared pass awaits its backward pass.
2. Every machine computes the rest of the step whole, and the chooser decides at the next step.
3. The leader, which is rank 0, continues alone.

The error reaches the script only if none of these is possible, usually for lack of memory.
"""

from collections.abc import Callable, Sequence

from torch import Tensor

from paceline.errors import ModelError
from paceline.machines.choice.arrangement import Arrangement
from paceline.machines.choice.chooser import NEW_CALL, Chooser
from paceline.machines.choice.differentiation import DIFFERENTIATES, RULED_OUT, Recomputations
from paceline.machines.choice.ways import DIVIDED_ROWS, STAGES, Way
from paceline.machines.divided.cost import DivisionCost
from paceline.model.passes.micro_batches import Workload
from paceline.split.sharing.memory import MARGINS, MemoryPlan
from paceline.split.sharing.shared_model import SharedModel


class Fallbacks:
    """Finds a way out of a way that fails. All ranks make each call together.

    Args:
        get_chooser: Returns the chooser, or None if the job has set the way or one machine has taken over for good.

    Attributes:
        recomputations: Repeats shared passes on every machine, for an unusual backward pass.
    """

    def __init__(
        self,
        shared: SharedModel,
        arrangement: Arrangement,
        memory: MemoryPlan,
        get_chooser: Callable[[], Chooser | None],
    ) -> None:
        self.recomputations = Recomputations(shared, self._on_unusual_backward)
        self._shared = shared
        self._mesh = shared.link_mesh
        self._arrangement = arrangement
        self._memory = memory
        self._get_chooser = get_chooser

    @property
    def _chooser(self) -> Chooser:
        """The chooser, for the steps that are never reached without one."""
        chooser = self._get_chooser()
        assert chooser is not None
        return chooser

    @property
    def _is_model_replicated(self) -> bool:
        """Whether the machines hold the whole model, instead of a pipeline's stages."""
        return bool(self._shared.placement.sharers)

    def is_idle(self) -> bool:
        """Return whether the way may change now, because no machine has a shared pass that awaits its backward pass."""
        if not self._shares_passes():
            return True
        has_open_passes = self._mesh.all_gather("choosing again", bool(self._shared.open_passes))
        return not any(has_open_passes)

    def _shares_passes(self) -> bool:
        """Before the first choice, every machine computes each pass whole, unless the model needs a pipeline to fit."""
        chooser = self._get_chooser()
        return self._arrangement.kind.has_stages or (chooser is not None and chooser.has_chosen)

    def rule_out(self, reason: str, techniques: Sequence[str] = ()) -> None:
        """Keep later choices from these `techniques`. By default, they are those that `RULED_OUT` lists."""
        chooser = self._get_chooser()
        if chooser is not None:
            chooser.rule_out(dict.fromkeys(techniques or RULED_OUT[reason], reason))

    # New kinds of calls -----------------------------------------------------------------------------------------------

    def check_call(self, work: Workload, caller: object) -> None:
        """Leave the active way unless it keeps this call's result. Raises ModelError if there is no way out."""
        chooser = self._get_chooser()
        if chooser is None or self._mesh.size == 1 or not self._shares_passes():
            return
        try:
            cost = self._arrangement.runner.check(work, caller)
            if isinstance(cost, DivisionCost):
                chooser.on_division(cost, caller)
        except ModelError as error:
            self._leave_way(error, work, caller)
            self._shared.gradients.before_forward()  # The weights may have moved.

    def _leave_way(self, error: ModelError, work: Workload, caller: object) -> None:
        """Raise `error` only if no other way can compute the call."""
        chooser = self._chooser
        if self._arrangement.kind.divides_rows and chooser.is_one_of_several(caller):
            # A divided batch can compute this call whole, and the step's other models may still be worth dividing.
            chooser.on_division(DivisionCost(whole_share=1.0, reason=error.what), caller)
            return
        if self.is_idle():
            if chooser.has_chosen:
                self._shared.finish_gradients()
                chooser.exclude(error, work, caller)
            else:
                self.leave_to_leader_or_raise(error)
            return
        # Earlier passes are still open, so no machine may drop a weight. A divided batch computes the call whole, but
        # a pipeline must first bring all weights to every machine.
        if self._arrangement.kind.has_stages:
            chooser.rule_out({STAGES: error.what})
            if not chooser.has_chosen or not self._end_step_everywhere(NEW_CALL):
                raise error

    # Unusual backward passes ------------------------------------------------------------------------------------------

    def find_grad(self) -> Callable[..., Sequence[Tensor | None]] | None:
        """Return what carries out the script's `torch.autograd.grad` for weights, or None if nothing can.

        The script's parameters reach this method through `mesh.find_grad`. It first leaves a way that is unable to.
        """
        chooser = self._get_chooser()
        if self._arrangement.kind.takes_whole_passes:  # Passes in turn can serve the call, so they may stay.
            self.rule_out(DIFFERENTIATES, techniques=(DIVIDED_ROWS, STAGES))
            return self._shared.collector.grad
        if chooser is None:
            return None
        if chooser.awaits_step:  # Every machine has computed this step whole, and has its real graph.
            self.rule_out(DIFFERENTIATES)
            return self._shared.collector.grad
        if self._shared.interceptor.handler is not None:  # The way cannot change in the middle of a shared call.
            return None
        has_all_weights = self._on_unusual_backward(DIFFERENTIATES) if chooser.has_chosen else self._is_model_replicated
        return self.recomputations.grad if has_all_weights else None

    def _on_unusual_backward(self, reason: str) -> bool:
        """Leave a way that shares passes, and return whether every machine holds all weights now."""
        self.rule_out(reason)
        return self._mesh.size == 1 or self._end_step_everywhere("an unusual backward pass")

    # The ways out -----------------------------------------------------------------------------------------------------

    def _end_step_everywhere(self, cause: str) -> bool:
        """Let every machine compute the rest of the step whole. Return False if one lacks the room for the weights.

        No machine loses a weight, so the backward passes of a pipeline's earlier calls remain possible.
        """
        chooser = self._chooser
        has_room = self._is_model_replicated or self._memory.fits_whole(MARGINS[-1])
        if has_room:
            self._arrangement.compute_everywhere()
            chooser.choose_soon(cause)
        return has_room

    def leave_to_leader_or_raise(self, error: ModelError) -> None:
        """Continue on the leader alone because of `error`, or raise it if the leader lacks the memory."""
        leader_has_room = self._is_model_replicated or self._memory.fits_whole(MARGINS[-1], ranks=[0])
        if not leader_has_room:
            raise error
        self.leave_to_leader(error.what, error.fix)

    def leave_to_leader(self, cause: str, remedy: str) -> None:
        """Tell the user why, and continue on the leader alone. On the other machines, the call does not return."""
        chooser = self._chooser
        self._shared.finish_gradients()
        chooser.leave_to_leader(cause, remedy)
        # A machine that leaves needs no spare copies of the weights that it gives up.
        self._shared.placement.keeps_spares = self._mesh.is_leader
        self._arrangement.arrange(Way("alone"))
