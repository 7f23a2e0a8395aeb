"""Clip a split model's gradients at once, as PyTorch does, if the run has only one worker.

A split model's parameters are spread over the *ranks* of a worker, and a *shard* stands for one parameter. The base
class in `clipping.py` measures one norm over all ranks, but leaves the clipping to `optimizer.step()`, where several
workers average their gradients. One worker has no average to wait for, so `preparation.py` has `ImmediateClipper` serve
`clip_grad_norm_` and its relatives. All ranks must make each call.
"""

from typing import Any

from torch import Tensor

from paceline.split.loop.clipping import SplitClipper, scale_shards


class ImmediateClipper(SplitClipper):
    """Changes `.grad` in the clipping call itself. The inherited `_split` is the model, and its `mesh` the ranks."""

    def by_norm(self, parameters: Any, max_norm: float, norm_type: float) -> Tensor:
        """Serve `clip_grad_norm_`."""
        shards, norm = self._shards_and_norm(parameters, norm_type)
        scale_shards(shards, max_norm, norm)
        return norm.to(self._split.mesh.device)

    def by_value(self, parameters: Any, clip_value: float) -> None:
        """Serve `clip_grad_value_`."""
        self.clamp(parameters, clip_value)

    def by_given_norm(self, parameters: list[Tensor], max_norm: float, total_norm: Tensor) -> None:
        """Serve `clip_grads_with_norm_`."""
        self.scale(parameters, max_norm, self._agree_on_norm(total_norm))
