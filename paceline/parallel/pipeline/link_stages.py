"""Run the stages of joined machines: each rank runs whichever task is ready, so latency only deepens the queues.

The order of tasks therefore varies, but the order of additions does not. A stage takes its micro-batches in order, and
stages of one rank that share a tensor add to separate gradients, which are summed at the end.
"""

from __future__ import annotations

import contextlib
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from paceline.model import trees
from paceline.parallel.pipeline.schedule import Direction, Order, Task
from paceline.parallel.pipeline.stages import Span, StageRunner
from paceline.parallel.pipeline.weight_gradients import MEMORY_FACTOR, WeightGradients
from paceline.parallel.sharing import randomness
from paceline.parallel.sharing.messages import LinkChannel


@dataclass
class Overlap:
    """How a rank hides the link, from one pass to the next.

    Attributes:
        extra_in_flight: By stage, the micro-batches beyond 1F1B's that it holds. A stage adds one whenever it would
            otherwise wait, so the number settles at what the link's latency and bandwidth require.
        max_extra: The limit that memory sets on that number.
    """

    weights: WeightGradients
    extra_in_flight: Counter[int] = field(default_factory=Counter)
    max_extra: float = float("inf")

    def spend(self, spare_bytes: float, micro_batch_bytes: float, weight_bytes: float) -> None:
        """Divide spare memory equally among deferred gradients, further micro-batches and packed weights."""
        self.weights.limit_bytes, self.max_extra = spare_bytes / 3, spare_bytes / 3 / (micro_batch_bytes or 1)
        self.weights.layouts.is_enabled = spare_bytes / 3 > MEMORY_FACTOR * weight_bytes


class LinkStageRunner(StageRunner):
    """`replicated` are the parameters that every stage holds. The other arguments are those of `StageRunner`."""

    channel: LinkChannel

    def __init__(self, overlap: Overlap, replicated: list[Tensor], *args: Any) -> None:
        super().__init__(*args)
        self._overlap, self._is_training = overlap, torch.is_grad_enabled()
        self._own = [index for index, stage in enumerate(self.stages) if stage.rank == self.channel.rank]
        self._shared = self._find_shared(replicated) if len(self._own) > 1 and self._is_training else set()
        self._earlier_gradients: dict[int, dict[Tensor, Tensor | None]] = {}
        self._done: dict[Direction, Counter[int]] = {"forward": Counter(), "backward": Counter()}

    def run(self, order: Order) -> None:
        """Run the passes. Weight gradients may remain for `WeightGradients.finish`."""
        directions = 2 if order in ("gpipe", "1f1b") else 1
        with randomness.preserved(self.channel.device), contextlib.ExitStack() as stack:
            stack.callback(self._overlap.weights.layouts.clear)
            for _ in range(directions * len(self._own) * len(self.work.parts)):
                self._run_task(self._wait_for_task(order))
        for stage in sorted(self._earlier_gradients):
            for tensor, gradient in self._earlier_gradients.pop(stage).items():
                if gradient is not None:
                    tensor.grad = gradient if tensor.grad is None else _dense_first(tensor.grad, gradient)

    def _wait_for_task(self, order: Order) -> Task:
        weights, start_s = self._overlap.weights, time.time()
        if (task := self._next_task(order)) is None and weights.has_work:
            while (task := self._next_task(order)) is None and weights.has_work:
                weights.compute_one()
            self._record(Span(self.channel.rank, self._own[0], -1, "weights", start_s, time.time()))
        return task or self.channel.mesh.wait(lambda: self._next_task(order))

    def _next_task(self, order: Order) -> Task | None:
        """Return the most urgent ready task. Forward passes and later stages' backward passes feed other ranks."""
        forward = [stage for stage in self._own if order != "backward" and self._is_ready("forward", stage, order)]
        backward = [stage for stage in self._own if order != "forward" and self._is_ready("backward", stage, order)]
        admitted = [stage for stage in forward if order != "1f1b" or self._has_room(stage)]
        extra, limit = self._overlap.extra_in_flight, self._overlap.max_extra
        if not (admitted or backward) and (admitted := [stage for stage in forward if extra[stage] + 1 <= limit][:1]):
            extra[admitted[0]] += 1
        if admitted:
            return Task("forward", admitted[0], self._done["forward"][admitted[0]])
        return Task("backward", backward[-1], self._done["backward"][backward[-1]]) if backward else None

    def _has_room(self, stage: int) -> bool:
        in_flight = self._done["forward"][stage] - self._done["backward"][stage]
        return in_flight < len(self.stages) - stage + self._overlap.extra_in_flight[stage]

    def _is_ready(self, direction: Direction, stage: int, order: Order) -> bool:
        count, forwards = len(self.work.parts), self._done["forward"][stage]
        if self._done[direction][stage] == count:
            return False
        if (source := self._neighbour(stage, -1 if direction == "forward" else 1)) is not None:
            return self.channel.mesh.has_message(source, f"{direction} {stage}")
        return direction == "forward" or (
            forwards > self._done[direction][stage] if order == "1f1b" else forwards == count
        )

    def _neighbour(self, stage: int, step: int) -> int | None:
        return self.stages[stage + step].rank if 0 <= stage + step < len(self.stages) else None

    def _run_task(self, task: Task) -> None:
        direction, stage, _ = task
        step = 1 if direction == "forward" else -1
        source, target = self._neighbour(stage, -step), self._neighbour(stage, step)
        received = None if source is None else self.channel.receive(source, f"{direction} {stage}")
        is_separate = direction == "backward" and stage != self._own[-1]
        with (
            self._separate_gradients(stage) if is_separate else contextlib.nullcontext(),
            self._overlap.weights.deferring(direction == "backward", self._shared if is_separate else ()),
        ):
            message = self._compute(task, received)
        self._done[direction][stage] += 1
        if target is not None:
            self.channel.post(message, target, f"{direction} {stage + step}", is_exact=not self._is_training)

    def _find_shared(self, replicated: list[Tensor]) -> set[Tensor]:
        """Return the tensors to which several stages of this rank may add gradients."""
        users: Counter[Tensor] = Counter()
        for stage in (self.stages[index] for index in self._own):
            calls = self.plan.calls[stage.start : stage.end]
            users.update({parameter for call in calls for parameter in call.unit.module.parameters()})
        shared = [tensor for tensor, count in users.items() if count > 1]
        return {*shared, *replicated, *trees.differentiable(self.work.batch)}

    @contextlib.contextmanager
    def _separate_gradients(self, stage: int) -> Iterator[None]:
        own = self._earlier_gradients.setdefault(stage, dict.fromkeys(self._shared))

        def swap() -> None:
            for tensor, gradient in own.items():
                own[tensor], tensor.grad = tensor.grad, gradient

        swap()
        try:
            yield
        finally:
            swap()


def _dense_first(total: Tensor, term: Tensor) -> Tensor:
    """Add in place where that is possible, which it is not for a sparse total and a dense term."""
    return term.add_(total) if total.is_sparse and not term.is_sparse else total.add_(term)
