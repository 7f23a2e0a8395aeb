"""Among whom a worker averages, as workers are lost and others come."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from paceline import wire
from paceline.client.client import Client
from paceline.codecs import parse
from paceline.collectives.gossip import Graph
from paceline.exchange.allreduce.group import Broken
from paceline.exchange.allreduce.own_group import OwnGroup
from paceline.exchange.allreduce.own_peers import Door
from paceline.exchange.allreduce.partings import Partings
from paceline.exchange.allreduce.taking_over import differing, take_over
from paceline.exchange.gossip.copies import Copies
from paceline.exchange.gossip.mixture import Mixture
from paceline.exchange.gossip.pairs import Pairs
from paceline.exchange.gossip.rounds import Rounds
from paceline.job import Job
from paceline.policies import BSP
from paceline.protocol import messages as m
from paceline.state.replica import Replica
from paceline.watch.records import NOTICE, notice


class Circle:
    """One group of workers after another. `neighbours`: with whom this one averages now, None where the run is over.
    Others reach it at `address`."""

    def __init__(
        self, job: Job, client: Client, graph: Graph, replica: Replica, optimizers: Sequence[torch.optim.Optimizer]
    ) -> None:
        self.generation = -1
        self.neighbours: Rounds | Pairs | None = None
        self.mixture = Mixture(replica)
        self._codec = parse("none" if job.codec == "auto" else job.codec)
        self._kind = Rounds if job.when == BSP() else Pairs
        self._client = client
        self._graph = graph
        self._replica = replica
        self._optimizers = optimizers
        self._partings = Partings(client)
        self._group: OwnGroup | None = None
        self._door = Door(wire.network_address(client.own_host, 0, job.tls), client.token)
        self.address = self._door.address

    @property
    def weight(self) -> float:
        """How much of what all have this worker holds: 1 on average."""
        return 1.0 if self.neighbours is None else self.neighbours.weight

    def join(self, group: m.Group | None) -> None:
        """Average among these from now on, each with the model that it has; None: the run is over."""
        while group is not None:
            self.leave()
            self.generation = group.generation
            try:
                if group.new:
                    self._share(group)
                place = [member.rank for member in group.members].index(self._client.rank)
                self.neighbours = self._kind(
                    self._door,
                    2 * group.generation + 1,
                    place,
                    group.members,
                    self._graph,
                    Copies(self._codec, self.mixture, is_common=len({group.source, *group.new}) == len(group.members)),
                )
                if self._client.has_news:  # what came before there was anything to abort
                    raise Broken("it is out of date already")
                return
            except Broken:
                group = self._next_group()

    def _share(self, group: m.Group) -> None:
        """The new ones among the members take everything from one of the others."""
        ranks = (group.source, *group.new)
        if self._client.rank in ranks:
            joined = self.open(group, ranks)
            take_over(joined, 0, self._replica, self._optimizers, buffers=True)
            joined.close()
        if self._client.rank in group.new:
            self._client.tell(m.Digest("", group.generation))

    def open(self, group: m.Group, ranks: Sequence[int]) -> OwnGroup:
        """These members as a group that sums."""
        members = {member.rank: member for member in group.members}
        place = ranks.index(self._client.rank)
        self._group = OwnGroup(self._door, 2 * group.generation, place, [members[rank] for rank in ranks])
        return self._group

    def mend(self) -> None:
        """The group has broken: join the next one, if there is any."""
        self.join(self._next_group())

    def _next_group(self) -> m.Group | None:
        self.leave()
        answer = self._partings.next_group(self.generation, self.address, m.Bye)
        if isinstance(answer, m.Bye):
            self._client.place.hear(answer)
            return None
        group: m.Group = answer
        return group

    @torch.no_grad()
    def average(self, group: m.Group, steps: int) -> None:
        """Each model becomes the average of all, and has the counts of the one that has made most `steps`."""
        joined = self.open(group, [member.rank for member in group.members])
        said = torch.zeros(2, joined.size, dtype=torch.float64)
        said[:, joined.rank] = torch.tensor([self.weight, steps], dtype=torch.float64)
        try:
            if self.neighbours is not None:
                self.neighbours.settle()
            joined.begin(said)
            joined.finish()  # from here on nothing is on its way between any two
            if self.neighbours is not None:
                self.neighbours.refresh()
            mixture = Mixture(self._replica, skip=self._equal_buffers(joined))
            values = mixture.read()
            for part in mixture.parts(values):
                joined.begin(part.mul_(self.weight / float(said[0].sum())))
            joined.finish()
            for count in mixture.counts():
                joined.broadcast(count, int(said[1].argmax()))
            mixture.write(values)
        except Broken:
            notice(f"{NOTICE}a worker was lost while the models were averaged: the saved one is one worker's own")
        joined.close()

    def _equal_buffers(self, joined: OwnGroup) -> set[int]:
        """Return the indices of the buffers that all members hold alike, which need no averaging."""
        pieces = [piece for piece in self._replica.layout.pieces if piece.kind == "buffer"]
        verdicts = zip(pieces, differing(joined, 0, self._replica, pieces) if pieces else (), strict=True)
        return {part.tensor for piece, differs in verdicts if not differs for part in piece.slices}

    def went_well(self) -> None:
        """Something was exchanged in this group."""
        self._partings.in_vain = 0

    def abort(self) -> None:
        """In any thread: what this worker does with others is in vain."""
        for those in (self._group, self.neighbours):
            if those is not None:
                those.abort()

    def leave(self) -> None:
        """Part from all others."""
        for those in (self._group, self.neighbours):
            if those is not None:
                those.close()
        self._group = self.neighbours = None

    def close(self) -> None:
        """There are no more groups."""
        self.leave()
        self._door.close()
