"""Average compressed gradients over a group, so that all members get the same bits.

Two members swap their payloads, and both add the two decoded ones. More members cut each bucket into one slice for
each. A slice's owner adds up its terms, compresses the result again, and sends it to the others. Either way, a member
sends less than two compressed gradients.

Gradients are compressed without their weights, which are applied after decoding. The residuals therefore have the
units of a plain gradient, whatever the batch sizes and the number of members are.
"""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from paceline.codecs import Codec, feedback_limit, sums
from paceline.sums.group import PeerGroup
from paceline.sums.residuals import Residual, Residuals
from paceline.utils.torch_private import foreach_copy_


class Term(NamedTuple):
    """A member's gradient of one parameter.

    Attributes:
        key: The parameter's index in the model.
        values: The flat gradient, which is overwritten with the average.
        is_present: False if this member has no such gradient, and `values` are zeros. Its residual then waits.
    """

    key: int
    values: Tensor
    is_present: bool


@dataclass(slots=True)
class SentBucket:
    """A bucket whose payloads are in flight.

    Attributes:
        terms: Its gradients.
        residual: What compression has rounded off, in the layout of `sums.join`.
        source_norms: The source norm of each term's residual.
        own: This member's part of what it adds up: its payload if there are two members, or else its own slice,
            which holds the gradients plus their residuals.
        received: The payloads of the other members, in rank order.
    """

    terms: Sequence[Term]
    residual: Tensor
    source_norms: Tensor
    own: Tensor
    received: Tensor


class CompressedSum:
    """One attempt to average the gradients of a step. All members make the same calls.

    Call `send` for each bucket, then `send_exact`, `group.finish` and `average`. An attempt that is dropped before
    `average` leaves no trace in the residuals. All methods raise GroupBroken.
    """

    def __init__(self, group: PeerGroup, codec: Codec, residuals: Residuals) -> None:
        self._group = group
        self._codec = codec
        self._residuals = residuals
        self._buckets: list[SentBucket] = []
        self._exact: list[tuple[Sequence[Tensor], Tensor]] = []
        self._slices: list[tuple[SentBucket, Tensor, Tensor]] = []
        """For each bucket, the payload of this member's averaged slice, and those of the other members."""

    def send(self, terms: Sequence[Term]) -> None:
        """Compress a bucket on its device, and start to exchange it. This does not wait for the device."""
        if not terms:
            return
        keys = [(term.key, 0) if term.is_present else None for term in terms]
        carried, source_norms = self._residuals.carry(keys, [term.values for term in terms])
        values = self._join(terms, carried)
        if self._group.size == 2:
            own = sums.encode(self._codec, values)
            sent = own[None]
        else:
            slices = list(values.view(self._group.size, -1))
            own = slices.pop(self._group.rank).clone()
            sent = torch.stack([sums.encode(self._codec, each) for each in slices])
        residual = values.to(sums.RESIDUAL_DTYPE)
        self._buckets.append(SentBucket(terms, residual, source_norms, own, self._exchange(sent)))

    def send_exact(self, gradients: Sequence[Tensor], weight: float) -> None:
        """Start to sum the flat gradients that the codec leaves alone, with one operation for each dtype."""
        for dtype in dict.fromkeys(each.dtype for each in gradients):
            alike = [each for each in gradients if each.dtype == dtype]
            total = torch.cat(alike).mul_(weight)
            self._exact.append((alike, total))
            self._group.begin(torch.view_as_real(total).view(-1) if total.is_complex() else total)

    def average(self, weights: Sequence[float]) -> None:
        """Overwrite all gradients with their averages, and propose the new residuals. `weights` are by rank."""
        self.begin_average(weights)
        if self._group.size != 2:
            self._group.finish()
        self.end_average(weights)

    def begin_average(self, weights: Sequence[float]) -> None:
        """Do the first half of `average`. Among more than two members, it starts to exchange the averaged slices."""
        shares = [weight / sum(weights) for weight in weights]
        if self._group.size == 2:
            for bucket in self._buckets:
                own = sums.decode(self._codec, bucket.own, len(bucket.residual))
                own.mul_(shares[self._group.rank])
                self._store(bucket, self._add(own, bucket.received, shares))
        else:
            self._send_slices(shares)

    def end_average(self, weights: Sequence[float]) -> None:
        """Do the second half of `average`, after `group.finish`."""
        for bucket, payload, received in self._slices:
            payloads = list(received)
            payloads.insert(self._group.rank, payload)
            self._store(bucket, torch.cat([sums.decode(self._codec, each, len(bucket.own)) for each in payloads]))
        for gradients, total in self._exact:
            total.mul_(1 / sum(weights))
            foreach_copy_(list(gradients), total.split([len(each) for each in gradients]))

    def _send_slices(self, shares: Sequence[float]) -> None:
        rank = self._group.rank
        size = self._group.size
        for bucket in self._buckets:
            # This member's term of its own slice is never compressed, so the residual there holds the error of the
            # average instead. It counts with a fixed share, so that all of it returns whatever the weights are.
            gradient = self._join(bucket.terms, [None] * len(bucket.terms)).view(size, -1)[rank]
            carried = bucket.own.sub_(gradient).div_(size)
            own = carried.add_(gradient.mul_(shares[rank]))
            average = self._add(own, bucket.received, shares)
            payload = sums.encode(self._codec, average)
            self._slices.append((bucket, payload, self._exchange(payload.expand(size - 1, -1))))
            bucket.residual.view(size, -1)[rank].copy_(average.mul_(size))  # `encode` has left the error there.

    def _join(self, terms: Sequence[Term], residuals: Sequence[Tensor | None]) -> Tensor:
        """Return a new bucket. For more than two members, it is padded to equal slices of whole blocks."""
        values = sums.join(self._codec, [term.values for term in terms], residuals)
        size = self._group.size
        if size == 2:
            return values
        width = sums.padded(self._codec, math.ceil(len(values) / size))
        return torch.nn.functional.pad(values, (0, width * size - len(values)))

    def _exchange(self, sent: Tensor) -> Tensor:
        received = sent.new_empty(sent.shape)
        self._group.begin_exchange(sent, received)
        return received

    def _add(self, own: Tensor, received: Iterable[Tensor], shares: Sequence[float]) -> Tensor:
        """Add this member's weighted values and the others' payloads, each times its share, in rank order."""
        payloads = iter(received)
        total = torch.zeros_like(own)
        for rank, share in enumerate(shares):
            if rank == self._group.rank:
                total.add_(own)
            else:  # Some devices would fuse `add_(values, alpha=share)`, and round it differently.
                total.add_(sums.decode(self._codec, next(payloads), len(own)).mul_(share))
        return total

    def _store(self, bucket: SentBucket, average: Tensor) -> None:
        gradients = [term.values for term in bucket.terms]
        foreach_copy_(gradients, self._split(average, gradients))
        source_norms = bucket.source_norms
        if self._group.size != 2:  # The residuals include an error of the average, and so of other members' spikes.
            source_norms = torch.maximum(source_norms, feedback_limit.norms(gradients))
        residuals = map(Residual, self._split(bucket.residual, gradients), source_norms)
        pairs = zip(bucket.terms, residuals, strict=True)
        self._residuals.propose({(term.key, 0): residual for term, residual in pairs if term.is_present})

    def _split(self, joined: Tensor, gradients: Sequence[Tensor]) -> list[Tensor]:
        """Return the part of each gradient, without the padding that made the slices equal."""
        lengths = [len(each) for each in gradients]
        numel = sum(sums.padded(self._codec, length) for length in lengths)
        return sums.split(self._codec, joined[:numel], lengths)
