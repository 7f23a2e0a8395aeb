"""Shard a parameter that belongs to no single block, such as an embedding or a tied weight.

`fully_shard` on the whole model would cover these only in `model(...)`, and not in calls of submodules or `generate`.
It would also leave the gathered copies in `model.parameters()` after a forward pass.
"""

from collections.abc import Callable
from typing import cast

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor

from paceline.split.fsdp.collectives import Collectives
from paceline.split.fsdp.gathered import WriteGuard, dense_gradient, forbid_direct_use, run_hooks
from paceline.split.leaves import WithValues, accumulation_hooks
from paceline.split.rebinding import Slot
from paceline.split.shards import to_local, wrap_like
from paceline.utils.torch_private import own_parameters


class OuterParameter:
    """Puts a gathered copy into the model between `gather` and `release`. `on_backward` runs when it gets a gradient.

    Attributes:
        gradient: This rank's gradient of the whole parameter, until `reduce`.
    """

    def __init__(self, slot: Slot, mesh: DeviceMesh, collectives: Collectives, on_backward: Callable[[], None]) -> None:
        self.slot = slot
        self._collectives = collectives
        self._on_backward = on_backward
        self.gradient: Tensor | None = None
        whole = slot.parameter
        self._tensor_layout = (whole.device_mesh, whole.placements) if isinstance(whole, DTensor) else None
        self._rows, *self._row_shape = to_local(whole).shape
        self._rows_per_rank = -(-self._rows // collectives.size)
        holder = nn.Identity()
        holder.register_parameter("value", whole)
        fully_shard(holder, mesh=mesh)  # only to get the layout of the blocks' parameters
        self._sharded = slot.parameter = holder.get_parameter("value")
        self._guards: list[WriteGuard] = []
        forbid_direct_use(slot.name, self._sharded)

    def gather(self) -> None:
        """Replace the shard in the model by the whole parameter."""
        with torch.inference_mode(False):
            local = to_local(self._sharded)
            padded = local.new_empty(self._collectives.size, self._rows_per_rank, *self._row_shape)
            padded[self._collectives.index, : len(local)] = local
            self._collectives.all_gather(padded)
            whole = padded.flatten(0, 1)[: self._rows]
            # With one tensor for both uses of a tied weight, autograd would sum their gradients into a third.
            for module, key in self.slot.owners:
                copy = cast(dict[str, Tensor], own_parameters(module))[key] = self._wrap(self._differentiable(whole))
                self._guards.append(WriteGuard(self.slot.name, copy))

    def release(self) -> None:
        """Put the shard back. The copy lives on until the operations that have saved it are differentiated."""
        guards = self._guards
        self._guards = []
        self.slot.parameter = self._sharded
        for guard in guards:
            guard.check()

    def reduce(self) -> None:
        """Add the weighted mean of the ranks' gradients to the shard's gradient."""
        local = to_local(self._sharded)
        whole = self.gradient
        self.gradient = None
        rows = self._rows_per_rank * self._collectives.size
        if whole is None:
            whole = local.new_zeros(rows, *self._row_shape)
        else:
            whole = to_local(run_hooks(self._sharded, self._wrap(whole)))
        if len(whole) < rows:
            whole = torch.cat([whole, whole.new_zeros(rows - self._rows, *self._row_shape)])
        own = local.new_empty(self._rows_per_rank, *self._row_shape)
        self._collectives.reduce_scatter(own, whole.contiguous())
        if self._sharded.grad is None:
            self._sharded.grad = wrap_like(self._sharded, own[: len(local)])
        else:
            to_local(self._sharded.grad).add_(own[: len(local)])
        for hook in accumulation_hooks(self._sharded):
            hook(self._sharded)

    def _differentiable(self, whole: Tensor) -> Tensor:
        if not self._sharded.requires_grad:
            return whole
        # This leaf has no memory, because a graph keeps its leaves alive.
        leaf = whole.new_zeros(()).expand(whole.shape).requires_grad_()
        leaf.register_post_accumulate_grad_hook(self._take_gradient)
        return WithValues.apply(leaf, whole.detach)

    def _wrap(self, local: Tensor) -> Tensor:
        return DTensor.from_local(local, *self._tensor_layout) if self._tensor_layout else local

    def _take_gradient(self, leaf: Tensor) -> None:
        gradient = dense_gradient(leaf)
        leaf.grad = None
        self.gradient = gradient if self.gradient is None else self.gradient.add_(gradient)
        self._on_backward()
