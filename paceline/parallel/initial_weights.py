"""Give all ranks of a worker the leader's initial weights before the model is split."""

from __future__ import annotations

import itertools

import torch
from torch import Tensor, nn

from paceline.errors import ModelError
from paceline.model.spec import ModelSpec, difference
from paceline.model.tensor_bytes import as_bytes, from_bytes
from paceline.model.tensor_hashes import digest_of
from paceline.parallel.mesh import RankMesh


def equalize(model: nn.Module, spec: ModelSpec, mesh: RankMesh) -> None:
    """Copy the tensors that differ from the leader. Equal ones are only read, so mapped files stay shared.

    Raises ModelError if the ranks have built different models, or if a tensor has no values.
    """
    specs = mesh.all_gather("prepare()", spec, ModelSpec)
    for rank, other in enumerate(specs):
        if found := difference(specs[0], other):
            what = f"the model on rank {rank} of this worker differs from that on its rank 0: {found}"
            raise ModelError(what, "build the same model and optimizer in every process")
    named = itertools.chain(model.named_parameters(), model.named_buffers())
    tensors: dict[str, Tensor] = {name: each for name, each in named if each.layout is torch.strided}
    if name := next((name for name, tensor in tensors.items() if tensor.is_meta), None):
        raise ModelError(
            f"{name} is on the meta device, so it has no values",
            "build the model under `with paceline.file_backed_parameters():` instead, or fill it from a mapped file "
            "before creating the optimizer: model.load_state_dict(torch.load(path, mmap=True), assign=True)",
        )
    rows = mesh.all_gather("prepare()", {name: (each.nbytes, digest_of(each)) for name, each in tensors.items()})
    for name, (size, digest) in rows[0].items():
        sizes, digests = zip(*(row.get(name, (None, None)) for row in rows), strict=True)
        if set(sizes) == {size} and set(digests) != {digest}:  # a cache may have another size on each rank
            tensor = tensors[name].detach()
            raw = from_bytes(as_bytes(tensor), torch.uint8, (size,))
            mesh.broadcast_bytes(raw)
            tensor.copy_(raw.view(tensor.dtype).view(tensor.shape))
