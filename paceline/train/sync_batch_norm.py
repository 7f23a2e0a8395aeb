"""Let `SyncBatchNorm` normalize by the rows of all workers that make a step together.

A layer makes one all-gather through the coordinator in each direction, and the optimizer's step makes another.
`protocol/coordinator/layer_gathers.py` decides which workers meet in each.
"""

import contextlib
import functools
import math
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from paceline.client.all_gather import gather_in_step
from paceline.model.batch_norm import Replacement, whole_batch_norm
from paceline.model.passes.forward_wrapper import ForwardWrapper
from paceline.protocol import messages as m
from paceline.protocol.messages.gather import OPTIMIZER_STEP
from paceline.train.context import WorkerContext
from paceline.train.resume import object_registry
from paceline.utils.log import notice

NOT_IN_STEP = (
    "these workers do not make each step together, so SyncBatchNorm uses each worker's own statistics. For those of "
    'the global batch, use when="bsp" without local steps or gossip. Otherwise use BatchNorm'
)
SPLIT = (
    "SyncBatchNorm does not reach all processes of split workers, so each uses its own statistics. For those of the "
    "global batch, use workers without `parallel`. Otherwise use BatchNorm"
)
FEDERATED = "SyncBatchNorm uses each client's own statistics, because clients train apart. Use BatchNorm or GroupNorm"
ALONE = (
    "not all workers made the same call of a SyncBatchNorm layer, so each used its own statistics there. Make "
    "training-mode passes on all workers, or call model.eval() first"
)
NO_BACKWARD = (
    "a worker shared a forward pass of SyncBatchNorm, but left or skipped its backward pass, so this step differs from "
    "one process. Make the same passes on all workers, and further ones in eval mode"
)
OTHER_WEIGHT = (
    "a batch's weight was 0, or changed after the backward pass of SyncBatchNorm, so this step differs from one "
    "process. Call worker.weight() before backward(), and accumulate with worker.accumulate()"
)
SECOND_ORDER = (
    "SyncBatchNorm cannot share a backward pass with create_graph=True, so each worker uses its own statistics from "
    "now on. Use BatchNorm, GroupNorm or LayerNorm"
)

AFTER_BATCH, FORWARD, BACKWARD, STEP = range(4)
"""If workers are in different calls, these go in this order. An extra pass then ends before its worker meets the others
again. `AFTER_BATCH` is a forward pass after the current batch's first backward pass or step."""


def sync_layers(model: nn.Module) -> list[nn.SyncBatchNorm]:
    return [each for each in model.modules() if isinstance(each, nn.SyncBatchNorm)]


def keep_local(layers: Sequence[nn.SyncBatchNorm], cleanup: contextlib.ExitStack) -> None:
    """Let these layers act as plain batch norm, even if the process has a process group."""
    for layer in layers:
        cleanup.callback(_Forward(layer).remove)


