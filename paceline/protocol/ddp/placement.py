"""Decide which ranks each node of `--ddp` gets, so that a rank finds the files that it has written before."""

from collections.abc import Collection, Sequence

from paceline.errors import NoPlace
from paceline.protocol.messages.ddp import NodeState


class Placement:
    """Gives each node consecutive ranks, which do not depend on when it has joined.

    The first attempt has the first node, then the hosts of `--hosts` in their order, and then the other nodes by name.
    After that no node's ranks change, and a new node can only fill a gap.

    Args:
        host_ranks: The number of ranks that each host of `--hosts` is expected to offer.
    """

    def __init__(self, workers: int, host_ranks: Sequence[int] = ()) -> None:
        self.workers = workers
        self._host_ranks = host_ranks
        self._given: dict[str, tuple[NodeState, range]] = {}
        """By id, each node that has ever had ranks. It is empty until the first attempt starts."""

    def ranks_of(self, state: NodeState) -> range:
        """Return a node's ranks. It has none before the first attempt."""
        return self._given[state.node][1] if state.node in self._given else range(0)

    def admit(self, state: NodeState, others: Collection[NodeState]) -> None:
        """Find room for a new node beside the `others`, which stay. Raises NoPlace."""
        free = self.workers - sum(each.ranks for each in others)
        if not self._given and not state.host_number:
            present = {each.host_number for each in others}
            free -= sum(ranks for number, ranks in enumerate(self._host_ranks, 1) if number not in present)
        if free <= 0:
            raise NoPlace("the run's other ranks belong to its --hosts", "start it with more --workers")
        if not 0 < state.ranks <= free:
            what = f"this machine offers {state.ranks} ranks, and the run lacks {free}"
            raise NoPlace(what, f"join with --devices {free}, or start the run with more --workers")
        if self._given:
            self._given[state.node] = (state, self._gap_for(state, others))

    def start(self, first: NodeState, others: Collection[NodeState]) -> None:
        """Number the ranks of the first attempt. Nodes with the same name stay in their order."""
        first_rank = 0
        for state in [first, *sorted(others, key=lambda each: (not each.host_number, each.host_number, each.name))]:
            self._given[state.node] = (state, range(first_rank, first_rank + state.ranks))
            first_rank += state.ranks

    def _gap_for(self, state: NodeState, others: Collection[NodeState]) -> range:
        taken = {rank for each in others for rank in self.ranks_of(each)}
        spans = [range(start, start + state.ranks) for start in range(self.workers - state.ranks + 1)]
        gaps = [span for span in spans if taken.isdisjoint(span)]
        own = [ranks for each, ranks in self._given.values() if _is_same_machine(each, state)]
        if state.host_number and own:  # A host has the files of its own ranks only.
            gaps = [gap for gap in gaps if gap.start == own[0].start]
            if not gaps:
                raise NoPlace("another machine has taken this host's ranks", "the run continues without this host")
        if not gaps:
            what = f"this machine offers {state.ranks} ranks, and those that the run lacks are not consecutive"
            raise NoPlace(what, "replace each lost machine with a `paceline join` of its own, with the same --devices")

        earlier = [ranks for _, ranks in self._given.values()]
        of_hosts = {rank for each, ranks in self._given.values() if each.host_number for rank in ranks}

        def preference(gap: range) -> tuple[bool, ...]:
            # A host is started again by the run, so its ranks are the last that another machine takes.
            return gap == self.ranks_of(state), gap in own, of_hosts.isdisjoint(gap), gap in earlier

        return max(gaps, key=preference)


def _is_same_machine(one: NodeState, other: NodeState) -> bool:
    """A host is known by its number, because a rented one may return under another name."""
    if one.host_number or other.host_number:
        return one.host_number == other.host_number
    return one.name == other.name
