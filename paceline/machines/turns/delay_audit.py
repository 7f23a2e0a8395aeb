"""Check now and then that a backward pass gives the same gradients after waiting in the queue as at once.

The audited pass itself runs at once, so its update is right whatever the audit finds. A repetition of its forward pass
takes its place in the queue, and only the sketches of that one's gradients are kept.
"""

import contextlib
import functools
import logging
import time
from collections.abc import Callable, Iterator, Mapping

import torch
from torch import Tensor, nn

from paceline.errors import ModelError, PacelineError
from paceline.machines.turns.replay import Replay
from paceline.model.out_of_memory import is_out_of_memory
from paceline.model.passes.trials import auditing
from paceline.protocol.findings import Finding, Precaution
from paceline.split.audit.gradients import Recorder
from paceline.split.audit.sketches import Sketch, add_term, relative_distances
from paceline.split.sharing import randomness, script_graph
from paceline.split.sharing.audit_schedule import Schedule
from paceline.split.sharing.gradients import Delay
from paceline.split.sharing.shared_model import SharedModel

logger = logging.getLogger(__name__)

HALF_TOLERANCE = 0.25
FULL_TOLERANCE = 1e-3
"""Both passes use the same kernels and random numbers, so only the order of atomic additions can differ."""

Task = Callable[[], None]


class DelayAudit:
    """The audits of one kind of call, among the passes that this machine computes. It never waits for another machine.

    Attributes:
        allows_delays: False once any machine has lacked the memory for an audit, or has found a mismatch.
    """

    def __init__(self, shared: SharedModel) -> None:
        self.allows_delays = True
        self._shared = shared
        self._schedule = Schedule(shared.audit_budget)
        self._has_audited = False

    def is_due(self) -> bool:
        """Count a backward pass that is about to be queued, and return whether to `run` it instead."""
        schedule = self._schedule
        schedule.has_time = schedule.is_affordable or not self._has_audited
        # A library skips the queue from its second step on, so its first would not repay an audit.
        if schedule.is_due and self._shared.gradients.passes_left > 0:
            return True
        schedule.on_pass(self._shared.steps() + 1, is_audited=False)
        return False

    def run(
        self,
        backward: Task,
        replay: Replay,
        given: Mapping[int, Tensor],
        find_delay: Callable[[list[Tensor]], Delay | None],
    ) -> Task | None:
        """Run the real `backward` at once, and return the task for the queue unless the pass cannot be repeated.

        Args:
            given: The gradients of the output's tensors, by their index.
            find_delay: Prepares the graph of an output's tensors for the queue, as for a real pass.
        """
        shared = self._shared
        given = {index: each.clone() for index, each in given.items()}  # A kernel may overwrite them.
        with _sketching(shared.model) as expected:
            backward()
        self._has_audited = True
        began_s = time.monotonic()
        tensors = self._repeat(replay)
        delay = find_delay(tensors) if tensors else None
        # The backward pass is still to come, and takes about twice as long.
        self._schedule.on_audit(3 * (time.monotonic() - began_s))
        self._schedule.on_pass(shared.steps() + 1, is_audited=True)
        if delay is None:
            return None
        is_half = replay.has_autocast or any(each.itemsize < 4 for each in shared.model.parameters())
        tolerance = HALF_TOLERANCE if is_half else FULL_TOLERANCE
        differentiate = functools.partial(script_graph.differentiate, [tensors[i] for i in given], [*given.values()])
        return functools.partial(self._compare, shared.gradients.passes, delay, differentiate, expected, tolerance)

    def _repeat(self, replay: Replay) -> list[Tensor]:
        try:
            with self._shared.audit_budget.outside_the_step(), auditing():
                return replay.compute_here()
        except ModelError:  # The script has overwritten this pass's input. A later audit may have more luck.
            logger.debug("a pass cannot be repeated for an audit", exc_info=True)
        except Exception as error:
            if not is_out_of_memory(error):
                raise
            self._end_unchecked_delays()
        return []

    def _compare(
        self, number: int, delay: Delay, differentiate: Task, expected: dict[str, Sketch], tolerance: float
    ) -> None:
        shared = self._shared
        device = shared.mesh.device
        with shared.gradients.queued_task(number, delay), shared.audit_budget.outside_the_step():
            cleanup = contextlib.ExitStack()
            recorder = Recorder(1.0, cleanup)
            try:
                with (
                    cleanup,
                    shared.interceptor.computing(),
                    randomness.preserved(device),
                    torch.autocast(device.type, enabled=False),
                    auditing(),
                ):
                    recorder.watch(dict(shared.model.named_parameters()))
                    differentiate()
            except Exception as error:
                if isinstance(error, PacelineError):
                    raise
                logger.debug("the delayed pass of an audit failed", exc_info=True)
                if is_out_of_memory(error):
                    self._end_unchecked_delays()
                else:
                    self._end_delays(f"a delayed one fails with {type(error).__name__}")
                return
        distances = relative_distances(expected, recorder.sketches)
        if name := next((name for name, distance in distances.items() if distance > tolerance), None):
            self._end_delays(f"a delay changes the gradient of {name}")

    def _end_delays(self, reason: str) -> None:
        self.allows_delays = False
        cause = f"an audit found that backward passes must run at once: {reason}"
        fix = "pass all that a custom backward function needs through its ctx"
        last_right_step = self._schedule.last_right_step(is_explained=False)
        self._shared.mesh.on_finding(Finding(cause, fix, last_right_step, Precaution.NO_SHORTCUTS))

    def _end_unchecked_delays(self) -> None:
        self.allows_delays = False
        cause = f"backward passes run at once, because {type(self._shared.model).__name__} is too large to audit"
        self._shared.mesh.on_finding(Finding(cause, "", last_right_step=None))


@contextlib.contextmanager
def _sketching(model: nn.Module) -> Iterator[dict[str, Sketch]]:
    """Sketch the gradients that arise in the block, and let them accumulate as usual."""
    sketches: dict[str, Sketch] = {}

    def on_gradient(name: str, gradient: Tensor | None) -> None:
        if gradient is not None:
            add_term(sketches, name, Sketch.of(gradient))

    with contextlib.ExitStack() as hooks:
        for name, parameter in model.named_parameters():
            if parameter.requires_grad:
                hooks.callback(parameter.register_hook(functools.partial(on_gradient, name)).remove)
        yield sketches