class SharedStatistics:
    """One worker's side of the exchanges. `shares_steps` tells whether the workers now make their steps together."""

    def __init__(
        self, context: WorkerContext, shares_steps: Callable[[], bool], loss_scale: Callable[[], float]
    ) -> None:
        self._context = context
        self._shares_steps = shares_steps
        self._loss_scale = loss_scale
        self.is_enabled = True
        self._layers: list[nn.SyncBatchNorm] = []
        self._can_share = False
        self._warning = ""
        """What to say if the layers train without sharing."""
        self._calls = 0
        self._trained: set[int] = set()
        """The layers that were called in training mode since the last step."""
        self._assumed: dict[str, float] = {}
        """The weight that each backward exchange has assumed for its batch, until the true one is known."""
        self._corrections: dict[str, float] = {}
        """Then the true weight over the assumed one. Only ratios matter, so it must be the same on all workers."""

    def __deepcopy__(self, memo: dict[int, Any]) -> SharedStatistics:
        """A copy of the model, such as a teacher, exchanges through the same worker."""
        return self

    def watch(self, model: nn.Module) -> None:
        """Wrap the model's layers, before `recompute` or `precision` wraps them."""
        context = self._context
        job = self._context.job
        self._layers = sync_layers(model)
        is_split = job.parallel.ranks > 1
        self._can_share = job.max_workers > 1 and job.when.in_step and not is_split
        self._warning = "" if job.max_workers == 1 else SPLIT if is_split else NOT_IN_STEP
        cleanup = context.cleanup if is_split else context.phase_cleanup
        cleanup.callback(setattr, self, "_can_share", False)
        if self._can_share:
            for index, layer in enumerate(self._layers):
                cleanup.callback(_Forward(layer, self, index).remove)
        elif job.parallel.fsdp > 1 and dist.is_initialized() and dist.get_backend().endswith("ccl"):
            return  # PyTorch's own exchange covers the ranks on GPUs.
        elif context.in_lockstep or dist.is_initialized():
            keep_local(self._layers, cleanup)
        self._warning = SPLIT if job.parallel.fsdp > 1 else self._warning

    @property
    def _is_active(self) -> bool:
        return self._can_share and self.is_enabled and self._shares_steps()

    # The layers' side -------------------------------------------------------------------------------------------------

    def is_shared(self, index: int) -> bool:
        """Note a call of a layer in training mode, and return whether it should meet those of the other workers."""
        self._trained.add(index)
        context = self._context
        loader = self._context.loader
        if loader is not None:
            has_batch = loader.is_iterating and not loader.is_evaluating
        else:
            has_batch = not context.in_lockstep or context.in_flight.weigher.library_examples is not None
        return self._is_active and not context.state.is_replaying and (has_batch or torch.is_grad_enabled())

    def batch_norm(self, index: int, *operands: Any) -> Tensor:
        """Call `whole_batch_norm` for the layer with this index."""
        in_flight = self._context.in_flight
        has_graph = torch.is_grad_enabled()
        is_filler = in_flight.weigher.library_examples == 0
        scripts_scale = object_registry.loss_scale()
        met: dict[int, Any] = {}

        def forward(own: Tensor) -> list[Tensor]:
            self._calls += 1
            order = AFTER_BATCH if in_flight.is_batch_used else FORWARD, int(has_graph), index
            met.update(self._meet(f"batch norm {order}", order, [self._calls, b"" if is_filler else _encode(own)]))
            rows = [data for _, data in met.values() if data]
            if not has_graph and len(set(rows)) == 1:  # The workers have the same batch, which one process has once.
                rows = rows[:1]
            return [_decode(data) for data in rows] or [own]

        def backward(own: Tensor) -> list[Tensor]:
            in_flight.is_batch_used = True
            if len(met) == 1 or not self._is_active:
                return [own]
            name = f"the gradient of call {met[min(met)][0]} of worker {min(met)}"
            weight = 0.0 if is_filler else in_flight.weigher.current_weight
            # A gradient enters the average times its worker's weight, and without its worker's loss scale.
            factor = weight / (scripts_scale * self._loss_scale())
            found = self._meet(name, (BACKWARD, -index), _encode(own * factor) if weight else b"")
            if found.keys() != met.keys():
                self._warn(NO_BACKWARD)
            if not weight:
                self._warn("" if is_filler else OTHER_WEIGHT)
                return [torch.zeros_like(own)]
            self._assumed[name] = weight
            return [_decode(data) / factor for data in found.values() if data]

        def gather(_: str, own: Tensor) -> list[Tensor]:
            return backward(own) if met else forward(own)

        return functools.partial(whole_batch_norm, gather, on_second_order=self._stop_sharing)(*operands)

    def _stop_sharing(self) -> None:
        self._warn(SECOND_ORDER)
        self.is_enabled = False

    def _meet(self, name: str, order: tuple[int, ...], value: Any) -> dict[int, Any]:
        """Return the values of the workers that make the same call."""
        requests = gather_in_step(self._context.client, m.Gather(name, value, order=order))
        others = {each.name for each in requests.values()} - {name}
        if order[0] == FORWARD:  # At the end of an epoch, another worker's step may have fewer micro-batches.
            others.discard(OPTIMIZER_STEP)
        if others and order[0] <= FORWARD:
            self._warn(ALONE)
        return {rank: requests[rank].value for rank in sorted(requests) if requests[rank].name == name}

    def _warn(self, text: str) -> None:
        if text and self._context.job.on_mismatch != "ignore":
            notice(text)

    # The optimizer's side ---------------------------------------------------------------------------------------------

    def on_weight(self, weight: float) -> None:
        """Record the weight with which the last backward passes enter the average."""
        assumed = self._assumed
        self._assumed = {}
        self._corrections |= {name: weight / each for name, each in assumed.items() if weight}

    def before_step(self) -> None:
        """Tell the others that no further layer follows, and take over the running statistics of their extra passes."""
        if not self._layers:
            return
        if not self._shares_steps() or not self._can_share:
            self._warn(self._warning if any(layer.training for layer in self._layers) else "")
            return
        running = [[index, *found] for index in sorted(self._trained) if (found := _running(self._layers, index))]
        own = self._corrections
        self._corrections = {}
        self._trained.clear()
        for corrections, statistics in self._meet(OPTIMIZER_STEP, (STEP,), [own, running]).values():
            if not all(math.isclose(own[name], corrections[name], rel_tol=1e-6) for name in own.keys() & corrections):
                self._warn(OTHER_WEIGHT)
            for index, count, data in statistics:
                _adopt_if_later(self._layers[index], count, data)


