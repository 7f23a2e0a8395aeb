"""The collectives of the FSDP ranks. They weight each rank's gradients, and detect ranks that have diverged."""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from paceline.errors import ScriptError
from paceline.model.tensor_bytes import flat
from paceline.model.tensor_hashes import digest_of
from paceline.split.mesh import diverged_error
from paceline.split.torch_mesh import TorchMesh

SAME_BLOCKS = (
    "all fsdp ranks must call the same blocks, but each has its own batch and random numbers. If the model skips whole "
    "layers at random (LayerDrop, stochastic depth), set `layerdrop` to 0, draw the decision from a generator that has "
    "one seed on all ranks, or name the module that loops over the layers in parallel.blocks. Put a decoding loop of "
    "your own in a method called `generate`"
)

_Request = tuple[str, list[int]]


class Collectives:
    """Connects the ranks that differ only along the "fsdp" dimension. `weight` returns this rank's batch weight.

    Call `announce` or `agree` before a data collective, because mismatched ones hang or mix unrelated tensors.
    """

    def __init__(self, mesh: TorchMesh, weight: Callable[[], float]) -> None:
        self.size = mesh.parallel.fsdp
        self.index = mesh.index("fsdp")
        self.device = mesh.device
        self._stage = mesh.stage
        self._weight = weight
        self._group = mesh.group("fsdp")
        self._ranks = mesh.ranks("fsdp")
        self._others = [index for index in range(self.size) if index != self.index]
        self._own_weight = 1.0
        self._shares = [1 / self.size] * self.size
        self.is_generating = False
        self._is_serving = False

    def announce(self, call: str, parts: Sequence[int] = ()) -> None:
        """Raise ScriptError on all ranks unless they are all at `call`, or have finished generating and serve it.

        `parts` tells a serving rank what the call gathers.
        """
        if self._is_serving:
            return
        if self.is_generating:
            self._next_request((call, list(parts)))
        else:
            self._meet(call, None)

    @contextlib.contextmanager
    def generating(self, serve: Callable[[str, list[int]], None]) -> Iterator[None]:
        """Let the ranks leave this block after different numbers of forward passes.

        A rank that has finished calls `serve` with each announcement of the others, to send them its shards.
        """
        self.is_generating = True
        try:
            yield
            self._is_serving = True
            while (request := self._next_request(None)) is not None:
                serve(*request)
        finally:
            self.is_generating = self._is_serving = False

    def _next_request(self, own: _Request | None) -> _Request | None:
        """Return what the ranks that still generate are about to gather, or None if all have finished."""
        rows = self._stage.all_gather("generate()", own, _Request | None)
        active = [(rank, row) for rank, row in enumerate(rows) if row is not None]
        for rank, row in active:
            if row != active[0][1]:
                raise ScriptError(diverged_error({active[0][0]: active[0][1][0], rank: row[0]}).what, SAME_BLOCKS)
        return active[0][1] if active else None

    def _meet(self, call: str, value: Any) -> list[Any]:
        try:
            return self._stage.all_gather(call, value)
        except ScriptError as error:
            if "block " not in error.what:
                raise
            raise ScriptError(error.what, SAME_BLOCKS) from None

    def read_weight(self) -> None:
        """Record this rank's weight in the current backward pass."""
        self._own_weight = float(self._weight())

    def agree(self, call: str, has_gradient: Sequence[bool]) -> list[bool]:
        """Exchange the weights for the next reductions, and return which parameters have a gradient on any rank."""
        rows = self._meet(call, (self._own_weight, has_gradient))
        weights, marks = zip(*(rows[rank % len(rows)] for rank in self._ranks), strict=True)
        total = sum(weights)
        self._shares = [weight / total if total else 1 / self.size for weight in weights]
        return [any(column) for column in zip(*marks, strict=True)]

    def all_gather(self, whole: Tensor, async_op: bool = False) -> dist.Work | None:
        """Fill the other ranks' equal parts of the contiguous tensor `whole`, in place."""
        parts = whole.view(self.size, -1).unbind()
        if not whole.is_cpu:
            return dist.all_gather_into_tensor(whole.view(-1), parts[self.index], self._group, async_op)
        self._swap([parts[self.index]] * len(self._others), [parts[index] for index in self._others])
        return None

    def reduce_scatter(self, own: Tensor, whole: Tensor) -> None:
        """Write this rank's part of the weighted mean of `whole` to `own`. This may overwrite `whole`."""
        total = own.view(-1).to(torch.promote_types(own.dtype, torch.float32))
        if whole.is_cpu:
            parts = whole.view(self.size, -1).unbind()
            received = [own.view(-1), *(torch.empty_like(parts[0]) for _ in self._others[1:])]
            self._swap([parts[index] for index in self._others], received)
            self._weigh(total.copy_(received[0]), self._others[0])
            for index, part in zip([*self._others[1:], self.index], [*received[1:], parts[self.index]], strict=True):
                if self._shares[index]:
                    total.add_(part, alpha=self._shares[index])
        else:
            dist.reduce_scatter_tensor(
                total, self._weigh(whole.view(-1).to(total.dtype), self.index), group=self._group
            )
        own.view(-1).copy_(total)

    def average(self, tensor: Tensor) -> None:
        """Replace `tensor` by its weighted mean."""
        total = self._weigh(tensor.to(torch.promote_types(tensor.dtype, torch.float32)).contiguous(), self.index)
        dist.all_reduce(total, group=self._group)
        tensor.copy_(total)

    def unify_buffers(self, buffers: Sequence[Tensor]) -> None:
        """Average the floating-point buffers that differ. Counters come from the rank with the largest weight."""
        rows = self._stage.all_gather("the averaging of buffers", [digest_of(each) for each in buffers])
        for buffer, *digests in zip(buffers, *(rows[rank % len(rows)] for rank in self._ranks), strict=True):
            if len(set(digests)) == 1:
                continue
            if buffer.is_floating_point() or buffer.is_complex():
                self.average(buffer)
            else:
                raw = flat(buffer).clone().view(torch.uint8)
                dist.broadcast(raw, self._ranks[self._shares.index(max(self._shares))], self._group)
                buffer.copy_(raw.view(buffer.dtype).view(buffer.shape))

    def _weigh(self, tensor: Tensor, index: int) -> Tensor:
        share = self._shares[index]
        return tensor.mul_(share) if share else tensor.zero_()  # a mean over no tokens is NaN

    def _swap(self, outgoing: Sequence[Tensor], incoming: Sequence[Tensor]) -> None:
        """Exchange one tensor with each other rank. Gloo's own collectives would copy the whole tensor first."""
        peers = [self._ranks[index] for index in self._others]
        works = [dist.irecv(part, peer, self._group) for part, peer in zip(incoming, peers, strict=True)]
        works += [dist.isend(part, peer, self._group) for part, peer in zip(outgoing, peers, strict=True)]
        for work in filter(None, works):
            work.wait()
