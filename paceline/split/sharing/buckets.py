"""Group gradients into buckets, and turn each bucket into one message."""

import functools
from collections.abc import Iterable, Mapping, Sequence

import msgspec
import torch
from torch import Tensor

from paceline.codecs import parse, sums
from paceline.model.tensor_bytes import Bytes, as_bytes, dtype_name, dtype_of, from_bytes
from paceline.split.sharing.messages import LENGTH_BYTES

MAX_LINK_BUCKET_BYTES = 2**25
"""A bucket of `LinkSum` ends at this size at the latest, which limits the memory for joining its tensors."""

EARLY_BYTES = 64 << 10
"""A backward pass sends buckets of at least this size."""

BUCKET_ENDS = tuple(end / 64 for end in (1, 2, 4, 8, 16, 24, 32, 40, 47, 52, 56, 59, 61, 62, 63, 64))
"""The shares of all gradient bytes at which a bucket ends. Each bucket waits for the device once, so there are few.
The first ones are small so that the link starts early, and the last ones so that little remains after the pass."""

_parse_codec = functools.lru_cache(16)(parse)
"""Every message names its codec."""


class BucketSchedule:
    """Decides where the buckets end, while the gradients of `tensors` arise in any order."""

    def __init__(self, tensors: Iterable[Tensor], min_bytes: int) -> None:
        total_bytes = sum([each.numel() * each.itemsize for each in tensors])
        self._ends = [share * total_bytes for share in BUCKET_ENDS]
        self._min_bytes = min_bytes
        self._seen_bytes = 0
        self._end = self._next_end()

    def ends_bucket(self, gradient: Tensor) -> bool:
        """Count a gradient, and return whether it is the last of its bucket."""
        self._seen_bytes += gradient.numel() * gradient.itemsize
        if self._seen_bytes < self._end:
            return False
        self._end = self._next_end()
        return True

    def _next_end(self) -> float:
        planned = [end for end in self._ends if end >= self._seen_bytes + self._min_bytes]
        return min([*planned, self._seen_bytes + MAX_LINK_BUCKET_BYTES])


def by_dtype_and_device(tensors: Mapping[int, Tensor]) -> Iterable[dict[int, Tensor]]:
    groups: dict[object, dict[int, Tensor]] = {}
    for index, tensor in tensors.items():
        groups.setdefault((tensor.dtype, tensor.device), {})[index] = tensor
    return groups.values()


class Contents(msgspec.Struct, array_like=True):
    """Describes a bucket's message: the tensors' dtype, their leaves, their lengths, and the codec of the values."""

    dtype: str
    indices: list[int]
    lengths: list[int]
    codec: str = "none"


class BucketCoder:
    """Turns one machine's buckets into messages. This base class sends them exactly.

    A sum calls `begin`, then `group` and `pack` any number of times, and `finish` if it succeeds. `discard` ends it.
    """

    @property
    def is_exact(self) -> bool:
        """Whether the current sum rounds nothing."""
        return True

    def begin(self, leaves: Mapping[int, Tensor]) -> None:
        """Start a sum. The leaves still show the gradients that the script has left in them."""

    def group(
        self, tensors: Mapping[int, Tensor], leaves: Mapping[int, Tensor], sparse: Iterable[int]
    ) -> list[dict[int, Tensor]]:
        """Divide tensors into those that can share a message. `sparse` names the leaves that have a sparse term."""
        return list(by_dtype_and_device(tensors))

    def pack(self, bucket: Mapping[int, Tensor], part: int) -> memoryview:
        """Return the message for the flat tensors of one group. `part` numbers the slices of a gradient."""
        parts = list(bucket.values())
        return frame(parts, Contents(dtype_name(parts[0].dtype), list(bucket), [each.numel() for each in parts]))

    def round_as_sent(self, tensors: Mapping[int, Tensor], part: int) -> None:
        """Give the tensors that were packed as this `part` the values that the peers unpack."""

    def finish(self) -> None:
        """Note that the sum is complete."""

    def discard(self) -> None:
        """Forget the current sum."""


@torch.no_grad()
def frame(parts: Sequence[Tensor], contents: Contents) -> memoryview:
    """Copy flat tensors of one dtype and device into a message, with one transfer from the device.

    The values come first, so that they are aligned. Their description and its length follow.
    """
    description = msgspec.msgpack.encode(contents)
    trailer = description + len(description).to_bytes(LENGTH_BYTES, "little")

    value_bytes = sum([part.numel() for part in parts]) * parts[0].itemsize
    message = torch.empty(value_bytes + len(trailer), dtype=torch.uint8, device="cpu")
    values = message[:value_bytes].view(parts[0].dtype)
    if parts[0].is_cpu:
        torch.cat(list(parts), out=values)
    else:
        values.copy_(torch.cat(list(parts)) if len(parts) > 1 else parts[0])
    payload = as_bytes(message)
    payload[value_bytes:] = trailer
    return payload


def unpack(payload: Bytes, leaves: Mapping[int, Tensor]) -> dict[int, Tensor]:
    """Return a message's flat tensors, with one transfer to each device of the `leaves`, where they are decoded.

    On the CPU, exact tensors view the payload.
    """
    view = memoryview(payload)
    value_bytes = len(view) - LENGTH_BYTES - int.from_bytes(view[-LENGTH_BYTES:], "little")
    contents = msgspec.msgpack.decode(view[value_bytes:-LENGTH_BYTES], type=Contents)
    dtype = dtype_of(contents.dtype)

    def tensors_on(device: torch.device) -> Sequence[Tensor]:
        if contents.codec == "none":
            return from_bytes(view[:value_bytes], dtype, [sum(contents.lengths)]).to(device).split(contents.lengths)
        coded = from_bytes(view[:value_bytes], torch.uint8, [value_bytes]).to(device)
        tensors = coded.new_empty(sum(contents.lengths), dtype=dtype).split(contents.lengths)
        sums.decode_terms(_parse_codec(contents.codec), coded, tensors)
        return tensors

    devices = {index: leaves[index].device for index in contents.indices if index in leaves}
    parts = {device: tensors_on(device) for device in set(devices.values())}
    return {index: parts[devices[index]][at] for at, index in enumerate(contents.indices) if index in devices}
