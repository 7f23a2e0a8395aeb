"""One block under `fully_shard`, with weighted gradients and parameters that only some ranks use."""

from collections.abc import Callable, Sequence
from typing import Any, cast

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard

from paceline.errors import ModelError
from paceline.model import trees
from paceline.model.passes.forward_wrapper import inherit_forward
from paceline.split.fsdp.collectives import Collectives
from paceline.split.fsdp.gathered import (
    WriteGuard,
    dense_gradient,
    forbid_direct_use,
    inherit_hooks,
)
from paceline.split.rebinding import Slot
from paceline.utils.torch_private import apply_to_tensors, view_base


class _Comm:
    """A function with the interface of PyTorch's custom FSDP collectives."""

    def __init__(self, function: Callable[..., dist.Work | None]) -> None:
        self._function = function

    def allocate(self, size: Sequence[int], *, dtype: torch.dtype, device: torch.device) -> Tensor:
        return torch.empty(size, dtype=dtype, device=device)

    def __call__(self, **arguments: Any) -> dist.Work | None:
        return self._function(**arguments)


class ShardedBlock:
    """Shards the parameters in `slots`. `on_backward` runs whenever a backward pass enters the block."""

    def __init__(
        self,
        name: str,
        module: nn.Module,
        slots: Sequence[Slot],
        mesh: DeviceMesh,
        collectives: Collectives,
        on_backward: Callable[[], None],
    ) -> None:
        self._name = name
        self._slots = slots
        self._collectives = collectives
        self._on_backward = on_backward
        self.call = f"block {name}"
        """What the ranks announce before they gather this block."""
        self._gathered: list[nn.Parameter] = []
        self._guards: list[WriteGuard] = []
        self._is_in_backward = False
        module.register_forward_hook(self._after_forward)  # runs before PyTorch's hook
        ignored = set(module.parameters()) - {slot.parameter for slot in slots}
        self.module = cast(Any, fully_shard(module, mesh=mesh, reshard_after_forward=True, ignored_params=ignored))
        inherit_forward(module)
        module.register_forward_pre_hook(self._before_forward, with_kwargs=True)  # runs after PyTorch's hook
        module.register_forward_pre_hook(self._initialize, prepend=True)
        self.module.set_custom_all_gather(_Comm(self._all_gather))
        self.module.set_custom_reduce_scatter(_Comm(self._reduce_scatter))
        self.module.set_gradient_divide_factor(1.0)
        self.module.set_force_sum_reduction_for_comms(True)
        for slot in slots:
            forbid_direct_use(slot.name, slot.parameter)
        self._sharded = [slot.parameter for slot in slots]

    def prefetch(self) -> None:
        """Start gathering the parameters for a forward pass."""
        if self._gathered:
            self.module.unshard(async_op=True)

    def release(self) -> None:
        """Drop prefetched parameters that no forward pass has used, because the next update makes them stale."""
        if self._gathered:
            self.module.unshard()
            self.module.reshard()

    def serve(self) -> None:
        """Take part in the other ranks' gather, without running the block."""
        self._initialize()
        self.module.unshard()
        self.module.reshard()

    def align_gradients(self, *_: Any) -> None:
        """Give all ranks gradients for the same parameters, just before PyTorch reduces them.

        A parameter that no rank has used keeps `.grad = None`, so the optimizer skips it as in one process.
        """
        has_gradient = [each.grad is not None for each in self._gathered]
        if self._is_in_backward or any(has_gradient):
            self._is_in_backward = False
            used = self._collectives.agree(f"the gradients of block {self._name}", has_gradient)
            for parameter, is_used in zip(self._gathered, used, strict=True):
                if is_used:
                    dense_gradient(parameter)

    def check_reduced(self) -> None:
        """Raise ModelError if gradients have reached the block without passing through any block's output."""
        if any(each.grad is not None for each in self._gathered):
            what = f"the loss uses a tensor from inside block {self._name}, and FSDP sees only the block's output"
            raise ModelError(what, "return that tensor from the block's forward()")

    @torch.compiler.disable
    def _initialize(self, *_: Any) -> None:
        if not self._gathered:
            with torch.inference_mode(False):  # PyTorch reuses these tensors for training
                self.module.unshard()
                self._gathered = [slot.parameter for slot in self._slots]
                self._guards = [WriteGuard(slot.name, slot.parameter) for slot in self._slots]
                for gathered, sharded in zip(self._gathered, self._sharded, strict=True):
                    inherit_hooks(gathered, sharded)

    @torch.compiler.disable
    def _before_forward(self, _: nn.Module, args: Any, kwargs: Any) -> None:
        for guard in self._guards:
            guard.start()
        # PyTorch has passed the inputs through the autograd node that reduces the gradients.
        nodes = (each.grad_fn for each in trees.tensors((args, kwargs)))
        if torch.is_grad_enabled() and (node := next(filter(None, nodes), None)):
            node.register_prehook(self.align_gradients)

    @torch.compiler.disable
    def _after_forward(self, _: nn.Module, args: Any, output: Any) -> Any:
        for guard in self._guards:
            guard.check()
        if any(map(_needs_copy, trees.tensors(output))):
            output = apply_to_tensors(lambda each: each.clone() if _needs_copy(each) else each, output)
        for tensor in trees.tensors(output):
            if tensor.requires_grad:
                tensor.register_hook(self._enter_backward)
        for module in self.module.modules():  # A stored auxiliary loss may be differentiated before the output.
            for value in vars(module).values():
                if type(value) is Tensor and value.grad_fn is not None:
                    value.register_hook(lambda _: self.module.unshard())
        return output

    def _enter_backward(self, _: Tensor) -> None:
        if torch.is_grad_enabled():
            what = f"FSDP cannot differentiate block {self._name} twice (create_graph=True)"
            raise ModelError(what, "train this model without parallel.fsdp")
        self._is_in_backward = True
        self._on_backward()

    def _all_gather(self, output_tensor: Tensor, async_op: bool = False, **_: Any) -> dist.Work | None:
        self._collectives.announce(self.call)
        return self._collectives.all_gather(output_tensor, async_op)

    def _reduce_scatter(self, output_tensor: Tensor, input_tensor: Tensor, **_: Any) -> None:
        self._collectives.reduce_scatter(output_tensor, input_tensor)


def _needs_copy(output: Tensor) -> bool:
    """A view loses its hooks to an in-place operation, and a gathered parameter is about to be freed."""
    return view_base(output) is not None or isinstance(output, nn.Parameter)
