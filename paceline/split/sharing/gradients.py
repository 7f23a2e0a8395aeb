"""Keep track of the backward passes of a step, and complete the gradients when something first needs them."""

import contextlib
import functools
import logging
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils.weak import WeakIdKeyDictionary

from paceline.errors import ModelError, PacelineError
from paceline.model.passes.trials import read_clock
from paceline.protocol.findings import Finding
from paceline.split.mesh import Backlog
from paceline.split.sharing import gradient_sums
from paceline.split.sharing.dataflow import outside_use_error
from paceline.split.sharing.delays import BackwardReads
from paceline.split.sharing.link_sum import LinkSum, new_sum
from paceline.split.sharing.messages import Channel, LinkChannel
from paceline.split.sharing.placement import Placement
from paceline.split.sharing.snapshots import Snapshot
from paceline.split.sharing.sum_check import SumCheck
from paceline.split.whole.hooks import PostponedHooks, has_script_hooks
from paceline.split.whole.scope import using_shards
from paceline.utils.torch_private import (
    ForceDispatchKeyGuard,
    current_graph_task_id,
    excluded_dispatch_keys,
    included_dispatch_keys,
    queue_callback,
)

logger = logging.getLogger(__name__)

DROPPED_PASS = "the script uses the gradients of a shared backward pass that has raised an exception"
DROPPED_PASS_FIX = "call zero_grad() after the exception"


class Delay(NamedTuple):
    """Permits a backward pass to wait in the queue. Its activation checkpoints, if any, need the `snapshot`."""

    snapshot: Snapshot | None


class BackwardQueue:
    """The backward passes that one way has queued on this rank. This base class has none."""

    def __len__(self) -> int:
        """Return the number of passes that are unfinished."""
        return 0

    @property
    def bypasses_autograd(self) -> bool:
        """Whether it has computed terms of the current sum by formulas of its own."""
        return False

    def work(self) -> bool:
        """Run one task if any is ready, and return whether that was so."""
        return False

    def end_passes(self) -> None:
        """After the last pass, add up what the tasks have kept apart."""

    def end_gradients(self) -> None:
        """Finish the gradients that no other rank needs. Those that it does are travelling meanwhile."""

    def discard(self) -> None:
        """Drop everything after a failure."""

    def before_gradient(self, weight: Tensor) -> None:
        """Prepare for autograd's own term of a weight that only this rank holds."""


