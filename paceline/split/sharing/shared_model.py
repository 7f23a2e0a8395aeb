"""The model that a worker's ranks share, and the interface of a way to compute its calls."""

import contextlib
import functools
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Iterator, Sequence
from operator import attrgetter
from typing import Any

import torch
from torch import Tensor, nn

from paceline.config.parallel import Parallel
from paceline.model import trees
from paceline.model.passes import micro_batches
from paceline.model.passes.blocks import all_modules
from paceline.model.passes.micro_batches import Workload
from paceline.split.link_mesh import LinkMesh
from paceline.split.mesh import RankMesh
from paceline.split.sharing import checkpoints, huggingface, link_sum, randomness
from paceline.split.sharing.audit_schedule import Budget
from paceline.split.sharing.calls import Call
from paceline.split.sharing.deliveries import Deliveries
from paceline.split.sharing.gradient_sums import GradientSum
from paceline.split.sharing.gradients import SharedGradients
from paceline.split.sharing.interception import Interceptor, Invocation
from paceline.split.sharing.messages import Channel, LinkChannel
from paceline.split.sharing.moves import Moves
from paceline.split.sharing.outputs import Forecasts
from paceline.split.sharing.own_inputs import OwnInputs
from paceline.split.sharing.placement import Placement
from paceline.split.sharing.resumable import Resumable, Steps
from paceline.split.sharing.script_graph import Collector
from paceline.split.sharing.snapshots import Snapshots
from paceline.split.sharing.stage_graphs import StageGraphs
from paceline.split.spare_weights import SpareWeights
from paceline.split.whole import reach
from paceline.split.whole.scope import using_shards

Scale = Callable[[Tensor], Tensor]


class WayRunner(ABC):
    """Computes the script's calls in one way. All ranks make each call together, with the same inputs."""

    @property
    def evaluates_whole(self) -> bool:
        """Whether each rank computes a call without gradients by itself, and tells the others nothing."""
        return False

    def activate(self) -> None:  # noqa: B027
        """Prepare for the script's calls, because this way has been chosen."""

    def deactivate(self) -> None:  # noqa: B027
        """Let another way take over."""

    def begin_step(self, sizes: Sequence[int]) -> None:  # noqa: B027
        """Take the sizes of the passes that come next. They are empty unless a library has named its batches."""

    def end_passes(self) -> None:  # noqa: B027
        """Note that the gradients are complete. It may be called several times in a step."""

    def check(self, work: Workload, caller: object) -> object:
        """Raise ModelError unless this way keeps the result of a training pass. Each kind of call is tried once.

        Returns:
            The `DivisionCost` of a divided batch, if it has changed.
        """
        return None

    @abstractmethod
    def forward(self, call: Call) -> Any:
        """Return the call's output on every rank, or a `Resumable` that leads to it."""

    @abstractmethod
    def run_loss(self, work: Workload, caller: object, scale: Scale) -> Tensor:
        """Accumulate the gradient of the mean loss that `work` computes. Return that loss, detached and unscaled."""


class PassCheck:
    """A check that some steps make before their training passes. This base class checks nothing."""

    def is_due(self) -> bool:
        """Return whether this step is checked. All machines must then reach `before_pass` for each of its passes."""
        return False

    def before_pass(self, work: Callable[[], Workload], caller: object) -> None:
        """Check a pass if that is due. `work` returns the call with a detached copy of its inputs."""


