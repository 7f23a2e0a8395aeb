"""Run the stages of joined machines: each rank runs whichever task is ready, so latency only deepens the queues.

Forward tasks run inside the script's call. Backward tasks wait in a queue, and fill the time in which the rank would
otherwise wait, also during later passes.

The order of tasks therefore varies, but the order of additions does not. A stage takes its passes and micro-batches in
order, and stages of one rank that share a tensor add to separate gradients, which are summed at the end.
"""

import contextlib
import time
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor
from torch.autograd.graph import get_gradient_edge

from paceline.model import trees
from paceline.split.pipeline.plan import Plan
from paceline.split.pipeline.schedule import Direction, Order, Task
from paceline.split.pipeline.stages import StageRunner
from paceline.split.pipeline.weight_gradients import MEMORY_FACTOR, WeightGradients
from paceline.split.sharing import randomness
from paceline.split.sharing.gradient_sums import add_gradients
from paceline.split.sharing.gradients import BackwardQueue, Delay
from paceline.split.sharing.messages import LinkChannel
from paceline.split.sharing.shared_model import SharedModel
from paceline.split.sharing.snapshots import Snapshot


class StageQueue(BackwardQueue):
    """The backward passes that this rank's stages have yet to run, and how the rank hides the link.

    Args:
        record: Receives the time that was spent on weight gradients, as its start and its end.

    Attributes:
        runners: The passes whose backward pass the script has started, oldest first.
        separate: By stage, the gradients of the tensors that it shares with a later stage of this rank.
        plan: That of the passes since the last sum.
        extra_in_flight: By stage, the micro-batches beyond 1F1B's that it holds. A stage adds one whenever it would
            otherwise wait, so the number settles at what the link's latency and bandwidth require.
        max_extra: The limit that memory sets on that number, and on the micro-batches of queued passes.
        sums_weights: Whether other ranks have got this one's weights during a pass, and so need all of their terms.
    """

    def __init__(self, weights: WeightGradients, record: Callable[[float, float], None]) -> None:
        self.weights = weights
        self._record = record
        self.runners: list[LinkStageRunner] = []
        self.separate: dict[int, dict[Tensor, Tensor | None]] = {}
        self.plan: Plan | None = None
        self.extra_in_flight = Counter[int]()
        self.max_extra = float("inf")
        self.sums_weights = False

    def spend(self, spare_bytes: float, micro_batch_bytes: float, weight_bytes: float) -> None:
        """Divide spare memory equally among deferred gradients, further micro-batches and packed weights."""
        self.weights.limit_bytes = spare_bytes / 3
        self.max_extra = spare_bytes / 3 / (micro_batch_bytes or 1)
        self.weights.layouts.is_enabled = spare_bytes / 3 > MEMORY_FACTOR * weight_bytes

    def __len__(self) -> int:
        return len(self.runners)

    @property
    def bypasses_autograd(self) -> bool:
        return self.sums_weights and self.plan is not None

    def has_room(self, later_stages: int, micro_batches: int) -> bool:
        """Return whether a further pass may start. Two for each later stage keep those and their links busy.

        With more, a late stage would run forward passes while the early ones wait for its gradients.
        """
        return len(self.runners) <= min(2 * max(1, later_stages), self.max_extra / micro_batches)

    def next_task(self) -> tuple[LinkStageRunner, int] | None:
        """Return the ready task of the latest stage, because other ranks wait for it."""
        oldest = {stage: runner for runner in reversed(self.runners) for stage in runner.unfinished_stages()}
        ready = (stage for stage in sorted(oldest, reverse=True) if oldest[stage].is_ready("backward", stage))
        return next(((oldest[stage], stage) for stage in ready), None)

    def work(self) -> bool:
        if (found := self.next_task()) is not None:
            found[0].run_backward(found[1])
            self.runners = [each for each in self.runners if each.unfinished_stages()]
            return True
        if has_work := self.weights.has_work and not self.sums_weights:
            start_s = time.time()
            with torch.inference_mode(False):
                self.weights.compute_one()
            self._record(start_s, time.time())
        return has_work

    def end_passes(self) -> None:
        for stage in sorted(self.separate):
            for tensor, gradient in self.separate.pop(stage).items():
                if gradient is not None:
                    self.weights.before_gradient(tensor)
                    tensor.grad = gradient if tensor.grad is None else add_gradients(tensor.grad, gradient)
        if self.sums_weights:
            self.weights.finish()

    def end_gradients(self) -> None:
        start_s = time.time()
        self.plan = None
        self.weights.finish()
        self.weights.layouts.clear()
        self._record(start_s, time.time())

    def discard(self) -> None:
        self.runners = []
        self.separate = {}
        self.plan = None
        self.weights.discard()
        self.weights.layouts.clear()

    def before_gradient(self, weight: Tensor) -> None:
        self.weights.before_gradient(weight)


