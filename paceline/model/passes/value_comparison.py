"""Compare many tensors with their copies, without waiting for the device once for each."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from operator import attrgetter

import torch
from torch import Tensor

from paceline.model.tensor_bytes import flat, same_bytes
from paceline.utils.torch_private import flatten_dense_tensors

CHUNK_BYTES = 16 << 20
"""Tensors are joined up to this size, so that one kernel compares many."""

CPU_CHUNK_BYTES = 256 << 10
"""On the CPU, joining larger tensors takes longer than comparing them one by one."""

Chunk = tuple[list[Tensor], list[Tensor]]
"""Tensors of one dtype and device, and their copies."""

_form = attrgetter("shape", "dtype", "device")


class ValueComparison:
    """Compares dense tensors bytewise with their copies. It thus sees writes through `.data`, and NaN equals itself.

    >>> tensors = [torch.zeros(2), torch.tensor([float("nan")])]
    >>> comparison = ValueComparison((each, each.clone()) for each in tensors)
    >>> tensors[0].data[1] = 1
    >>> comparison.changed()
    [tensor([0., 1.])]
    """

    def __init__(self, pairs: Iterable[tuple[Tensor, Tensor]]) -> None:
        self._chunks: list[Chunk] = []
        groups = defaultdict(list)
        for tensor, copied in pairs:
            groups[copied.dtype, copied.device].append((tensor, copied))
        for group in groups.values():
            free_bytes = -1
            for tensor, copied in group:
                if copied.nbytes > free_bytes:
                    self._chunks.append(([], []))
                    free_bytes = CPU_CHUNK_BYTES if copied.is_cpu else CHUNK_BYTES
                tensors, copies = self._chunks[-1]
                tensors.append(tensor)
                copies.append(copied)
                free_bytes -= copied.nbytes

    def has_changes(self) -> bool:
        """Return whether any tensor differs from its copy. It waits once for each device."""
        return bool(_differing(self._chunks))

    def changed(self) -> list[Tensor]:
        """Return the tensors that differ from their copies. If there are any, it waits a second time."""
        suspects = [pair for chunk in _differing(self._chunks) for pair in zip(*chunk, strict=True)]
        return [tensor for (tensor,), _ in _differing([([tensor], [copied]) for tensor, copied in suspects])]


@torch.no_grad()
def _differing(chunks: Sequence[Chunk]) -> list[Chunk]:
    differs: dict[int, bool] = {}
    flags_by_device: defaultdict[torch.device, dict[int, Tensor]] = defaultdict(dict)
    for index, (tensors, copies) in enumerate(chunks):
        if list(map(_form, tensors)) != list(map(_form, copies)):
            differs[index] = True
        elif copies[0].is_cpu:
            differs[index] = not same_bytes(_joined_bytes(tensors), _joined_bytes(copies))
        else:
            flags_by_device[copies[0].device][index] = _joined_bytes(tensors).ne(_joined_bytes(copies)).any()
    for flags in flags_by_device.values():
        differs.update(zip(flags, torch.stack(list(flags.values())).tolist(), strict=True))
    return [chunk for index, chunk in enumerate(chunks) if differs[index]]


def _joined_bytes(tensors: list[Tensor]) -> Tensor:
    values = flat(flatten_dense_tensors(tensors))
    # With fewer than two elements, any stride counts as contiguous.
    return values.as_strided(values.shape, (1,)).view(torch.uint8)