class SharedModel:
    """What all ways need. Call `route_to`, after a way has assigned the units.

    Args:
        model: The model, with the same weights on all ranks.
        blocks: The modules that a pipeline may divide into stages, in the order of their calls.
        uses_int8: Whether joined machines quantize a pipeline's activations and their gradients.
        starts_whole: Whether all ranks keep the whole model for now.
        new_sum: Creates the object that adds up the ranks' gradients in every way. It gets a channel and a topic.

    Attributes:
        spares: This rank's copies of the initial weights that other ranks hold.
        open_passes: The passes whose backward pass may still need the other ranks.
        steps: Returns the number of the script's steps, which a resumed run continues.
        micro_batches_run: Varies the seeds of passes that were not seen to draw.
        skipped_s: The time that this rank has saved by leaving calls that train nothing to other ranks.
        audit_budget: The time of the trials and audits.
        pass_check: Compares the machines' passes, and `loss_record` has what their losses are compared by.
        route: Gets each call, and the function that shares it. It may compute the call on this rank instead.
        preview: Returns the loader's batch that comes so many after the current one, or None if that is not known.
        step_batches: The batches of this step, if a library has read them ahead.
        has_room: Returns whether this rank has memory to spare for an audit.
    """

    deliveries: Deliveries
    """Only joined machines have them."""

    def __init__(
        self,
        model: nn.Module,
        blocks: Sequence[nn.Module],
        mesh: RankMesh,
        parallel: Parallel,
        uses_int8: bool = False,
        starts_whole: bool = False,
        new_sum: Callable[[Channel, str], GradientSum] = link_sum.new_sum,
    ) -> None:
        self.model = model
        self.mesh = mesh
        self.spares = SpareWeights(mesh)
        self.channel = LinkChannel(mesh, uses_int8) if isinstance(mesh, LinkMesh) else Channel(mesh)
        self.placement = Placement(model, blocks, parallel, self.spares, isinstance(mesh, LinkMesh))
        self.placement.sharers = self.placement.stage_ranks if starts_whole else ()
        self.interceptor = Interceptor(model, self.placement.units.values(), starts_whole)
        self.gradients = mesh.backlog = SharedGradients(
            self.placement, self.channel, new_sum(self.channel, "gradients")
        )
        self.moves = Moves(self.placement, self.channel, self.gradients.hooks)
        self.snapshots = Snapshots()
        self.forecasts = Forecasts()
        self.inferred_settings = huggingface.InferredSettings(model.modules())
        self.collector = Collector()
        self.stage_graphs = StageGraphs()
        self.open_passes: weakref.WeakSet[Any] = weakref.WeakSet()
        self.steps: Callable[[], int] = lambda: 0
        self.own_inputs = OwnInputs(self.channel, lambda: self.steps())
        self.micro_batches_run = 0
        self.skipped_s = 0.0
        self.audit_budget = Budget(mesh)
        self.pass_check = PassCheck()
        self.loss_record = self.channel.loss_record
        self.preview: Callable[[int], Any] = lambda _: None
        self.step_batches: Sequence[Any] = ()
        self.has_room: Callable[[], bool] = lambda: True
        self.route: Callable[[Call, Callable[[], Any]], Any] = lambda _, share: share()
        if isinstance(self.channel, LinkChannel):
            self.deliveries = Deliveries(self.channel, lambda: not self.placement.sharers)

    @property
    def link_mesh(self) -> LinkMesh:
        """The `mesh`, for code that only joined machines run."""
        assert isinstance(self.mesh, LinkMesh)
        return self.mesh

    def route_to(self, runner: WayRunner) -> None:
        """Let `runner` handle all further calls."""

        @using_shards()
        def enter(module: nn.Module, forward: Callable[..., Any], args: Any, kwargs: dict[str, Any]) -> Any:
            checkpoints.note_call(module)
            with reach.calling(module):
                return self.start_call(checked_forward, Call(module, forward, args, kwargs))

        def checked_forward(call: Call) -> Any:
            if call.is_training and not (call.is_in_backward or call.has_cache):
                self.pass_check.before_pass(lambda: call.work, call.module)
                if call.module.training:  # A validation may have other inputs on each machine.
                    self.loss_record.add(trees.dense_tensors(call.arguments))
            return runner.forward(call)

        self.runner = runner
        self.interceptor.enter = torch.compiler.disable(enter)

    def start_call(self, start: Callable[[Call], Any], call: Call) -> Any:
        """Return `start(call)`, which may be a `Resumable`, and tell the other machines of an exception in it."""
        return self.route(call, functools.partial(self._share_call, start, call))

    def _share_call(self, start: Callable[[Call], Any], call: Call) -> Any:
        mesh = self.mesh
        if not isinstance(mesh, LinkMesh):
            return start(call)
        operations = mesh.calls

        @contextlib.contextmanager
        def watching() -> Iterator[None]:
            try:
                yield
            except Exception as error:
                if call.is_training or mesh.calls != operations:  # One machine may make any other call alone.
                    mesh.on_exception(error, "a forward pass")
                raise

        def steps() -> Steps:
            with watching():
                return (yield from result.steps)

        with watching():
            result = start(call)
        return result._replace(steps=steps()) if isinstance(result, Resumable) else result

    @using_shards()
    def backward(
        self,
        loss_fn: Callable[[Any], Tensor],
        batch: Any,
        weight: Callable[[Any], Any] | None = None,
        scale: Scale | None = None,
    ) -> Tensor:
        """Accumulate the gradient of the batch's mean loss, as `worker.backward` does.

        Args:
            loss_fn: Returns a micro-batch's mean loss. In a pipeline, only the last stage runs it to its end.
            batch: Tensors with one row per example, alone or in nested containers.
            weight: Counts the terms of a micro-batch's mean. The default counts rows.
            scale: Multiplies a loss by a constant before it is differentiated.

        Returns:
            The weighted mean of the losses, detached, unscaled and equal on all ranks.

        Raises:
            ModelError: The model cannot be split in this way, or the loss is not such a mean.
            ScriptError: `loss_fn` does not call the model, or a weight is invalid.
        """
        work = Workload(loss_fn, trees.detach(batch), is_loss=True, weight=weight)
        with self.mesh.sharing_exceptions("worker.backward()"):
            caller = caller_of(loss_fn)
            self.pass_check.before_pass(lambda: work, caller)
            loss = self.runner.run_loss(work, caller, scale or (lambda loss: loss))
        micro_batches.continue_backward(batch, work.batch)
        return loss

    def script_backward(self, roots: Any) -> contextlib.AbstractContextManager[None]:
        """Return the scope for a call of `backward()` on these tensors, which may also be one of paceline's own."""
        if self.gradients.is_busy or self.mesh.size == 1:
            return contextlib.nullcontext()
        self.stage_graphs.check(roots)
        return self.gradients.with_hooks_at_end()

    def finish_gradients(self) -> None:
        """Make the gradients complete, and bitwise identical on all their holders. A second call does nothing."""
        self.gradients.finish()
        self.stage_graphs.clear()
        self.step_batches = ()
        if isinstance(self.channel, LinkChannel):
            self.deliveries.receive_all()

    def kind(self, work: Workload, caller: object) -> Hashable:
        """Identify the calls that take the same path through the model."""
        model = caller if isinstance(caller, nn.Module) and caller not in self.interceptor.modules else self.model
        modules = all_modules(model)
        modes = bytes([torch.is_grad_enabled(), *map(attrgetter("training"), modules)])
        return caller, micro_batches.signature(work.batch), modes, huggingface.configured_outputs(modules)

    def borrowing(self, handler: Callable[[Invocation], Any]) -> contextlib.AbstractContextManager[None]:
        """Send all calls of units to `handler` on this rank, with spare weights in the units of other stages."""

        def run_unit(invocation: Invocation) -> Any:
            with self.placement.borrowed(invocation.unit, self.mesh.device):
                return handler(invocation)

        return self.interceptor.routed_to(run_unit)

    def whole(self, call: Call) -> Resumable:
        """Compute a call on every rank, as one process does."""

        def steps() -> Steps:
            self.gradients.drain()
            with (
                using_shards(),
                self.gradients.timed(call.is_training, is_shared=False),
                self.interceptor.computing(),
                randomness.kept_in_step(self.mesh.device, self.loss_record.skip_step),
            ):
                return (yield call.arguments)

        return Resumable(steps(), call.forward)

    def whole_backward(self, work: Workload, scale: Scale) -> Tensor:
        """Like `whole`, for `WayRunner.run_loss`."""
        self.gradients.drain()
        with (
            self.gradients.timed(is_shared=False),
            self.interceptor.computing(),
            randomness.kept_in_step(self.mesh.device),
        ):
            torch.autograd.backward(scale(loss := work.function(work.batch)))
        return loss.detach()


def caller_of(loss_fn: Callable[..., Any]) -> object:
    """Identify a loss function, even if the script creates it anew for each batch."""
    function = loss_fn.func if isinstance(loss_fn, functools.partial) else loss_fn
    return getattr(function, "__code__", type(function))
