"""Execute this rank's part of a schedule for one batch."""

from __future__ import annotations

import contextlib
import functools
import time
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, Literal, NamedTuple

import torch
from torch import Tensor
from torch.autograd.graph import GradientEdge, get_gradient_edge

from paceline.parallel.pipeline import randomness, trees
from paceline.parallel.pipeline.interception import Interceptor, StageFinished
from paceline.parallel.pipeline.messages import Channel, TransferQueue
from paceline.parallel.pipeline.micro_batches import take_rows
from paceline.parallel.pipeline.plan import Plan
from paceline.parallel.pipeline.replay import Replay, recompute
from paceline.parallel.pipeline.schedule import Order, Task, build_schedule
from paceline.parallel.pipeline.workload import Workload

THREADED_DEVICES = ("cpu",)
"""NCCL overlaps transfers on its own streams, and can deadlock if two threads use its communicators."""


class Span(NamedTuple):
    """The wall-clock time of one task, without the wait for its input. `rank` is a pipeline index."""

    rank: int
    stage: int
    micro_batch: int
    kind: Literal["forward", "backward", "weights"]
    start_s: float
    end_s: float


class StageRunner:
    """Runs the micro-batches of one workload, and keeps their graphs between forward and backward.

    Args:
        objective: For a loss function, maps a micro-batch's index and loss to the tensor to differentiate.

    Attributes:
        results: On the last stage's rank, each micro-batch's detached loss or unit outputs.
        gradients: On that rank in the plain loop, the gradients of each micro-batch's results, set before backward.
    """

    def __init__(
        self,
        work: Workload,
        plan: Plan,
        interceptor: Interceptor,
        channel: Channel,
        record: Callable[[Span], None],
        objective: Callable[[int, Tensor], Tensor] | None = None,
    ) -> None:
        self.work, self.plan, self.channel = work, plan, channel
        self.stages = plan.stages()
        self.results: list[Any] = []
        self.gradients: dict[int, list[Tensor | None]] = {}
        self._interceptor, self._record, self._objective = interceptor, record, objective
        self._graphs: dict[tuple[int, int], tuple[list[Tensor], list[Tensor | GradientEdge]]] = {}

    def run(self, order: Order) -> None:
        channel = self.channel
        ranks, costs = tuple(stage.rank for stage in self.stages), tuple(stage.cost for stage in self.stages)
        program = build_schedule(order, ranks, len(self.work.parts), costs).get(channel.rank, [])
        inputs: dict[Task, Future[Any]] = {}
        outputs: dict[Task, Any] = {}
        transfers = TransferQueue(overlap=channel.device.type in THREADED_DEVICES)
        with contextlib.closing(transfers), randomness.preserved(channel.device):
            for kind, task, peer in program:
                if kind == "receive":
                    inputs[task] = transfers.submit(channel.receive, peer)
                elif kind == "send":
                    transfers.submit(channel.send, outputs.pop(task), peer)
                else:
                    outputs[task] = self._compute(task, inputs.pop(task).result() if task in inputs else None)
            transfers.flush()

    def replay(self, batch: Any, micro_batch: int, known: list[Any], stop: int | None) -> Any:
        """Call the function. Return the unit outputs after `stop` calls, or without `stop` the function's result."""
        work, result = self.work, None
        replay = Replay(self.plan.calls, known, stop, self.channel.device)
        randomness.seed_torch(work.seed + micro_batch, self.channel.device)
        randomness.seed_python(work.seed + (micro_batch if work.is_loss else 0))
        with self._interceptor.routed_to(replay), contextlib.suppress(StageFinished):
            result = work.function(batch)
        replay.check_complete()
        return result if stop is None else replay.outputs

    def _compute(self, task: Task, received: Any) -> Any:
        start_s = time.time()
        compute = self._forward if task.direction == "forward" else self._backward
        message = compute(task.stage, task.micro_batch, received)
        self._record(Span(self.channel.rank, task.stage, task.micro_batch, task.direction, start_s, time.time()))
        return message

    def _forward(self, stage: int, micro_batch: int, received: Any) -> Any:
        batch = take_rows(self.work.batch, self.plan.batched, self.work.parts[micro_batch])
        is_last = stage == len(self.stages) - 1
        roots: list[Tensor | GradientEdge]
        if is_last and self._objective is not None:
            output = self.replay(batch, micro_batch, received or [], None)
            roots = [objective := self._objective(micro_batch, output)]
            self.gradients[micro_batch] = [torch.ones_like(objective)]
        else:
            output = self.replay(batch, micro_batch, received or [], self.stages[stage].end)
            roots = list(map(get_gradient_edge, trees.differentiable(output)))  # Edges do not keep the values alive.
        self._graphs[stage, micro_batch] = trees.differentiable(received), roots
        if not is_last:
            return trees.detach(output)
        self.results.append(trees.detach(output))
        return None

    def _backward(self, stage: int, micro_batch: int, received: Any) -> Any:
        inputs, roots = self._graphs.pop((stage, micro_batch))
        gradients = self.gradients.pop(micro_batch) if received is None else received
        if pairs := [pair for pair in zip(roots, gradients, strict=True) if pair[1] is not None]:
            used_roots, used_gradients = zip(*pairs, strict=True)
            handler = functools.partial(recompute, self.channel.rank, self.channel.device)
            with self._interceptor.routed_to(handler), torch.autocast(self.channel.device.type, enabled=False):
                torch.autograd.backward(used_roots, used_gradients)
        return [tensor.grad for tensor in inputs]
