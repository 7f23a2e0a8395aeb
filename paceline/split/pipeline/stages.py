"""Execute this rank's part of a schedule for one batch.

A stage is a pass through the model's own forward code, which replays the outputs of earlier stages.
"""

import contextlib
import functools
import time
from collections.abc import Callable, Hashable, Sequence
from concurrent.futures import Future
from typing import Any, Literal, NamedTuple, NoReturn

import torch
from torch import Tensor
from torch.autograd.graph import GradientEdge, get_gradient_edge

from paceline.errors import ModelError
from paceline.model import trees
from paceline.model.passes import kernels
from paceline.model.passes.micro_batches import Workload, take_rows
from paceline.model.random_states import seed_python
from paceline.split.pipeline.plan import Call, Plan, StageFinished
from paceline.split.pipeline.probe import changed_path_error
from paceline.split.pipeline.schedule import Order, Task, build_schedule
from paceline.split.sharing import capture_wrappers, huggingface, randomness
from paceline.split.sharing.delays import count_hooks, count_nodes
from paceline.split.sharing.interception import Invocation
from paceline.split.sharing.messages import Channel, LinkChannel, TransferQueue
from paceline.split.sharing.shared_model import SharedModel
from paceline.split.sharing.stage_graphs import StageGraphs

THREADED_DEVICES = ("cpu",)
"""NCCL overlaps transfers on its own streams, and can deadlock if two threads use its communicators."""

CHECKPOINT_FIX = "remove the model's own checkpointing and set recompute=True"


class Span(NamedTuple):
    """The wall-clock time of one task, without the wait for its input. `rank` is a pipeline index."""

    rank: int
    stage: int
    micro_batch: int
    kind: Literal["forward", "backward", "weights"]
    start_s: float
    end_s: float


class Path(NamedTuple):
    """A fingerprint of the code that a stage has run for one micro-batch. It costs nothing to take.

    Attributes:
        place: Identifies the runs that usually have the same counts.
        nodes: The number of autograd nodes that the code has created.
        hooks: The number of hooks that it has registered.
    """

    place: Hashable
    nodes: int
    hooks: int


class StageRunner:
    """Runs the micro-batches of one workload, and keeps their graphs between forward and backward.

    Args:
        objective: For a loss function, maps a micro-batch's index and loss to the tensor to differentiate.

    Attributes:
        results: On the last stage's rank, each micro-batch's detached loss or unit outputs.
        gradients: On that rank in the plain loop, the gradients of each micro-batch's results, set before backward.
        paths: Those that the forward pass has taken on this rank.
        graphs: Learns which nodes the units have created.
        around_backward: Surrounds backward work that only this rank does.
    """

    def __init__(
        self,
        shared: SharedModel,
        work: Workload,
        plan: Plan,
        record: Callable[[Span], None],
        objective: Callable[[int, Tensor], Tensor] | None,
    ) -> None:
        self.work = work
        self.plan = plan
        self.channel = shared.channel
        self.stages = plan.stages()
        self.results: list[Any] = []
        self.gradients: dict[int, list[Tensor | None]] = {}
        self.paths: list[Path] = []
        self.graphs = StageGraphs()
        self.around_backward: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext
        self._interceptor = shared.interceptor
        self._record = record
        self._objective = objective
        self._graphs: dict[tuple[int, int], tuple[list[Tensor], list[Tensor | GradientEdge]]] = {}

    def run(self, order: Order) -> None:
        channel = self.channel
        ranks = tuple(stage.rank for stage in self.stages)
        costs = tuple(stage.cost for stage in self.stages)
        program = build_schedule(order, ranks, len(self.work.parts), costs).get(channel.rank, [])
        inputs: dict[Task, Future[Any]] = {}
        outputs: dict[Task, Any] = {}
        # The links of joined machines send in a thread of their own.
        transfers = TransferQueue(channel.device.type in THREADED_DEVICES and not isinstance(channel, LinkChannel))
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
        work = self.work
        result = None
        replay = Replay(self.plan.calls, known, stop, self.channel, self.graphs)
        randomness.seed_torch(work.seed + micro_batch, self.channel.device)
        seed_python(work.seed + (micro_batch if work.is_loss else 0))
        unwrapping = capture_wrappers.removed_afterwards(self._interceptor.modules)
        nodes = count_nodes()
        hooks = count_hooks()
        with self._interceptor.routed_to(replay), unwrapping, contextlib.suppress(StageFinished):
            result = work.function(batch)
        place = len(known), stop, micro_batch == 0  # Under autocast, only the first micro-batch casts the weights.
        self.paths.append(Path(place, count_nodes() - nodes, count_hooks() - hooks))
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
            with (
                self.around_backward(),
                self._interceptor.routed_to(handler),
                torch.autocast(self.channel.device.type, enabled=False),
            ):
                torch.autograd.backward(used_roots, used_gradients)
        return [tensor.grad for tensor in inputs]


