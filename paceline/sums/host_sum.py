"""The stages of a gradient sum that stay within a host: add its ranks' terms, and hand out the sums of all hosts.

Between these two stages, the ranks of a rail take a `PeerSum` of their hosts' terms. Only that one is compressed.
"""

from collections.abc import Callable, Iterable, Mapping

from torch import Tensor

from paceline.sums.peer_sum import add_in_order, fit
from paceline.sums.peers import Bucket, Peers, Tensors
from paceline.sums.schedule import sending_order


class HostSum:
    """One rank's part within its host. Call `send` for each bucket of terms, then `reduce`, and then `hand_out`.

    A *host's term* of a leaf is the sum of its ranks' terms, in their order. As in a `PeerSum`, a rank may replace a
    term by sending it again.

    Args:
        peers: The transport among the ranks of this host, who may be only one. It is not collective.
        rail_of: Returns the rank among `peers` that adds up the leaf with this index.

    Attributes:
        sparse: After `reduce`, the leaves of this rank's rail whose terms on this host are all sparse.
    """

    def __init__(self, peers: Peers, rail_of: Callable[[int], int]) -> None:
        self.sparse: set[int] = set()
        self._peers = peers
        self._others = sending_order(peers.rank, peers.size)
        self._rail_of = rail_of
        self._own: Tensors = {}
        """This rank's latest terms of its own rail."""
        self._added: Tensors = {}
        """The host's terms that `add_arrived` has returned, and that no newer term has outdated."""

    def send(self, bucket: Mapping[int, Tensor]) -> None:
        """Send each term to the rank of its rail, as a dense tensor. The terms have one dtype and device."""
        by_rank: list[Tensors] = [{} for _ in range(self._peers.size)]
        for index, term in bucket.items():
            by_rank[self._rail_of(index)][index] = term.to_dense().reshape(-1)
        own = by_rank[self._peers.rank]
        self._peers.send_terms({peer: _exact(by_rank[peer]) for peer in self._others}, own)
        self._own.update(own)
        self._outdate(own)

    def add_arrived(self, held: Mapping[int, Tensors], arrived: Iterable[int]) -> Tensors:
        """Return the host's terms that have become complete, without waiting. See `PeerSum.add_arrived`."""
        self._outdate(arrived)
        own = self._own
        complete = (own.keys() - self._added.keys()).intersection(*held.values())
        ready = [index for index in own if index in complete]
        ready = [index for index in ready if all(fit(own[index], each[index]) for each in held.values())]
        if not ready:
            return {}
        terms = {**held, self._peers.rank: own}
        added = add_in_order([{index: terms[rank][index] for index in ready} for rank in sorted(terms)])
        self._added.update(added)
        return added

    def _outdate(self, indices: Iterable[int]) -> None:
        for index in self._added.keys() & indices:
            del self._added[index]

    def reduce(self, own_sparse: Iterable[int]) -> tuple[Tensors, Tensors]:
        """Wait for the final terms of this host. Call `add_arrived` first, once all of them have arrived.

        Args:
            own_sparse: The leaves whose term on this rank is sparse.

        Returns:
            The host's terms of this rank's rail: those from `add_arrived` that still count, and all others.
        """
        by_rank = {self._peers.rank: self._own}
        dense = self._own.keys() - set(own_sparse)
        for peer in self._others:
            latest: Tensors = {}
            for bucket in self._peers.receive_terms(peer):
                latest.update(bucket)
            # The peer has sent any other terms for a sum that it discarded.
            final = self._peers.final_terms(peer)
            by_rank[peer] = {index: latest[index] for index in (*final.dense, *final.sparse) if index in latest}
            dense.update(final.dense)

        # An early term includes every rank's, so it is wrong if a rank has since dropped its own.
        early = {index: term for index, term in self._added.items() if all(index in each for each in by_rank.values())}
        remaining = [
            {index: term for index, term in by_rank[rank].items() if index not in early} for rank in sorted(by_rank)
        ]
        late = add_in_order(remaining, in_place=True)
        self.sparse = (early.keys() | late.keys()) - dense
        return early, late

    def hand_out(self, buckets: Iterable[Tensors]) -> Tensors:
        """Swap the finished sums of this rank's rail for those of the other rails, and return all of them, flat."""
        totals: Tensors = {}
        for bucket in buckets:
            totals.update(bucket)
            if self._others:
                self._peers.send_sums(_exact(bucket), {peer: {} for peer in self._others})
        self._peers.end_sums()
        # A sum must not keep a whole message alive, of which it may be a view.
        totals = {index: _with_own_memory(total) for index, total in totals.items()}
        for peer in self._others:
            for bucket in self._peers.receive_sums(peer):
                totals.update({index: total.clone() for index, total in bucket.items()})
        return totals


def _exact(tensors: Tensors) -> Bucket:
    return Bucket(tensors, list(tensors.values()), None)


def _with_own_memory(tensor: Tensor) -> Tensor:
    return tensor if tensor.untyped_storage().nbytes() == tensor.nbytes else tensor.clone()
