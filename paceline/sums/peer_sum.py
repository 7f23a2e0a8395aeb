"""The gradient sum: a reduce-scatter and an all-gather among peers, exact or with a codec and error feedback.

A *leaf* is a tensor that gets a gradient, usually a parameter, and has the same index on all ranks. A rank's *term* of
a leaf is its own gradient. Terms are added in the order of the ranks, and a rank that compresses a value goes on with
the value that its peers decode. All ranks thus get the same bits, whatever the buckets and the timing.
"""

from collections.abc import Container, Iterable, Mapping, Sequence

import torch
from torch import Tensor

from paceline.codecs import sums
from paceline.model.tensor_bytes import flat
from paceline.sums.compression import Compression
from paceline.sums.peers import Bucket, Peers, Tensors
from paceline.sums.residuals import Key, Residual
from paceline.sums.schedule import BucketSchedule, min_part_bytes, sending_order, slice_count
from paceline.utils.torch_private import foreach_add, foreach_add_, foreach_copy_, foreach_mul_

WHOLE = 0
"""Residuals are kept by the number of a term's slice. The only peer gets the slice with this number."""

UNCUT = -1
"""The number of the only slice of a leaf that one of several ranks adds up."""


class PeerSum:
    """One rank's part in one sum. Call `send` for each bucket of terms, then `reduce`, and then `gather`.

    Among more than two ranks, `add_arrived` may send some sums before all terms are final, so that both phases travel
    during the backward pass. A rank that gets a newer term sends the sum again, and the later one counts.

    The new residuals are proposed only by `gather`, so a sum that is dropped before leaves no trace. For the same
    reason, a term that is sent again starts from the same residual.

    Args:
        peers: The transport.
        leaves: The leaves, which give the gradients' shapes.
        compression: The codec and its error feedback. Without it, the sum is exact.
        absent: The leaves whose term is only zeros, because a collective needs one. Their residuals wait.
        adders: The result of `assign_small_leaves`. A collective transport needs equal parts, and so has none.
    """

    def __init__(
        self,
        peers: Peers,
        leaves: Mapping[int, Tensor],
        compression: Compression | None = None,
        absent: Container[int] = (),
        adders: Mapping[int, int] | None = None,
    ) -> None:
        self._peers = peers
        self._leaves = leaves
        self._compression = compression
        self._sent_share = 1.0 if compression is None else compression.sent_share
        self._absent = absent
        self._adders = adders or {}
        self._sparse: set[int] = set()
        """The leaves that are known to have a sparse term. Error feedback would give them rows that no batch used."""
        self._payloads: list[tuple[list[int], Tensor]] = []
        """The leaves and the payload of each compressed bucket whose values this rank needs too."""
        self._new_residuals: dict[Key, Residual] = {}
        self._totals: Tensors = {}
        self._slices: dict[int, Tensors] = {}
        """By rank, the views of `_totals` that it adds up. It is empty if the terms are not cut."""
        self._present: set[int] = set()
        """The leaves that are known to have a term on any rank."""
        self._own_parts: Tensors = {}
        """What this rank adds up of its own latest terms."""
        self._sent_sums: Tensors = {}
        """The sums of the latest terms that the peers have been sent, with the values that they decode."""
        if compression is not None:
            compression.take_place(peers.rank, peers.size)
            compression.residuals.join_slices(self._adders, peers.size, UNCUT)

    # Buckets ----------------------------------------------------------------------------------------------------------

    def schedule(self, tensors: Iterable[Tensor]) -> BucketSchedule:
        """Return what decides where the buckets of these tensors end."""
        return BucketSchedule(tensors, self._peers.size, self._sent_share)

    def buckets(self, tensors: Mapping[int, Tensor]) -> list[Tensors]:
        """Divide finished tensors into buckets, so that a peer can work on one while the next travels."""
        if self._peers.is_collective:  # Its caller takes a sum for each bucket.
            return self.split_by_format(tensors)
        schedule = self.schedule(tensors.values())
        buckets: list[Tensors] = []
        current: Tensors = {}
        for index, tensor in tensors.items():
            current[index] = tensor
            if schedule.ends_bucket(tensor):
                buckets += self.split_by_format(current)
                current = {}
        return buckets + self.split_by_format(current)

    def split_by_format(self, tensors: Mapping[int, Tensor]) -> list[Tensors]:
        """Divide tensors into the fewest buckets, each of which has one dtype, device and codec."""
        may_compress = self._compression is not None
        if may_compress:
            self._sparse.update([index for index, tensor in tensors.items() if tensor.is_sparse])
        buckets: dict[object, Tensors] = {}
        for index, tensor in tensors.items():
            is_compressed = may_compress and self._is_compressed(index)
            buckets.setdefault((tensor.dtype, tensor.device, is_compressed), {})[index] = tensor
        return list(buckets.values())

    def keep_exact(self, indices: Iterable[int]) -> None:
        """Treat these leaves' terms as sparse from now on, although they are given as dense tensors."""
        self._sparse.update(indices)

    def _is_compressed(self, index: int) -> bool:
        if self._compression is None or index in self._sparse:
            return False
        return self._compression.applies(index, self._leaves[index])

    # The three steps --------------------------------------------------------------------------------------------------

    def send(self, bucket: Mapping[int, Tensor]) -> None:
        """Send each peer the slices that it adds up of a bucket's terms. All terms travel as dense tensors."""
        rank = self._peers.rank
        size = self._peers.size
        terms = {index: term.to_dense().reshape(-1) for index, term in bucket.items()}
        if slice_count(size) == 1:
            encoded = self._encode(terms, WHOLE, is_own=True)
            self._peers.send_terms(dict.fromkeys(sending_order(rank, size), encoded), terms)
            return
        slices = self._cut(terms)
        by_peer = {peer: self._encode(slices[peer], peer, is_own=False) for peer in sending_order(rank, size)}
        self._peers.send_terms(by_peer, slices[rank])
        self._own_parts.update(slices[rank])
        self._outdate(slices[rank])

    def add_arrived(self, held: Mapping[int, Tensors], arrived: Iterable[int]) -> None:
        """Add up and send the parts of which every rank's term is here, without waiting for the others.

        Args:
            held: By peer, the latest of its terms that have arrived. They are not changed.
            arrived: The leaves of which a term has arrived since the previous call.
        """
        self._outdate(arrived)
        own = self._own_parts
        complete = (own.keys() - self._sent_sums.keys()).intersection(*held.values())
        ready = [index for index in complete if all(fit(own[index], each[index]) for each in held.values())]
        if sum(own[index].nbytes for index in ready) >= min_part_bytes(self._peers.size, self._sent_share):
            terms = {**held, self._peers.rank: own}
            by_rank = [{index: terms[rank][index] for index in ready} for rank in sorted(terms)]
            self._send_sums(add_in_order(by_rank))

    def _outdate(self, indices: Iterable[int]) -> None:
        for index in self._sent_sums.keys() & indices:
            del self._sent_sums[index]

    def reduce(self, terms: Tensors, shares: Sequence[float] | None = None) -> None:
        """Wait for the peers' terms, and add them up. If they were cut, start to send this rank's slice of the sum.

        Args:
            terms: This rank's final terms, as dense tensors. All have been sent, and they may be overwritten.
            shares: By rank, a factor for its terms. It applies after decoding, so that the residuals have the units of
                a plain gradient, whatever the batch sizes are.
        """
        if self._peers.size == 1:
            self._totals = terms
        elif slice_count(self._peers.size) == 1:
            self._totals = self._add_whole_terms(terms, shares)
        else:
            self._totals = self._add_slices(terms, shares)

    def gather(self) -> Tensors:
        """Wait for the peers' slices of the sum, and propose the new residuals.

        Returns:
            The sum of each leaf that has a term on any rank, flat or in its shape. Over a collective transport, the
            sums are in the memory of the terms, if those are contiguous.
        """
        for peer, slices in self._slices.items():
            if peer != self._peers.rank:
                self._receive_summed_slices(peer, slices)
        if self._compression is not None:
            self._compression.residuals.propose(self._new_residuals)
        return self._totals

    # Adding -----------------------------------------------------------------------------------------------------------

    def _add_whole_terms(self, terms: Tensors, shares: Sequence[float] | None) -> Tensors:
        """Add the only peer's buckets as they arrive. Swapping two operands changes no bit, so both ranks agree."""
        rank = self._peers.rank
        peer = 1 - rank
        self._round_as_sent(terms)
        _weigh(terms, shares, rank)
        totals: Tensors = {}
        for bucket in self._peers.receive_terms(peer):
            _weigh(bucket, shares, peer)
            common = [index for index in bucket if index in terms]
            if common:
                own = [terms[index] for index in common]
                theirs = [bucket.pop(index).view_as(terms[index]) for index in common]
                if self._peers.is_collective:
                    foreach_add_(own, theirs)
                else:  # The peer may replace a term, and this rank's is then needed again.
                    own = foreach_add(own, theirs)
                totals.update(zip(common, own, strict=True))
            # Only the peer has a term for the remaining leaves. It is copied, because it is a view of the message.
            for index, term in bucket.items():
                totals[index] = term.clone()
        # Where the peer has no term, this rank's term is the sum.
        return terms | self._only_final(peer, totals)

    def _add_slices(self, terms: Tensors, shares: Sequence[float] | None) -> Tensors:
        """Return a flat tensor for each leaf that this rank has a term or a slice of. Only that slice is the sum.

        If three ranks have the terms [1, 2, 3], [10, 20, 30] and [100, 200, 300], rank 1 returns [10, 222, 30].
        `gather` then overwrites the other two slices.
        """
        own_rank = self._peers.rank
        totals = {index: flat(term) for index, term in terms.items()}
        self._present.update(totals)
        self._slices = self._cut(totals)

        by_rank = [
            self._slices[rank] if rank == own_rank else self._receive_slices(rank) for rank in range(self._peers.size)
        ]
        # An early sum has every rank's term, so one that a rank has since dropped, or made sparse, is wrong.
        in_all = set(self._sent_sums).intersection(*by_rank)
        self._outdate((self._sent_sums.keys() - in_all) | self._sparse)
        remaining = [{index: part for index, part in each.items() if index not in self._sent_sums} for each in by_rank]
        for rank, parts in enumerate(remaining):
            _weigh(parts, shares, rank)
        sums = add_in_order(remaining, in_place=True)

        # Only other ranks have a term for these.
        missing = {index: sums[index].new_empty(self._leaves[index].numel()) for index in sums if index not in totals}
        for rank, slices in self._cut(missing).items():
            self._slices[rank].update(slices)
        # A collective transport needs the same order on all ranks.
        self._send_sums({index: sums[index] for index in self._slices[own_rank] if index in sums})
        self._peers.end_sums()
        _copy(self._sent_sums, self._slices[own_rank])
        return totals | missing

    def _cut(self, tensors: Tensors) -> dict[int, Tensors]:
        """Return the parts of flat tensors that each rank adds up."""
        by_rank: dict[int, Tensors] = {rank: {} for rank in range(self._peers.size)}
        for index, tensor in tensors.items():
            if index in self._adders:
                by_rank[self._adders[index]][index] = tensor
            else:
                for rank, part in enumerate(tensor.tensor_split(len(by_rank))):
                    by_rank[rank][index] = part
        return by_rank

    def _receive_slices(self, peer: int) -> Tensors:
        """Wait for all of a peer's buckets, and return this rank's slice of each of its final terms."""
        latest: Tensors = {}
        for bucket in self._peers.receive_terms(peer):
            latest.update(bucket)
        return self._only_final(peer, latest)

    def _only_final(self, peer: int, received: Tensors) -> Tensors:
        final = self._peers.final_terms(peer)
        self._sparse.update(final.sparse)
        indices = {*final.dense, *final.sparse}
        self._present |= indices
        return {index: term for index, term in received.items() if index in indices}

    def _send_sums(self, own: Tensors) -> None:
        """This rank's term of its own slice was never compressed, so the residual of that slice is that of the sum."""
        rank = self._peers.rank
        peers = sending_order(rank, self._peers.size)
        for index in own:  # The sum may have been compressed when it was sent before, and be exact now.
            self._new_residuals.pop(self._key(index, rank), None)
        for bucket in self.buckets(own):
            like = list(bucket) if self._peers.is_collective else []
            by_peer = {peer: {index: self._slices[peer][index] for index in like} for peer in peers}
            self._peers.send_sums(self._encode(bucket, rank, is_own=True), by_peer)
        self._round_as_sent(own)
        self._sent_sums.update(own)

    def _receive_summed_slices(self, peer: int, slices: Tensors) -> None:
        latest: Tensors = {}
        for bucket in self._peers.receive_sums(peer):
            latest.update(bucket)
        # The peer may have sent others for a sum that it has discarded.
        final = {index: part for index, part in latest.items() if self._is_added_by(peer, index)}
        for index in final.keys() - slices.keys():  # This rank has no term. The tensor is a view of the message.
            self._totals[index] = final.pop(index).clone()
        _copy(final, slices)

    def _is_added_by(self, rank: int, index: int) -> bool:
        return index in self._present and self._adders.get(index, rank) == rank

    # Compression ------------------------------------------------------------------------------------------------------

    def _encode(self, tensors: Tensors, part: int, is_own: bool) -> Bucket:
        """Compress one slice of a bucket together with its residuals, if the codec applies.

        Args:
            part: The number of the slice.
            is_own: Whether this rank uses these values too, after `_round_as_sent`.
        """
        values = list(tensors.values())
        compression = self._compression
        if compression is None or not tensors or not self._is_compressed(next(iter(tensors))):
            return Bucket(tensors, values, None)
        keys = [None if index in self._absent else self._key(index, part) for index in tensors]
        with torch.no_grad():
            carried, source_norms = compression.residuals.carry(keys, values)
            payload, left = sums.encode_terms(compression.codec, values, carried)
        for key, residual in zip(keys, map(Residual, left, source_norms), strict=True):
            if key is not None:
                self._new_residuals[key] = residual
        if is_own:
            self._payloads.append((list(tensors), payload))
        return Bucket(tensors, [payload], compression.codec)

    def _key(self, index: int, part: int) -> Key:
        return index, UNCUT if index in self._adders else part

    def _round_as_sent(self, tensors: Tensors) -> None:
        """Give this rank's tensors the values that its peers decode. A later bucket replaces an earlier one."""
        for indices, payload in self._payloads:
            assert self._compression is not None
            sums.decode_terms(self._compression.codec, payload, [tensors[index] for index in indices])
        self._payloads.clear()