class Replay:
    """Answers the first unit calls from `known`, computes the following ones, and leaves after `stop` calls.

    Attributes:
        outputs: The outputs of all calls so far, reduced to what the calls from `stop` on need.
    """

    def __init__(
        self, calls: Sequence[Call], known: Sequence[Any], stop: int | None, channel: Channel, graphs: StageGraphs
    ) -> None:
        self.outputs: list[Any] = []
        self._calls = calls
        self._known = known
        self._stop = stop
        self._graphs = graphs
        self._mesh = channel.mesh
        self._device = channel.device
        self._position = 0
        self._missing = torch.full((), torch.nan, device=channel.device, requires_grad=True)
        self._missing.register_hook(_reject_gradient)

    def __call__(self, invocation: Invocation) -> Any:
        index = self._position
        if index == self._stop:  # The model has caught the exception.
            raise StageFinished
        if index == len(self._calls) or self._calls[index].unit is not invocation.unit:
            raise changed_path_error()
        if kernels.is_in_custom_function():
            what = f"{invocation.unit.name} runs inside a reentrant checkpoint or another autograd.Function"
            raise ModelError(
                f"{what}, which a pipeline cannot divide", f"pass use_reentrant=False, or {CHECKPOINT_FIX}"
            )
        call = self._calls[index]
        is_known = index < len(self._known)
        if output_name := huggingface.find_unplanned_output(call.collected):
            what = f"forward() or loss_fn starts to ask for output_{output_name} after its first call"
            self._mesh.on_wrong_step(f"{what}, and a pipeline has planned without them", huggingface.ASK_ALWAYS)
        with randomness.unit_stream(self._device), self._graphs.building(call.unit.name):
            output = self._known[index] if is_known else invocation.compute()
        self._position += 1
        if self._stop is not None:
            self.outputs.append(call.prune(output, self._stop))
        if self._position == self._stop:
            raise StageFinished
        if is_known:
            output = trees.map_leaves(self._materialize, output)
        if call.is_mutated:
            output = trees.map_tensors(Tensor.clone, output)
        if is_known:
            huggingface.record_output(invocation, output)
        return output

    def check_complete(self) -> None:
        if self._position != (self._stop or len(self._calls)):
            raise changed_path_error()

    def _materialize(self, leaf: Any) -> Any:
        """Turn a placeholder into NaNs without memory, so that a use which the probe has missed is never silent."""
        return self._missing.to(leaf.dtype).expand(leaf.shape) if isinstance(leaf, trees.Placeholder) else leaf


def recompute(rank: int, device: torch.device, invocation: Invocation) -> Any:
    """Handle a unit call that the model's own activation checkpointing makes during backward."""
    if invocation.unit.rank not in (None, rank):
        what = f"an activation checkpoint around {invocation.unit.name} spans two pipeline stages"
        raise ModelError(what, CHECKPOINT_FIX)
    with randomness.unit_stream(device):
        return invocation.compute()


def _reject_gradient(gradient: Tensor) -> NoReturn:
    raise ModelError(
        "the loss depends on an activation that has stayed on another pipeline stage",
        "return it from forward() on every call, instead of collecting it through a hook or an attribute",
    )
