"""The elements of one whole tensor, spread over the ranks like those of a parameter."""

import copy
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from paceline.errors import ModelError
from paceline.model.tensor_hashes import digest_of
from paceline.split.link_mesh import LinkMesh
from paceline.split.mesh import RankMesh
from paceline.split.shards import ParameterShard, TensorShard, to_local
from paceline.split.whole.scope import is_using_shards

WHOLE_BLOCK = "`with worker.whole_parameters():`"


class SplitValues:
    """A weight, a gradient or a copy of one. All ranks must call the methods that communicate.

    Attributes:
        name: What messages call it.
        layout: Says which ranks hold which elements.
        tensor: This rank's elements, plain or as a DTensor. It is unused on a rank that holds none.
    """

    def __init__(self, name: str, layout: TensorShard, tensor: Tensor | None) -> None:
        self.name = name
        self.layout = layout
        self.tensor = tensor
        self.on_write: Callable[[], None] = lambda: None
        self.is_gradient = False

    @property
    def local(self) -> Tensor | None:
        return to_local(self.tensor) if self.tensor is not None and self.layout.is_held else None

    def detach(self) -> None:
        """Continue on a copy of the elements, which the model no longer changes or moves."""
        self.tensor = None if (local := self.local) is None else local.clone()
        self.layout = copy.copy(self.layout)

    def gather(self) -> Tensor:
        """Return a contiguous copy of the whole tensor on this rank's device."""
        layout = self.layout
        local = self.local
        mesh = self.layout.mesh
        if layout.is_replicated or is_using_shards():
            if local is None or layout.is_split:
                what = f"{self.name} is used inside a pipeline stage that does not hold all of it"
                raise ModelError(what, "clone it before the model's call, or compute that term in the loop")
            return local.clone(memory_format=torch.contiguous_format)
        if mesh.meetings.is_solo:
            values = self._own_shard().read_solo() if local is None else local
            return values.to(mesh.device, copy=True, memory_format=torch.contiguous_format)
        mesh.check_in(f"reading {self.name}")
        with torch.inference_mode(False), torch.no_grad():  # Gloo's threads cannot write to inference tensors.
            whole = torch.empty(layout.shape, dtype=layout.dtype, device=mesh.device)
            for rank in layout.primaries:
                region = layout.regions[rank]
                assert region is not None
                part = torch.empty(region.local_shape, dtype=layout.dtype, device=mesh.device)
                if rank == mesh.rank and local is not None:
                    part.copy_(local)
                _broadcast(part, mesh, rank)
                region.put(whole, part)
        return whole

    def store(self, whole: Tensor) -> None:
        """Keep this rank's elements of a whole tensor. Only a solo call sends the others theirs."""
        if self.layout.mesh.meetings.is_solo and not (self.layout.is_held or is_using_shards()):
            self._own_shard().write_solo(whole)
        if (local := self.local) is not None and self.layout.region is not None:
            local.copy_(self.layout.region.take(whole.detach()))
            self.mark_written()

    def _own_shard(self) -> ParameterShard:
        """Return the parameter that has these values. Other machines cannot find a gradient or a copy by its name."""
        layout = self.layout
        assert isinstance(layout.mesh, LinkMesh)
        if not (isinstance(layout, ParameterShard) and self.tensor is layout.parameter):
            raise layout.mesh.meetings.needs_others(f"this use of {self.name}")
        return layout

    def mark_written(self) -> None:
        """Let autograd and the exchange notice a write to `local`."""
        self.on_write()
        if self.tensor is not None and not self.tensor.is_inference():
            torch.autograd.graph.increment_version(self.tensor)

    def check_same_operands(self, operands: list[Any]) -> None:
        """Raise ModelError unless the ranks that share this tensor write the same values to it."""
        if not operands or not shares_tensors(self.layout.mesh):
            return
        own = [digest_of(each.detach().to_dense()) if isinstance(each, Tensor) else repr(each) for each in operands]
        if any(other != own for other in self.layout.mesh.all_gather(f"writing {self.name}", own)):
            raise ModelError(
                f"the ranks of a worker write different values to {self.name}; each fsdp rank has its own batch and "
                "random numbers",
                "draw noise with torch.randn_like(parameter), combine batch statistics with worker.all_gather, or "
                f"write inside {WHOLE_BLOCK}, where the first rank's values count",
            )


def shares_tensors(mesh: RankMesh) -> bool:
    """Return whether several ranks write to one tensor here. In a pipeline alone, its stage does."""
    return mesh.size > mesh.parallel.pipeline and not is_using_shards()


def copy_from_rank(tensor: Tensor, mesh: RankMesh, source: int = 0) -> None:
    """Overwrite a tensor with that of rank `source`."""
    with torch.inference_mode(False), torch.no_grad():
        staged = torch.empty(tensor.shape, dtype=tensor.dtype, device=mesh.device).copy_(tensor)
    _broadcast(staged, mesh, source)
    tensor.detach().copy_(staged)


def _broadcast(staged: Tensor, mesh: RankMesh, source: int) -> None:
    if staged.numel():
        mesh.broadcast_bytes(staged.view(-1).view(torch.uint8), source)
