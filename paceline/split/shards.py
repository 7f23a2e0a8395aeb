"""One rank's shard of a tensor, and collectives that address the whole tensor whatever the split."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from functools import cached_property
from math import prod

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from paceline.errors import ModelError
from paceline.model import scratch
from paceline.model.replica.cpu import check_buffer
from paceline.model.spec import BufferSpec
from paceline.model.tensor_bytes import dtype_name, flat
from paceline.split.link_mesh import LinkMesh
from paceline.split.mesh import RankMesh
from paceline.split.region import Region
from paceline.utils.log import TransferProgress
from paceline.utils.torch_private import local_shard_of

CHUNK_BYTES = 4 << 20
NEW_MODEL = "load model.state_dict() into a new model, and change that one"


def to_local(tensor: Tensor) -> Tensor:
    """Return this rank's elements as a plain, detached tensor that shares their memory."""
    return Tensor.detach(local_shard_of(tensor) if isinstance(tensor, DTensor) else tensor)


def wrap_like(like: Tensor, local: Tensor) -> Tensor:
    """Undo `to_local` for a tensor that is laid out as `like`."""
    if not isinstance(like, DTensor):
        return local
    return DTensor.from_local(local, like.device_mesh, like.placements, shape=like.shape, stride=like.stride())


@dataclass(eq=False)
class TensorShard:
    """A tensor of the whole model. Every rank has this object, even a rank that holds none of the elements.

    Attributes:
        name: The first name in the whole model.
        shape: The shape of the whole tensor.
        regions: The elements of each rank, or None. Two regions are either equal or disjoint.
    """

    name: str
    shape: tuple[int, ...]
    dtype: torch.dtype
    regions: tuple[Region | None, ...]
    mesh: RankMesh

    @property
    def value(self) -> Tensor:
        """The local elements, as a plain tensor that may be written in place. Meaningless unless `is_held`."""
        raise NotImplementedError

    @property
    def numel(self) -> int:
        """The size of the whole tensor."""
        return prod(self.shape)

    @property
    def nbytes(self) -> int:
        return self.numel * self.dtype.itemsize

    @property
    def is_frozen(self) -> bool:
        """True for a parameter that gets no gradients."""
        return False

    @property
    def region(self) -> Region | None:
        return self.regions[self.mesh.rank]

    @property
    def is_held(self) -> bool:
        return self.regions[self.mesh.rank] is not None

    @cached_property
    def holders(self) -> list[int]:
        """The ranks that have a region."""
        return [rank for rank, region in enumerate(self.regions) if region is not None]

    @cached_property
    def primaries(self) -> list[int]:
        """The first holder of each region. Together they have each element exactly once."""
        return [rank for rank in self.holders if self.regions.index(self.regions[rank]) == rank]

    @property
    def is_primary(self) -> bool:
        return self.mesh.rank in self.primaries

    @property
    def is_split(self) -> bool:
        """True if the holders have only a part each. All ranks agree on this."""
        return len(self.primaries) > 1

    @property
    def is_replicated(self) -> bool:
        """True if every rank has all elements."""
        return len(self.holders) == self.mesh.size and not self.is_split

    def move(self, regions: tuple[Region | None, ...]) -> None:
        """Record that other ranks now hold the elements."""
        self.regions = regions
        for cached in ("holders", "primaries"):
            vars(self).pop(cached, None)

    def chunks(self) -> Iterator[tuple[int, int]]:
        """Yield flat ranges that cover the whole tensor and are small enough to copy."""
        size = CHUNK_BYTES // self.dtype.itemsize
        return ((start, min(start + size, self.numel)) for start in range(0, self.numel, size))

    def gather(
        self, local: Tensor | None, start: int, stop: int, to: int = 0, dtype: torch.dtype | None = None
    ) -> Tensor | None:
        """Return a CPU copy of `whole.flatten()[start:stop]` on rank `to`, and None elsewhere. All ranks call this.

        `local` is shaped like `value`, as gradients and optimizer state are. None counts as zeros.
        """
        mesh = self.mesh
        dtype = dtype or self.dtype
        result = torch.empty(stop - start, dtype=dtype, device="cpu") if mesh.rank == to else None
        for rank, region, span in self._overlaps(self.primaries, start, stop, to):
            if rank == mesh.rank and local is not None:
                part = flat(to_local(local))[span].to(mesh.device, dtype)
            else:
                part = torch.zeros(span.stop - span.start, dtype=dtype, device=mesh.device)
            self._transfer(part, rank, to)
            if result is not None:
                result[region.positions(start, stop)] = part.cpu()
        return result

    def scatter(self, local: Tensor | None, start: int, stop: int, values: Tensor | None, source: int = 0) -> None:
        """Write `values`, a flat range of the whole tensor on rank `source`, into `local` on every holder.

        All ranks call this. Only holders need `local`. Its dtype must be that of `values`.
        """
        mesh = self.mesh
        for rank, region, span in self._overlaps(self.holders, start, stop, source):
            if mesh.rank == source:
                assert values is not None
                part = flat(values)[region.positions(start, stop)].to(mesh.device)
            else:
                assert local is not None
                part = torch.empty(span.stop - span.start, dtype=local.dtype, device=mesh.device)
            self._transfer(part, source, rank)
            if rank == mesh.rank:
                assert local is not None
                target = to_local(local)
                dense = target.contiguous()
                dense.view(-1)[span].copy_(part)
                if dense is not target:
                    target.copy_(dense)

    def load(self, whole: Tensor) -> None:
        """Copy this rank's elements from a whole tensor, and in a solo call those of the others too."""
        self.mesh.backlog.drain()
        plain = whole.clone() if hasattr(whole, "to_local") else whole
        meetings = self.mesh.meetings
        # In the loop, a guarded load is a brief swap for sampling, and the steps compare the replicas in any case.
        if self.is_replicated and meetings.is_training:
            self._copy_own_part(plain)
        else:
            meetings.run("loading weights", lambda: self._load(plain))

    def maybe_solo[Result](self, name: str, function: Callable[[], Result]) -> Result:
        """Call a function that reads or writes the whole tensor. A replicated one needs no other rank in any case."""
        return function() if self.is_replicated else self.mesh.meetings.run(name, function)

    def read_solo(self) -> Tensor:
        """Return the whole tensor in a solo call. The caller must not change it."""
        assert isinstance(self.mesh, LinkMesh)
        return self.mesh.lending.read(self)

    def write_solo(self, whole: Tensor) -> None:
        """Send new values to the tensor's other holders in a solo call."""
        assert isinstance(self.mesh, LinkMesh)
        self.mesh.lending.write(self, whole)

    def _load(self, whole: Tensor) -> None:
        if self.mesh.meetings.is_solo:
            self.write_solo(whole)
        elif not self.is_replicated:
            self.mesh.meetings.before_write()
        self._copy_own_part(whole)

    def _copy_own_part(self, whole: Tensor) -> None:
        if self.region is not None:
            self.value.copy_(self.region.take(whole.detach()))

    def _overlaps(self, ranks: list[int], start: int, stop: int, root: int) -> Iterator[tuple[int, Region, slice]]:
        """Yield the transfers between `root` and `ranks` in which this rank takes part."""
        for rank in ranks:
            region = self.regions[rank]
            if region is not None and self.mesh.rank in (rank, root):
                span = region.local_range(start, stop)
                if span.start < span.stop:
                    yield rank, region, span

    def _transfer(self, part: Tensor, sender: int, receiver: int) -> None:
        if sender == receiver:
            return
        raw = part.as_strided(part.shape, (1,)).view(torch.uint8)  # backends support only some dtypes
        if self.mesh.rank == sender:
            self.mesh.send(raw, receiver)
        else:
            self.mesh.receive(raw, sender)


