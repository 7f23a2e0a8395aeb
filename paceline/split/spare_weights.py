"""A rank's copies of weights that another pipeline stage holds, so that equal weights need not cross the network."""

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from paceline.errors import SaveError
from paceline.model import scratch
from paceline.model.tensor_hashes import digest_of
from paceline.split.mesh import RankMesh
from paceline.split.shards import TensorShard
from paceline.utils.log import notice


class SpareWeights:
    """Whole tensors by name. They may be out of date, so `compare` hashes them before they replace a transfer.

    Between hosts they stay for the whole run, in files that the kernel can evict. On one host they stay in memory, and
    only until `release`.
    """

    def __init__(self, mesh: RankMesh) -> None:
        self._mesh = mesh
        self._tensors: dict[str, Tensor] = {}

    @property
    def are_lasting(self) -> bool:
        """Whether every rank has a copy of every parameter for the whole run."""
        return self._mesh.spans_hosts

    def keep(self, tensors: Mapping[str, Tensor]) -> None:
        """Keep tensors that this rank no longer uses. Those for which the temporary folder lacks room stay in RAM."""
        self._tensors |= tensors
        for name, tensor in scratch.without_files(tensors).items() if self.are_lasting else ():
            try:
                self._tensors[name] = scratch.evict(scratch.empty(tensor.shape, tensor.dtype).copy_(tensor))
            except SaveError:
                notice("the temporary folder is full, so other stages' weights stay in memory; set TMPDIR to a disk")
                self._tensors[name] = tensor.cpu()

    def copy(self, name: str, dtype: torch.dtype, device: torch.device | str) -> Tensor:
        """Return a copy in ordinary memory."""
        with torch.inference_mode(False):
            copied = self._tensors[name].to(device, dtype, copy=True)
        scratch.evict(self._tensors[name])
        return copied

    def view(self, name: str) -> Tensor:
        """Return the spare itself, with a version counter of its own."""
        return self._tensors[name].data

    def equals(self, name: str, value: Tensor) -> bool:
        """Return whether this rank has a current spare of a tensor that it holds."""
        return name in self and self._digest(name, value, False) == digest_of(value)

    def on_leader(self, call: str, shards: Sequence[TensorShard]) -> set[TensorShard]:
        """Return those of other ranks' tensors whose current values the leader has. All ranks call this."""
        holders = self.compare(call, [(each.name, each.value, each.holders[0]) for each in shards], [0])
        return {shard for shard, ranks in zip(shards, holders, strict=True) if 0 in ranks}

    def compare(
        self, call: str, tensors: Sequence[tuple[str, Tensor, int]], among: Sequence[int] = ()
    ) -> list[set[int]]:
        """Return for each tensor the ranks that have its current values. All ranks call this.

        Args:
            call: Identifies the call.
            tensors: Each one's name, this rank's version, which may be empty, and the rank that holds it.
            among: The ranks whose spares count, by default all.
        """
        rank = self._mesh.rank
        own = [
            self._digest(name, value, holder == rank) if not among or rank in (holder, *among) else ""
            for name, value, holder in tensors
        ]
        by_tensor = zip(*self._mesh.all_gather(call, own), strict=True)
        return [
            {rank for rank, digest in enumerate(digests) if digest == digests[holder]}
            for digests, (_, _, holder) in zip(by_tensor, tensors, strict=True)
        ]

    def release(self) -> None:
        """Free the copies, unless they are lasting."""
        if not self.are_lasting:
            self._tensors.clear()

    def __contains__(self, name: str) -> bool:
        return name in self._tensors

    def _digest(self, name: str, value: Tensor, is_held: bool) -> str:
        return digest_of(value) if is_held else self.digest(name, value.dtype)

    def digest(self, name: str, dtype: torch.dtype) -> str:
        """Return the hash of a spare in this dtype, or an empty string if there is none."""
        if (spare := self._tensors.get(name)) is None:
            return ""
        digest = digest_of(spare.to(dtype))
        scratch.evict(spare)
        return digest
