"""Take a `PeerSum` over a group's collectives, as the workers' all-reduce and DDP's hook do for compressed buckets."""

from collections.abc import Container, Iterator, Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from paceline.codecs import Codec, sums
from paceline.sums.compression import Compression
from paceline.sums.group import PeerGroup
from paceline.sums.peer_sum import PeerSum
from paceline.sums.peers import Bucket, Tensors, read_bucket

ROW_ALIGNMENT = 16
"""The bytes of the widest dtype, so that any dtype can view a row of an all-to-all."""


class GroupAverage:
    """Overwrites some gradients with their weighted average over a group. All members make the same calls.

    The constructor starts to send, and does not wait for the device. Then call `group.finish`, `reduce`, `group.finish`
    again and `finish`. Several averages may share those waits. All of them raise GroupBroken.

    Args:
        group: The members, of which there are at least two.
        compression: The codec and its error feedback. Without it, the average is exact.
        gradients: The contiguous gradients, in their shapes.
        absent: The gradients that this member does not have, and has filled with zeros.
    """

    def __init__(
        self, group: PeerGroup, compression: Compression | None, gradients: Tensors, absent: Container[int]
    ) -> None:
        self._gradients = gradients
        self._sum = PeerSum(_GroupPeers(group, list(gradients)), gradients, compression, absent)
        for bucket in self._sum.buckets(gradients):
            self._sum.send(bucket)

    def reduce(self, weights: Sequence[float]) -> None:
        """Add up the terms, given each member's weight. More than two members then start to exchange their slices."""
        total_weight = sum(weights)
        self._sum.reduce(self._gradients, [weight / total_weight for weight in weights])

    def finish(self) -> None:
        """Complete the average, and propose the new residuals."""
        self._sum.gather()


class _AllTerms(NamedTuple):
    dense: Sequence[int]
    sparse: Sequence[int] = ()


class _Incoming(NamedTuple):
    """The `raw` bytes of a peer's bucket, whose tensors have the dtype and the sizes of those in `like`."""

    raw: Tensor
    like: Tensors
    codec: Codec | None

    def read(self) -> Tensors:
        like = list(self.like.values())
        tensors = read_bucket(self.raw, self.codec, like[0].dtype, [len(each) for each in like])
        return dict(zip(self.like, tensors, strict=True))


class _GroupPeers:
    """The `Peers` of a group. A bucket is one all-to-all, and needs no description, because all members' are alike."""

    is_collective = True

    def __init__(self, group: PeerGroup, indices: Sequence[int]) -> None:
        self.rank = group.rank
        self.size = group.size
        self._group = group
        self._terms = _AllTerms(indices)
        self._incoming: dict[int, list[_Incoming]] = {}
        """By peer, the buckets of the current phase."""

    def send_terms(self, by_peer: Mapping[int, Bucket], own: Tensors) -> None:
        self._exchange(by_peer, dict.fromkeys(by_peer, own))

    def send_sums(self, bucket: Bucket, by_peer: Mapping[int, Tensors]) -> None:
        self._exchange(dict.fromkeys(by_peer, bucket), by_peer)

    def end_sums(self) -> None:
        """Every member knows the buckets."""

    def receive_terms(self, peer: int) -> Iterator[Tensors]:
        return map(_Incoming.read, self._incoming.pop(peer, []))

    receive_sums = receive_terms

    def final_terms(self, peer: int) -> _AllTerms:
        return self._terms

    def _exchange(self, outgoing: Mapping[int, Bucket], expected: Mapping[int, Tensors]) -> None:
        peers = sorted(outgoing)
        codec = outgoing[peers[0]].codec
        payloads = [_as_bytes(outgoing[peer].parts) for peer in peers]
        expected_bytes = [sums.bucket_bytes(codec, expected[peer].values()) for peer in peers]

        # The rows must be equally long on all members. Each sends or expects every slice, and so finds the longest.
        longest = max(1, *expected_bytes, *map(len, payloads))
        width = longest + -longest % ROW_ALIGNMENT
        sent = payloads[0].new_zeros(len(peers), width)
        received = torch.empty_like(sent)
        for row, payload in zip(sent, payloads, strict=True):
            row[: len(payload)] = payload
        self._group.begin_exchange(sent, received)
        for peer, row, nbytes in zip(peers, received, expected_bytes, strict=True):
            self._incoming.setdefault(peer, []).append(_Incoming(row[:nbytes], expected[peer], codec))


def _as_bytes(parts: Sequence[Tensor]) -> Tensor:
    is_payload = parts[0].dtype is torch.uint8
    return parts[0] if is_payload else torch.cat(list(parts)).view(torch.uint8)