def _running(layers: Sequence[Any], index: int) -> tuple[int, bytes] | None:
    if index >= len(layers) or (layer := layers[index]).num_batches_tracked is None or layer.running_mean is None:
        return None
    return int(layer.num_batches_tracked), _encode(torch.cat((layer.running_mean, layer.running_var)))


def _adopt_if_later(layer: Any, count: int, data: bytes) -> None:
    if count > int(layer.num_batches_tracked):
        layer.num_batches_tracked.fill_(count)
        for buffer, values in zip((layer.running_mean, layer.running_var), _decode(data).chunk(2), strict=True):
            buffer.data.copy_(values.to(buffer.dtype))


def _encode(vector: Tensor) -> bytes:
    return vector.detach().cpu().double().numpy().tobytes()


def _decode(data: bytes) -> Tensor:
    return torch.from_numpy(np.frombuffer(data, np.float64).copy())


class _Forward(ForwardWrapper):
    """Runs a layer's own `forward`, in which a subclass may add an activation, with another `batch_norm`."""

    def __init__(self, layer: nn.Module, shared: SharedStatistics | None = None, index: int = 0) -> None:
        super().__init__(layer)
        self._shared = shared
        self._index = index

    def remove(self) -> None:
        if vars(self.module).get("forward") is self:
            del vars(self.module)["forward"]
            if self.__wrapped__ != self.module.forward:
                vars(self.module)["forward"] = self.__wrapped__

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        if not self.module.training:
            return self.__wrapped__(*args, **kwargs)
        run: Callable[..., Any] = torch.compiler.disable(self._train) if torch.compiler.is_compiling() else self._train
        return run(args, kwargs)

    def _train(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        with contextlib.ExitStack() as stack:
            if self._shared is not None and self._shared.is_shared(self._index):
                stack.enter_context(Replacement(functools.partial(self._shared.batch_norm, self._index)))
            if dist.is_initialized():
                self.module.training = False
                stack.callback(setattr, self.module, "training", True)
                stack.enter_context(_BackToTraining(self.module))
            return self.__wrapped__(*args, **kwargs)


class _BackToTraining(TorchFunctionMode):
    """With a process group, PyTorch's layer trains through a GPU kernel, and calls `batch_norm` only in eval mode.

    So the layer starts in eval mode, and this turns its call into the one of a plain batch norm that trains.
    """

    def __init__(self, layer: Any) -> None:
        super().__init__()
        self._layer = layer

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        layer = self._layer
        if func is not functional.batch_norm or layer.training:
            return func(*args, **(kwargs or {}))
        layer.training = True
        momentum = kwargs["momentum"]
        if layer.track_running_stats:
            layer.num_batches_tracked.add_(1)
            momentum = 1 / int(layer.num_batches_tracked) if layer.momentum is None else momentum
        running = args[1:] if layer.track_running_stats else (None, None)
        return func(args[0], *running, **kwargs | {"training": True, "momentum": momentum})
