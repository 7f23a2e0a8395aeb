"""Handle the script's calls while every machine holds the whole model, and computes some rows of each batch."""

import contextlib
import functools
import logging
from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from paceline.errors import ModelError, PacelineError
from paceline.machines.divided import draws, passes, rows, submodules
from paceline.machines.divided.audits import Audits
from paceline.machines.divided.bodies import Bodies, Body
from paceline.machines.divided.cost import DivisionCost, Tally
from paceline.machines.divided.division import UNDIVIDED, Division
from paceline.machines.divided.site import Site
from paceline.model import trees
from paceline.model.passes import micro_batches
from paceline.model.passes.micro_batches import Workload
from paceline.model.passes.model_state import ModelState
from paceline.model.passes.trials import trial_pass, undone
from paceline.split.sharing import checkpoints, randomness, saved_tensors
from paceline.split.sharing.deliveries import NOTICE_BYTES
from paceline.split.sharing.shared_model import Call, Scale, SharedModel, WayRunner
from paceline.utils.log import notice

logger = logging.getLogger(__name__)


Draws = Callable[[draws.Restoring], contextlib.AbstractContextManager[Any]]
"""`draws.as_divided` for one pass."""

NO_BODY = object()

MUCH_JOINED_BYTES = 32 << 20


class DividedBatch(WayRunner):
    """Whatever cannot be divided is computed whole on every machine.

    Args:
        seed: The job's seed.
        is_required: Whether the job has asked for this way. It then warns about a training pass that it cannot divide.

    Attributes:
        micro_batches: The parts of each machine's rows under `worker.backward`.
        whole_evaluations: So many calls in evaluation mode are not divided, so that a short evaluation needs no trial.
        on_body: Is called before a body's training pass, with what repeats its random draws if it makes any. It may
            return a function that changes the output.
    """

    def __init__(self, shared: SharedModel, seed: int, is_required: bool) -> None:
        self._shares: Sequence[float] = ()
        self.micro_batches = 1
        self.whole_evaluations = 0
        self.bodies = Bodies(shared)
        self.on_body: Callable[[Call, Draws | None], Callable[[Any], Any] | None] = lambda *_: None
        self._shared = shared
        self._mesh = shared.link_mesh
        self._seed = seed
        self._is_required = is_required
        self._router = submodules.Router()
        self._states: dict[nn.Module, ModelState] = {}
        """Each body's state before its latest pass."""
        self._checked: dict[Hashable, int] = {}
        """By kind of call, the number of failed audits before its cost was found."""
        self._checked_site: Site | None = None
        """That of the latest `check`, until its pass starts."""
        self._is_in_body = self._is_survey = False
        self._evaluation: tuple[Body, float, float, float] | None = None
        """The latest call if it was divided without gradients, its time, and the bytes and seconds of earlier reads."""
        self._backward_passes = Counter[nn.Module]()
        self._expected = Counter[nn.Module]()
        """Each body's backward passes before the previous gradient sum."""
        self._sums = 0

    @property
    def shares(self) -> Sequence[float]:
        """The proportions of the machines' rows. Without any, every machine computes all."""
        return self._shares

    @shares.setter
    def shares(self, shares: Sequence[float]) -> None:
        if shares != self._shares:
            self._states.clear()  # They would keep buffers alive that the next way moves to another machine.
        self._shares = shares

    def deactivate(self) -> None:
        self.shares = ()  # This also frees the saved states.
        self._checked_site = None

    # For the machines' choice -----------------------------------------------------------------------------------------

    def check(self, work: Workload, caller: object) -> DivisionCost | None:
        """Return the cost if a failed audit has changed it."""
        self._checked_site = None
        site = self._site(work, caller)
        if not self._can_divide(site):
            return None
        known = self._checked.get(site.kind)
        if known == self.bodies.failures:
            self._checked_site = site
            return None
        cost = self.find_division(work, caller)
        return None if known is None else cost

    def find_division(self, work: Workload, caller: object) -> DivisionCost:
        """Return the same cost on all ranks. Raises ModelError if no part of this kind of call can be divided."""
        site = self._site(work, caller)
        self._checked[site.kind] = self.bodies.failures
        if (body := self.bodies.find(site)).division is not None:
            return DivisionCost(norm_exchanges=2 * body.division.norms)
        if self._mesh.size == 1 or site.has_micro_batches or (cost := self._survey(site, body.reason)) is None:
            raise ModelError(body.reason, UNDIVIDED)
        return cost

    def _survey(self, site: Site, reason: str) -> DivisionCost | None:
        """Divide the submodules in a trial pass. Return None if there are none to divide."""
        shares = self.shares
        self.shares = [1] * self._mesh.size
        self._is_survey = True
        try:
            cost = saved_tensors.repeat_if_refused(lambda: self._survey_pass(site, reason))
        except PacelineError:
            raise
        except Exception:  # The script's own call will show it.
            logger.debug("a trial of the submodules' division failed", exc_info=True)
            cost = None
        finally:
            self.shares = shares
            self._is_survey = False
        found: DivisionCost | None = self._mesh.broadcast(cost, name="a division's cost", kind=DivisionCost | None)
        return found

    def _survey_pass(self, site: Site, reason: str) -> DivisionCost | None:
        with (
            self._shared.gradients.paused(),
            undone(site.module, site.work.function),
            trial_pass(site.module, self._mesh.device),
            torch.set_grad_enabled(site.has_gradients),
            saved_tensors.keeping_no_activations(),
        ):
            batch = trees.map_tensors(Tensor.clone, rows.for_trial(site.work.batch))
            with self._dividing_inside(site, reason) as tally:
                site.work.function(batch)
            return tally.cost() if tally.bodies else None

    # The script's calls -----------------------------------------------------------------------------------------------

    def forward(self, call: Call) -> Any:
        shared = self._shared
        if not self.shares or call.is_recomputation or call.fills_cache or checkpoints.is_checkpointed():
            return shared.whole(call)
        self._review_evaluation()
        site = self._site(Workload(call.function, call.arguments), call.module)
        tally = Tally(self._mesh)
        if not self._can_divide(site) or shared.own_inputs.differ(call):
            return shared.whole(call)
        if self.whole_evaluations and not (call.is_training or any(site.training_flags)):
            self.whole_evaluations -= 1
            return shared.whole(call)
        with shared.gradients.timed(call.is_training), shared.interceptor.computing():
            if (output := self._as_body(call, site, tally)) is not NO_BODY:
                if not call.is_training:
                    reads = shared.deliveries.fetched_bytes, shared.deliveries.fetched_s
                    self._evaluation = self.bodies.find(site), tally.body_s, *reads
                return output
            if (body := self.bodies.find(site)).is_whole:
                return shared.whole(call)
            with self._dividing_inside(site, body.reason):
                return call.function(call.arguments)

    def run_loss(self, work: Workload, caller: object, scale: Scale) -> Tensor:
        shared = self._shared
        site = self._site(work, caller)
        count = self.micro_batches
        if not (self.shares or count > 1) or not self._can_divide(site):
            return shared.whole_backward(work, scale)
        with shared.gradients.timed(), shared.interceptor.computing():
            if (started := self._start(site, Tally(self._mesh), functools.partial(passes.LossPass, count))) is not None:
                return started.finish(functools.partial(self._backward_pass, shared.model, count == 1), scale)
            if self.shares and not (body := self.bodies.find(site)).is_whole:
                with self._dividing_inside(site, body.reason):
                    loss: Tensor = work.function(work.batch)
                torch.autograd.backward(scale(loss))
                return loss.detach()
        return shared.whole_backward(work, scale)

    def _site(self, work: Workload, caller: object) -> Site:
        module = self._shared.model if work.is_loss else caller
        assert isinstance(module, nn.Module)
        site = Site(module, caller, work, has_micro_batches=work.is_loss and self.micro_batches > 1)
        if self._checked_site is not None and self._checked_site.work.function is work.function:
            site.reuse_walk(self._checked_site)
        self._checked_site = None
        return site

    def _can_divide(self, site: Site) -> bool:
        return micro_batches.count_rows(site.work.batch) >= max(2, self._mesh.size)

    def _review_evaluation(self) -> None:
        """Compute a call without gradients everywhere, if the script has read large outputs that were slow to send."""
        if self._evaluation is None:
            return
        (body, body_s, earlier_bytes, earlier_s) = self._evaluation
        self._evaluation = None
        deliveries = self._shared.deliveries
        is_random = body.division is not None and body.division.is_random  # A training pass may need the same masks.
        if deliveries.fetched_bytes - earlier_bytes > NOTICE_BYTES and not (body.was_read or is_random):
            is_slow = self._is_required or deliveries.fetched_s - earlier_s > body_s
            body.was_read = True
            body.is_read_slowly = self._mesh.broadcast(is_slow, name="the time of reading an output")

    # The calls inside the model ---------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def _dividing_inside(self, site: Site, reason: str) -> Iterator[Tally]:
        """Surround code that every machine runs on the whole batch."""
        shared = self._shared
        tally = Tally(self._mesh)
        large = self.bodies.large_modules(site.module)
        tally.is_open = True
        tally.reason = reason
        joined = shared.deliveries.joined

        def on_call(module: nn.Module, forward: Callable[..., Any], arguments: Any) -> Any:
            if not self._is_in_body and (module in large or any(map(rows.is_divided, trees.leaves(arguments)))):
                call = Call(module, forward, *arguments)
                inner = Site(module, module, Workload(call.function, arguments), is_inner=True)
                is_repeated = call.is_recomputation or checkpoints.is_checkpointed()
                if not (is_repeated or call.has_cache) and (output := self._as_body(call, inner, tally)) is not NO_BODY:
                    return output
            return forward(*arguments[0], **arguments[1])

        shared.gradients.drain()
        try:
            with (
                shared.interceptor.computing(),
                randomness.kept_in_step(self._mesh.device),
                self._router.routed_to(on_call, site.modules),
            ):
                yield tally
        finally:
            tally.is_open = False
        tally.joins += shared.deliveries.joined[0] - joined[0]
        tally.joined_bytes += shared.deliveries.joined[1] - joined[1]
        if self._is_required and site.has_gradients and reason:
            if not tally.bodies:
                notice(f"every machine computes the whole batch, because {reason}; {UNDIVIDED}")
            elif tally.joined_bytes > MUCH_JOINED_BYTES:
                notice(f"the machines exchange large activations in every pass, because {reason}; {UNDIVIDED}")

    # Bodies -----------------------------------------------------------------------------------------------------------

    def _as_body(self, call: Call, site: Site, tally: Tally) -> Any:
        """Return the call's output, or NO_BODY."""
        shared = self._shared
        work = site.work
        finish = None
        is_training = site.has_gradients and not self._is_survey

        def new_pass(site: Site, division: Division, *others: Any) -> passes.ForwardPass:
            nonlocal finish
            repeat = functools.partial(draws.as_divided, site.module, work, division.batched, self._mesh.device)
            finish = self.on_body(call, repeat if division.is_random else None) if is_training else None
            return passes.ForwardPass(site, division, *others)

        @contextlib.contextmanager
        def summed(keeps_graph: bool) -> Iterator[None]:
            self._mesh.check_in("a backward pass")
            with shared.interceptor.computing(), self._backward_pass(call.module, True, []):
                yield
            shared.open_passes.difference_update([] if keeps_graph else [work])

        if not self._can_divide(site) or (started := self._start(site, tally, new_pass)) is None:
            return NO_BODY
        if is_training:
            shared.open_passes.add(work)
        output = started.finish(summed)
        return output if finish is None else finish(output)

    def _start[Pass: passes.DividedPass](self, site: Site, tally: Tally, new_pass: Callable[..., Pass]) -> Pass | None:
        """Compute this machine's rows of a call, and audit that if it is due. Return None if the call is no body."""
        shared = self._shared
        work = site.work
        size = micro_batches.count_rows(work.batch)
        audited = work.parts = passes.divide_rows(size, self.shares or [1])
        if site.has_micro_batches:  # An audit must not need much more memory than a pass.
            audited = [each for own in passes.micro_ranges(work.parts, self.micro_batches) for each in own][:2]
        self._is_in_body = True
        try:
            while (body := self.bodies.find(site)).admits(work, self._is_survey):
                division = body.division
                audits = body.audits
                was_due = audits.is_due and not self._is_survey
                is_covered = was_due and (audits.covers_gradients or not site.has_gradients)
                assert division is not None
                self._mesh.check_in(f"a pass over {size} rows")
                if was_due and not self.bodies.audit(site, audited, is_scheduled=True):
                    continue
                shared.micro_batches_run += self._mesh.size * (not self._is_survey)
                work.seed = randomness.draw_seed() if division.is_random else self._seed + shared.micro_batches_run
                before = self._save_state(site.module)
                started = new_pass(site, division, shared.deliveries, tally)
                started.start(audits)
                if not self._keeps_pass(started, site, audits, audited, before, is_covered):
                    before.restore()
                    continue
                tally.bodies += 1
                return started
        finally:
            self._is_in_body = False
        return None

    def _keeps_pass(
        self,
        started: passes.DividedPass,
        site: Site,
        audits: Audits,
        parts: Sequence[slice],
        before: ModelState,
        is_audited: bool,
    ) -> bool:
        """Audit a forward pass that has shown something new, and return whether its division still holds."""
        is_real = not self._is_survey and not started.problem
        is_new = is_real and audits.is_new(started.paths, micro_batches.count_rows(site.work.batch))
        is_changed = is_real and not is_audited and any(each.wants_audit for each in started.paths)
        if is_changed:
            audits.on_change()
        if started.problem or ((is_new or is_changed) and not is_audited):
            with before.replayed():
                is_audited = self.bodies.audit(site, parts, is_changed and not is_new, started.problem)
            if not is_audited:
                return False
        if not self._is_survey:
            # A checkpoint after the same step as a call without gradients may already hold what that has led to.
            audits.on_pass(max(1, self._shared.steps() + site.has_gradients), is_audited)
            if site.has_gradients and not is_audited and len(parts) > 1:
                self.bodies.on_unaudited_pass(site, parts)
        return True

    def _save_state(self, module: nn.Module) -> ModelState:
        """Return the state to which a failed pass returns. It copies the small buffers, and waits for no device."""
        with self._shared.gradients.overhead():
            earlier = self._states.get(module)
            state = self._states[module] = ModelState(module, ()) if earlier is None else earlier.renewed()
            return state.copy_values()

    @contextlib.contextmanager
    def _backward_pass(self, module: nn.Module, sends_early: bool, inputs: list[Tensor]) -> Iterator[None]:
        """A body sends its gradients as they arise, if this pass was its last one before the previous sum."""
        gradients = self._shared.gradients
        if self._sums != gradients.sums:
            self._expected = self._backward_passes
            self._backward_passes = Counter()
            self._sums = gradients.sums
        self._backward_passes[module] += 1
        is_last = self._backward_passes[module] == (self._expected[module] or 1)
        with gradients.backward_pass(inputs, sends_early=sends_early), gradients.computing(sends_early and is_last):
            yield
