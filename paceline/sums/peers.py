"""The transport of a gradient sum, which each mode supplies, and the buckets that it carries."""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple, Protocol

import torch
from torch import Tensor

from paceline.codecs import Codec, sums

Tensors = dict[int, Tensor]
"""Tensors by the index of their leaf."""


class Bucket(NamedTuple):
    """Flat tensors of one dtype and device, which travel as one message.

    Attributes:
        tensors: The tensors. They may change once the call that sends them has returned, so a transport copies them.
        parts: What travels, one after the other: the codec's payload, or else the tensors themselves.
        codec: The codec, or None for exact values.
    """

    tensors: Tensors
    parts: Sequence[Tensor]
    codec: Codec | None


def read_bucket(raw: Tensor, codec: Codec | None, dtype: torch.dtype, lengths: Sequence[int]) -> Sequence[Tensor]:
    """Return a bucket's tensors from the bytes of its `parts`, on their device. Exact tensors view those bytes."""
    if codec is None:
        return raw.view(dtype).split(lengths)
    tensors = raw.new_empty(sum(lengths), dtype=dtype).split(lengths)
    sums.decode_terms(codec, raw, tensors)
    return tensors


class FinalTerms(Protocol):
    """The leaves for which a peer has a term when the sum is taken."""

    @property
    def dense(self) -> Sequence[int]: ...

    @property
    def sparse(self) -> Sequence[int]: ...


class Peers(Protocol):
    """Carries the buckets of one `PeerSum`. Sending never waits, and the receiver may overwrite what it gets."""

    @property
    def rank(self) -> int: ...

    @property
    def size(self) -> int: ...

    @property
    def is_collective(self) -> bool:
        """Whether all ranks send the same buckets, once each. Otherwise each sends the terms that it has, in buckets
        of its own, and may replace a term by sending it again."""

    def send_terms(self, by_peer: Mapping[int, Bucket], own: Tensors) -> None:
        """Send each peer its slices of some terms. `own` are this rank's slices, whose sizes the peers' will have."""

    def receive_terms(self, peer: int) -> Iterator[Tensors]:
        """Yield a peer's buckets of terms as they arrive, until it has no more."""

    def final_terms(self, peer: int) -> FinalTerms:
        """After `receive_terms`, say which of them count. The peer has sent the others for a sum that it discarded."""

    def send_sums(self, bucket: Bucket, by_peer: Mapping[int, Tensors]) -> None:
        """Send all peers this rank's summed slices of some leaves. `by_peer` has the sizes of theirs."""

    def end_sums(self) -> None:
        """Tell the peers that this rank's sums are final."""

    def receive_sums(self, peer: int) -> Iterator[Tensors]:
        """Yield a peer's buckets of summed slices, until those are final."""