class SharedGradients(Backlog):
    """The terms that one rank computes for all are collected apart. A gradient that each computes stays in `.grad`.

    Attributes:
        after_backward: Functions that every rank calls when the script's backward pass has ended.
        total: Adds up the ranks' terms.
        hooks: Postpones the script's gradient hooks.
        may_wait: Whether `backward()` may return before its gradients are complete.
        expected_passes: The backward passes between two sums. It is a guess, on which only the speed depends.
        passes: The backward passes since the last sum.
        sums: The number of sums so far.
        has_common_gradients: Whether every rank has computed some gradients by itself since the last `finish`.
        around_shared_work: Returns a scope for each block of `timed` that the machines share.
        around_trial: Returns a scope for each trial, in which the ranks must have the same weights.
        is_own: Returns whether each rank trains the parameter with this index on its own gradient.
        model_s: The time spent in `timed`, without waits.
        overhead_s: The time spent in `overhead` outside the model, which one process would not need.
        undisturbed_s: The time spent in `undisturbed`, and `undisturbed_size` the size of those passes.
        repeating_s: The time spent in `repeating`.
    """

    def __init__(self, placement: Placement, channel: Channel, total: gradient_sums.GradientSum) -> None:
        super().__init__()
        self.after_backward: list[Callable[[], None]] = []
        self.around_shared_work: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext
        self.around_trial: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext
        self.is_own: Callable[[int], bool] = lambda _: False
        self.queue = BackwardQueue()
        self.may_wait = False
        self.expected_passes = 1
        self.passes = 0
        self.sums = 0
        self.model_s = self.overhead_s = self.undisturbed_s = 0.0
        self.repeating_s = 0.0
        self.undisturbed_size = 0
        self._timed_overhead_s = 0.0
        self._placement = placement
        self._channel = channel
        self.total = total
        self._sum_check = SumCheck(self._on_wrong_sum)
        if isinstance(total, LinkSum):
            total.check = self._sum_check
        self._guarded = WeakIdKeyDictionary()
        self._known: object = None
        self._named: dict[str, nn.Parameter] = {}
        self._parameters: list[nn.Parameter] = []
        self._replicated: list[int] = []
        self._common: set[str] = set()
        """The parameters with a gradient that every rank has computed for itself."""
        self.has_common_gradients = self._is_computing = self._is_paused = self.is_timed = False
        self._awaited_task = -1
        self.hooks = PostponedHooks()
        self._ended_passes: int | None = None
        """While the hooks wait for the end of the script's backward pass, so do these calls of `after_backward`."""
        self._dispatch_keys = included_dispatch_keys(), excluded_dispatch_keys()
        """Those of ordinary code. A wait may lie inside a tensor's operation, where autograd is turned off."""

    # The script's passes ----------------------------------------------------------------------------------------------

    def before_forward(self) -> None:
        """Find the parameters, if this pass is the first since a sum, and guard the trained ones."""
        if self.passes or self._is_known():
            return
        for name, parameter in self._find_parameters().items():
            if parameter.requires_grad and parameter not in self._guarded and self._channel.mesh.size > 1:
                self._guarded[parameter] = parameter.register_hook(functools.partial(self._on_gradient, name))

    def _is_known(self) -> bool:
        """Return whether machines train and replicate the same parameters as at the previous call."""
        before = self._known
        trained = [each.requires_grad for each in self._parameters]
        self._known = trained, self._placement.sharers, len(self._placement.units)
        return self._known == before and isinstance(self._channel, LinkChannel)

    def _find_parameters(self) -> dict[str, nn.Parameter]:
        # Only FSDP replaces parameters, so machines need not walk the modules again.
        if not (self._named and isinstance(self._channel, LinkChannel)):
            with using_shards():
                self._named = dict(self._placement.model.named_parameters())
        named = self._named
        self._parameters = list(named.values())
        self._replicated = [index for index, name in enumerate(named) if self._placement.is_replicated(name)]
        return named

    def leave_alone(self) -> None:
        """Let gradients arise as in one process, because the other ranks have left."""
        self.may_wait = False
        for handle in list(self._guarded.values()):
            handle.remove()

    @property
    def replicated(self) -> dict[int, Tensor]:
        """The trained parameters that several ranks hold, by their index in the model."""
        return {index: each for index in self._replicated if (each := self._parameters[index]).requires_grad}

    def parameter(self, index: int) -> nn.Parameter:
        """Return the parameter with an index of `replicated`."""
        return self._parameters[index]

    @property
    def can_wait(self) -> bool:
        """The script's gradient hooks must see each pass's whole gradient, on every rank."""
        return self.may_wait and not has_script_hooks(self._parameters)

    @property
    def passes_left(self) -> int:
        """The passes that are expected after the latest one. It is negative if there have been more."""
        return self.expected_passes - self.passes

    @property
    def is_busy(self) -> bool:
        """Whether a backward pass that starts now is a part of a shared one, or of a trial."""
        return self._is_computing or self._is_paused

    @contextlib.contextmanager
    def with_hooks_at_end(self) -> Iterator[None]:
        """Surround the script's call of `backward()`, so that each of its gradient hooks runs once in it.

        Several calls of the model, the bodies of a divided batch and a penalty on a weight each add their own term.
        """
        if not has_script_hooks(self._postponable):
            yield
            return
        self.settle()  # The hooks must not see earlier passes.
        outer = self._ended_passes
        self._ended_passes = 0
        try:
            with self.hooks.interrupted(), self.hooks.during(self._postponable):
                yield
        finally:
            ended = self._ended_passes
            self._ended_passes = outer
        for _ in range(ended):
            self._end_backward()

    @property
    def _postponable(self) -> Sequence[Tensor]:
        """FSDP and tensor parallelism call the hooks themselves, with gathered gradients."""
        mesh = self._channel.mesh
        return self._parameters if mesh.size == mesh.parallel.pipeline else ()

    @contextlib.contextmanager
    def backward_pass(
        self, inputs: Sequence[Tensor] = (), has_common_gradients: bool = False, sends_early: bool = False
    ) -> Iterator[bool]:
        """Surround each rank's part of the script's backward pass, and yield whether its work may stay in the queue.

        Args:
            inputs: The leaves outside the model that need their whole gradient when the block ends.
            has_common_gradients: Whether each rank also computes gradients of replicated parameters by itself.
            sends_early: Whether gradients that are summed at once may be sent as they arise.
        """
        self.has_common_gradients |= has_common_gradients
        is_deferred = self.can_wait and not inputs
        with using_shards(), self._channel.mesh.sharing_exceptions("a backward pass"):
            if is_deferred:
                self.total.include(self.replicated)
                self.passes = self.passes + 1
                self.is_accumulating = True
                with self._keeping_terms_on_error():
                    yield self.passes_left != 0
                    if not self.passes_left:
                        self.drain()
            else:
                self.settle()
                with self._dropping_pass_on_error(), self._summed(inputs, sends_early):
                    yield False
        self._await_end_of_backward()

    def count_pass(self) -> None:
        """Count a backward pass that one rank has finished inside `computing`. Its gradients must be able to wait."""
        if not self.passes:
            self.total.include(self.replicated)
        self.passes += 1
        self.is_accumulating = True
        self._end_backward()

    @contextlib.contextmanager
    def computing(self, is_last: bool = False) -> Iterator[None]:
        """Surround backward work whose gradients only this rank has. `is_last` sends them as they arise."""
        if self._is_computing:
            yield
            return
        self._is_computing = True
        try:
            with self.timed(), using_shards(), self.total.collecting(self.replicated, is_last):
                yield
        finally:
            self._is_computing = False

    @contextlib.contextmanager
    def discarded(self) -> Iterator[None]:
        """Surround a backward pass that this rank repeats only for its other effects."""
        was_computing = self._is_computing
        self._is_computing = True
        try:
            unused = gradient_sums.GradientSum(self._channel)
            with using_shards(), self._sum_check.paused(), unused.collecting(self.replicated):
                yield
        finally:
            self._is_computing = was_computing

    def find_delay(
        self, roots: Iterable[Any], find_snapshot: Callable[[], Snapshot | None], private: Iterable[Tensor] = ()
    ) -> Delay | None:
        """Return None if the script could change what a backward pass reads. The arguments are as in `BackwardReads`.

        Args:
            find_snapshot: Returns the model's current state, or None if the pass must not run on a copy of it.
        """
        with self.overhead():
            reads = BackwardReads(roots, self._parameters, private)
            reads.take_ownership()
            if reads.obstacle:
                logger.debug("a backward pass runs at once, because %s", reads.obstacle)
                return None
            if not reads.recomputed:
                return Delay(None)
            snapshot = find_snapshot()
            return Delay(snapshot) if snapshot is not None and snapshot.covers(reads.recomputed) else None

    @contextlib.contextmanager
    def queued_task(self, number: int, delay: Delay | None, is_last: bool = False) -> Iterator[None]:
        """Surround a task of pass `number`. With a `delay`, it has been queued, and may run in any wait."""
        if delay is None:
            with self.computing(is_last):
                yield
            return
        try:
            with (
                self._discarding_on_error("a queued backward pass"),
                torch.inference_mode(False),
                ForceDispatchKeyGuard(*self._dispatch_keys),
                using_shards(),
                contextlib.nullcontext() if delay.snapshot is None else delay.snapshot.replayed(),
                self.computing(is_last),
            ):
                yield
        except Exception as error:
            place = f"the backward pass of pass {number} of this step, which backward() had queued"
            if isinstance(error, PacelineError):
                raise type(error)(f"{error.what}, in {place}", error.fix) from error
            fix = "correct that pass; with --workers 1, backward() itself raises the error"
            raise ModelError(f"{type(error).__name__} in {place}: {error}", fix) from error

    @contextlib.contextmanager
    def _summed(self, inputs: Sequence[Tensor], sends_early: bool) -> Iterator[None]:
        """Run a whole backward pass now, and sum its gradients."""
        of_inputs = new_sum(self._channel, "gradients of inputs")
        self._known = None
        self._find_parameters()  # FSDP may have replaced them since the forward pass.
        with self.hooks.during(self._postponable):
            with of_inputs.collecting(dict(enumerate(inputs))), self.computing(sends_early):
                yield
                self._drain()
                self.queue.end_passes()
            self._add_up()
            of_inputs.finish()

    # The backlog ------------------------------------------------------------------------------------------------------

    def work(self) -> bool:
        if self._is_paused:
            return False
        if self.queue.work():
            return True
        if self._is_computing or not (
            self.passes and isinstance(self.total, LinkSum) and self.total.is_awaited(self.passes)
        ):
            return False
        self.settle()
        return True

    def drain(self) -> None:
        if not self._is_computing:
            self._drain()

    def _drain(self) -> None:
        if len(self.queue):
            assert isinstance(self._channel, LinkChannel)
            self._channel.mesh.wait(lambda: not len(self.queue))

    def settle(self) -> None:
        if not self.passes or self._is_computing:
            return
        passes = self.passes
        self.passes = 0
        self.expected_passes = passes
        with (
            self._discarding_on_error("the gradient sum"),
            using_shards(),
            torch.inference_mode(False),
            torch.no_grad(),
        ):
            self._drain()
            with self.total.adding(self.replicated):
                self.queue.end_passes()
            self._add_up(passes)

    def _add_up(self, passes: int = 0) -> None:
        def meanwhile() -> None:
            with self.timed():
                self.queue.end_gradients()

        self.sums += 1
        if self.queue.bypasses_autograd:
            self._sum_check.end()
        with self.overhead():
            self.total.finish(passes, meanwhile)

    def _on_wrong_sum(self, index: int) -> None:
        """Earlier sums have been checked only in samples, so none of them counts as right."""
        cause = f"the machines' sum of the gradient of {list(self._named)[index]} is not what autograd has computed"
        fix = "let autograd accumulate the gradients, and do not write to .grad inside a backward pass"
        self._channel.mesh.on_finding(Finding(cause, fix, last_right_step=0))

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Keep the backlog out of the waits of a trial, which restores the gradients afterwards."""
        self.drain()
        was_paused = self._is_paused
        self._is_paused = True
        try:
            with self._sum_check.paused(), self.around_trial():
                yield
        finally:
            self._is_paused = was_paused

    @using_shards()
    def finish(self) -> None:
        """Complete the gradients, and make them bitwise identical on all ranks. A second call does nothing."""
        self.settle()
        if self.incomplete:
            self._channel.mesh.check_in("using the gradients")  # If only some machines have raised, this names that.
            self._channel.mesh.on_wrong_step(DROPPED_PASS, DROPPED_PASS_FIX)
        placement = self._placement
        names = self._common
        self._common = set()
        has_common = self.has_common_gradients
        self.has_common_gradients = False
        self.is_accumulating = False
        if has_common and self._channel.mesh.parallel.pipeline > 1:
            differing = {name for index, name in enumerate(self._named) if self.is_own(index)} & names
            if differing:  # The ranks' losses have read weights in which they differ.
                self._channel.loss_record.skip_step()
                names -= differing
            parameters = placement.parameters(replicated=True).items()
            own = [each for name, each in parameters if each.requires_grad and (name in names or not placement.sharers)]
            with self.overhead():
                gradient_sums.copy_from_first_rank(own, self._channel)

    @contextlib.contextmanager
    def _discarding_on_error(self, place: str) -> Iterator[None]:
        """An exception in the block loses the step's gradients, so machines cannot go on after it."""
        with self._channel.mesh.sharing_exceptions(place, is_own_work=True):
            try:
                yield
            except BaseException:
                self._discard()
                raise

    @contextlib.contextmanager
    def _keeping_terms_on_error(self) -> Iterator[None]:
        """The gradients so far outlast an exception, as in one process. Only a pipeline's queue cannot be continued."""
        try:
            yield
        except BaseException:
            if len(self.queue):
                with self._discarding_on_error("a backward pass"):
                    raise
            raise

    @contextlib.contextmanager
    def _dropping_pass_on_error(self) -> Iterator[None]:
        """The earlier passes are in `.grad` already, so an exception loses only the terms of this one."""
        try:
            yield
        except BaseException:
            self._discard()
            if isinstance(self._channel, LinkChannel) and self._channel.mesh.size > 1:
                self.incomplete = {id(each) for each in self._parameters if each.requires_grad}
            raise

    def _discard(self) -> None:
        self.passes = 0
        self.queue.discard()
        self.total.discard()

    @contextlib.contextmanager
    def timed(self, counts: bool = True, is_shared: bool = True) -> Iterator[None]:
        """Count a block as time in the model, apart from its waits. Unless it `is_shared`, every rank computes it."""
        scope = self.around_shared_work() if is_shared else contextlib.nullcontext()
        if self.is_timed or not counts or not isinstance(self._channel, LinkChannel):
            with scope:
                yield
            return
        mesh = self._channel.mesh
        self.is_timed = True
        began_s = read_clock(mesh.device)
        waited_s = mesh.waited_s
        try:
            with scope:
                yield
            # The block's queued kernels would count towards whatever next waits for them, such as the gradient sum.
            read_clock(mesh.device)
        finally:
            self.is_timed = False
            self.model_s += time.perf_counter() - began_s - (mesh.waited_s - waited_s)

    def read_script_clock(self) -> float:
        """Return a time in seconds that stands still in the model, in paceline's overhead and in waits."""
        waited_s = self._channel.mesh.waited_s if isinstance(self._channel, LinkChannel) else 0.0
        return time.perf_counter() - self.model_s - self.overhead_s - waited_s

    @contextlib.contextmanager
    def overhead(self) -> Iterator[None]:
        """Count a block as paceline's own work."""
        began_s = self.read_script_clock()
        yield
        spent_s = self.read_script_clock() - began_s
        if self.is_timed:
            self._timed_overhead_s += spent_s
        else:
            self.overhead_s += spent_s

    @property
    def sharing_s(self) -> float:
        """The part of `model_s` that one process would not need, such as sending gradients in a backward pass."""
        return self._timed_overhead_s + self.total.busy_s

    @contextlib.contextmanager
    def undisturbed(self, size: int) -> Iterator[None]:
        """Time code that runs as in one process, and that completes a pass of this `size`. It waits for the device."""
        began_s = time.perf_counter() - self.total.busy_s
        yield
        self.undisturbed_s += read_clock(self._channel.device) - self.total.busy_s - began_s
        self.undisturbed_size += size

    @contextlib.contextmanager
    def repeating(self) -> Iterator[None]:
        """Time a part of another machine's pass that this one computes too. It waits for the device."""
        began_s = time.perf_counter() - self.total.busy_s
        yield
        self.repeating_s += read_clock(self._channel.device) - self.total.busy_s - began_s

    # Gradients from elsewhere -----------------------------------------------------------------------------------------

    def _on_gradient(self, name: str, gradient: Tensor | None) -> None:
        """Reject a gradient that bypasses its unit's stage, because it comes from a loss that differs by rank."""
        if self._is_computing and len(self._placement.sharers) > 1:
            return
        holders = self._placement.holders(name)
        if self._channel.rank not in holders or (len(holders) == 1 and not self._is_computing):
            raise outside_use_error(name)
        if not self._is_computing:
            self._common.add(name)
            self.has_common_gradients = True
            self._await_end_of_backward()
        elif gradient is not None and len(holders) == 1 and gradient.ndim == 2:
            self.queue.before_gradient(self._named[name])

    def _await_end_of_backward(self) -> None:
        if (task := current_graph_task_id()) == -1:
            self._end_backward()
        elif task != self._awaited_task:
            self._awaited_task = task
            queue_callback(self._end_backward)

    def _end_backward(self) -> None:
        if self._ended_passes is not None:
            self._ended_passes += 1
            return
        for callback in self.after_backward:
            callback()