class LinkStageRunner(StageRunner):
    """The further arguments are those of `StageRunner`.

    Attributes:
        delay: Is set if the backward pass may stay in the queue.
    """

    channel: LinkChannel

    def __init__(self, queue: StageQueue, shared: SharedModel, *args: Any) -> None:
        super().__init__(shared, *args)
        self.delay: Delay | None = None
        self._queue = queue
        self._gradients = shared.gradients
        self._is_training = torch.is_grad_enabled()
        self._own = [index for index, stage in enumerate(self.stages) if stage.rank == self.channel.rank]
        self._shared = self._find_shared() if len(self._own) > 1 and self._is_training else set()
        self._done: dict[Direction, Counter[int]] = {"forward": Counter(), "backward": Counter()}
        self._order: Order = "forward"
        self._number = 0

    def run(self, order: Order) -> None:
        """Run the forward tasks, and queue the backward tasks."""
        queue = self._queue
        mesh = self.channel.mesh
        self._order = order
        if order != "backward" and self._is_training:
            later_stages = len(self.stages) - 1 - min(self._own, default=0)
            mesh.wait(lambda: queue.has_room(later_stages, len(self.work.parts)))
        if order != "forward":
            self._number = self._gradients.passes
            queue.runners += [self] if self._own else []
        with randomness.preserved(self.channel.device):
            for _ in range(0 if order == "backward" else len(self._own) * len(self.work.parts)):
                self._run_task(mesh.wait(self._next_forward))
        if queue.plan is None:  # The weights may change before the next pass.
            queue.weights.layouts.clear()

    def try_to_delay(self, find_snapshot: Callable[[], Snapshot | None]) -> bool:
        """Return whether the remaining backward tasks may stay in the queue. Each rank decides for its own stages."""
        if any(path.hooks for path in self.paths):
            return False
        edges = [root for _, roots in self._graphs.values() for root in roots]
        nodes = [(get_gradient_edge(each) if isinstance(each, Tensor) else each).node for each in edges]
        received = [tensor for inputs, _ in self._graphs.values() for tensor in inputs]
        self.delay = self._gradients.find_delay(nodes, find_snapshot, [*received, *trees.tensors(self.work.batch)])
        return self.delay is not None

    def run_backward(self, stage: int) -> None:
        with self._gradients.queued_task(self._number, self.delay), randomness.preserved(self.channel.device):
            self._run_task(Task("backward", stage, self._done["backward"][stage]))

    def unfinished_stages(self) -> list[int]:
        return [stage for stage in self._own if self._done["backward"][stage] < len(self.work.parts)]

    def _next_forward(self) -> Task | None:
        """Return the most urgent forward task that is ready. It feeds other ranks, so it precedes backward tasks."""
        ready = [stage for stage in self._own if self.is_ready("forward", stage)]
        admitted = [stage for stage in ready if self._order != "1f1b" or self._has_room(stage)]
        extra = self._queue.extra_in_flight
        limit = self._queue.max_extra
        is_idle = not admitted and self._queue.next_task() is None
        if is_idle and (admitted := [stage for stage in ready if extra[stage] + 1 <= limit][:1]):
            extra[admitted[0]] += 1
        return Task("forward", admitted[0], self._done["forward"][admitted[0]]) if admitted else None

    def _has_room(self, stage: int) -> bool:
        in_flight = self._done["forward"][stage] - self._done["backward"][stage]
        return in_flight < len(self.stages) - stage + self._queue.extra_in_flight[stage]

    def is_ready(self, direction: Direction, stage: int) -> bool:
        count = len(self.work.parts)
        forwards = self._done["forward"][stage]
        if self._done[direction][stage] == count:
            return False
        if (source := self._neighbour(stage, -1 if direction == "forward" else 1)) is not None:
            return self.channel.mesh.has_message(source, f"{direction} {stage}")
        return direction == "forward" or (
            forwards > self._done[direction][stage] if self._order == "1f1b" else forwards == count
        )

    def _neighbour(self, stage: int, step: int) -> int | None:
        return self.stages[stage + step].rank if 0 <= stage + step < len(self.stages) else None

    def _run_task(self, task: Task) -> None:
        direction, stage, _ = task
        step = 1 if direction == "forward" else -1
        source = self._neighbour(stage, -step)
        target = self._neighbour(stage, step)
        received = None if source is None else self.channel.receive(source, f"{direction} {stage}")
        is_separate = direction == "backward" and stage != self._own[-1]
        weights = self._queue.weights
        with (
            self._separate_gradients(stage) if is_separate else contextlib.nullcontext(),
            weights.deferring(direction == "backward", self._shared if is_separate else ()),
        ):
            message = self._compute(task, received)
        self._done[direction][stage] += 1
        if target is not None:
            self.channel.post(message, target, f"{direction} {stage + step}", is_exact=not self._is_training)

    def _find_shared(self) -> set[Tensor]:
        """Return the tensors to which several stages of this rank may add gradients."""
        users: Counter[Tensor] = Counter()
        for stage in (self.stages[index] for index in self._own):
            calls = self.plan.calls[stage.start : stage.end]
            users.update({parameter for call in calls for parameter in call.unit.module.parameters()})
        shared = [tensor for tensor, count in users.items() if count > 1]
        return {*shared, *self._gradients.replicated.values(), *trees.differentiable(self.work.batch)}

    @contextlib.contextmanager
    def _separate_gradients(self, stage: int) -> Iterator[None]:
        own = self._queue.separate.setdefault(stage, {})
        own.update({tensor: None for tensor in self._shared if tensor not in own})

        def swap() -> None:
            for tensor, gradient in own.items():
                own[tensor] = tensor.grad
                tensor.grad = gradient

        swap()
        try:
            yield
        finally:
            swap()