@dataclass(eq=False)
class ParameterShard(TensorShard):
    """A parameter.

    Attributes:
        parameter: The object that the model computes with: a DTensor, or a plain and maybe empty tensor.
        handle: The object that the script and its optimizers hold. Unless it is `parameter`, it is a `WholeParameter`.
    """

    parameter: nn.Parameter
    handle: nn.Parameter

    @property
    def value(self) -> Tensor:
        return to_local(self.parameter)

    @property
    def is_frozen(self) -> bool:
        return not self.parameter.requires_grad

    @property
    def gradient(self) -> Tensor | None:
        """The local elements of `.grad`, as a plain tensor that may be written in place or assigned."""
        gradient = self.parameter.grad
        return None if gradient is None or not self.is_held else to_local(gradient)

    @gradient.setter
    def gradient(self, local: Tensor | None) -> None:
        self.parameter.grad = None if local is None or not self.is_held else self.wrap(local)

    @property
    def has_gradient(self) -> bool:
        return self.parameter.grad is not None and self.is_held

    def wrap(self, local: Tensor) -> Tensor:
        """Give a tensor shaped like `value` the type of `parameter`, as gradients and optimizer state need."""
        return wrap_like(self.parameter, local)


@dataclass(eq=False)
class BufferShard(TensorShard):
    """A persistent buffer, which each holder has whole."""

    module: nn.Module

    @property
    def tensor(self) -> Tensor:
        """The module's buffer, which a forward pass may replace. Raises ModelError if it is gone or resized."""
        buffer = getattr(self.module, self.name.rpartition(".")[2], None)
        if buffer is None:
            raise ModelError(f"buffer {self.name} was removed after the model was split", NEW_MODEL)
        check_buffer(buffer, BufferSpec(self.name, tuple(self.shape), dtype_name(buffer.dtype)))
        return buffer

    @property
    def value(self) -> Tensor:
        return to_local(self.tensor)


def local_gradients(shards: Iterable[ParameterShard]) -> dict[ParameterShard, Tensor]:
    """Return the `gradient` of each shard that has one. An ordinary `.grad` is returned itself, without a view."""
    return {
        shard: gradient if type(gradient) is Tensor and not gradient.requires_grad else to_local(gradient)
        for shard in shards
        if (gradient := shard.parameter.grad) is not None and shard.regions[shard.mesh.rank] is not None
    }


def state_shard(shard: TensorShard, dtype: torch.dtype, shape: tuple[int, ...]) -> TensorShard:
    """State is split like its parameter. That of an unsplit parameter may have any shape, as in Adafactor."""
    like = TensorShard(shard.name, shard.shape, dtype, shard.regions, shard.mesh)
    if like.is_split:
        return like
    return replace(like, shape=shape, regions=tuple(region and Region.whole(shape) for region in shard.regions))


def gather_into(
    shard: TensorShard, local: Tensor | None, whole: Tensor | None, progress: TransferProgress | None = None
) -> None:
    """Fill the leader's `whole` from the ranks' `local` parts, one chunk at a time."""
    for start, stop in shard.chunks():
        values = shard.gather(local, start, stop)
        if progress is not None:
            progress.advance((stop - start) * shard.dtype.itemsize)
        if whole is not None and values is not None:
            whole.detach().view(-1)[start:stop] = values
            scratch.evict(whole)


def scatter_from(shard: TensorShard, local: Tensor, whole: Tensor | None) -> None:
    """Fill the ranks' `local` parts from the leader's `whole`, one chunk at a time."""
    values = None if whole is None else whole.detach().reshape(-1)
    for start, stop in shard.chunks():
        shard.scatter(local, start, stop, None if values is None else values[start:stop])
        if values is not None:
            scratch.evict(values)