def fit(own: Tensor, other: Tensor) -> bool:
    """Return whether two terms can be added. That of a discarded sum may be cut differently, or on another device."""
    return own.shape == other.shape and own.dtype == other.dtype and own.device == other.device


def add_in_order(by_rank: Sequence[Tensors], in_place: bool = False) -> Tensors:
    """Add the ranks' tensors in their order, which makes the last bits independent of which message arrives first.

    Without `in_place`, all ranks have the same leaves, and their tensors stay as they are.
    """
    sums: Tensors = {}
    for rank, parts in enumerate(by_rank):
        common = [index for index in parts if index in sums]
        operands = [sums[index] for index in common], [parts[index] for index in common]
        if rank == 1 and not in_place:
            sums = dict(zip(common, foreach_add(*operands), strict=True))
        elif common:
            foreach_add_(*operands)
        sums = parts | sums  # A leaf that has no sum yet starts it with this part.
    return sums


def _weigh(tensors: Tensors, shares: Sequence[float] | None, rank: int) -> None:
    """Apply a rank's share. Some devices would fuse it into `add_(values, alpha=share)`, and round differently."""
    if shares is None or not tensors:
        return
    values = list(tensors.values())
    if values[0].is_cpu:  # There, `foreach_mul_` would round the factor to the tensors' dtype.
        for each in values:
            each.mul_(shares[rank])
    else:
        foreach_mul_(values, shares[rank])


def _copy(sources: Tensors, targets: Tensors) -> None:
    if sources:
        foreach_copy_([targets[index] for index in sources], list(sources.values()))
