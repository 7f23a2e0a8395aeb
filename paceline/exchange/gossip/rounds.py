"""Synchronous gossip: in each round a member averages its values with its neighbours', and waits for these alone."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence, Set
from functools import lru_cache

import torch
from torch import Tensor

from paceline import wire
from paceline.collectives.gossip import Graph, Mixing
from paceline.errors import AddressError, FrameError
from paceline.exchange.allreduce.group import Broken
from paceline.exchange.allreduce.own_group import TIMEOUT_S
from paceline.exchange.allreduce.own_peers import Door, Message, Peers, Taken, Values
from paceline.exchange.allreduce.own_rooms import Rooms
from paceline.exchange.gossip.copies import Copies
from paceline.protocol import messages as m
from paceline.state.tensors import as_bytes, from_bytes


class Rounds:
    """Those of one generation, for the member at `place`. `done`: how many it has taken part in.

    Over a one-way graph members come to hold unequal parts of what all have: `weight`, 1 on average. Values go with
    theirs, and are averaged by them (push-sum: Kempe, Dobra and Gehrke 2003; Assran et al. 2019, arXiv 1811.10792).

    Members of the same host are told where they can read the values.
    """

    def __init__(
        self, door: Door, generation: int, place: int, members: Sequence[m.Member], graph: Graph, copies: Copies
    ) -> None:
        self.done = 0
        self.weight = 1.0
        self._place = place
        self._mixture = copies.mixture
        self._copies = copies
        self._is_one_way = graph.is_one_way
        self._pool = wire.Pool()
        self._rooms = Rooms()
        self._mine: Tensor | None = None
        self._sent: dict[int, Tensor] = {}
        """What the neighbours have of that."""
        self._free: list[Tensor] = []
        self._given: dict[int, tuple[Tensor, set[int]]] = {}
        """What was given in a round, and who has not taken it yet."""
        self._came: dict[tuple[int, int], tuple[Values, memoryview | None]] = {}
        ranks = [member.rank for member in members]
        self._mixing: Callable[[int], Mixing] = lru_cache(64)(lambda step: graph.mixing(step, ranks))
        host = members[place].host if sys.platform == "linux" and not copies.is_coded else ""
        neighbours = graph.neighbours(ranks, place)
        self._near = {other for other in neighbours if host and members[other].host == host}
        self._peers = Peers(door, generation, place, [each.address for each in members], neighbours, TIMEOUT_S)
        self._peers.meet(self)

    @property
    def has_begun(self) -> bool:
        """Whether the neighbours have been given this member's values for the next round."""
        return self._mine is not None

    def begin(self) -> None:
        """Give them. Raises Broken."""
        rows = self._mixing(self.done)
        if takers := {other for other, row in enumerate(rows) if self._place in row} - {self._place}:
            mine = self._mixture.read(self._free.pop() if self._free else self._room())
            self._wait(lambda: self._peers.links.keys() >= takers)
            given = {taker: (mine, mine) if taker in self._near else self._copies.give(taker, mine) for taker in takers}
            self._sent = {taker: values for taker, (_, values) in given.items()}
            self._peers.loop.call(self._give, mine, {taker: payload for taker, (payload, _) in given.items()})
            self._mine = mine

    def mix(self) -> None:
        """Take part in the next round. Raises Broken, and then the model is as it was."""
        if self._mine is None:
            self.begin()
        row, place, now = self._mixing(self.done)[self._place], self._place, self.done
        if self._mine is not None:
            givers = row.keys() - {place}
            self._wait(lambda: all((now, giver) in self._came for giver in givers))
            came = {giver: self._came.pop((now, giver)) for giver in givers}
            values = {giver: self._read(*each) for giver, each in came.items()}
            weights = {place: self.weight} | {giver: message.weight for giver, (message, _) in came.items()}
            if self._is_one_way:
                self.weight = sum(share * weights[other] for other, share in row.items())
            if self._copies.is_coded:
                terms = [(1.0, self._mine)]
                for giver, payload in values.items():
                    terms += (row[giver], self._copies.take(giver, payload)), (-row[giver], self._sent[giver])
                self._mixture.mix(terms)
            else:
                values |= {giver: self._copies.take(giver, values[giver]) for giver in givers - self._near}
                values[place] = self._mine
                self._mixture.mix([(row[other] * weights[other] / self.weight, values[other]) for other in row])
            self._peers.loop.call(self._thank, givers)
            self._mine = None
        self.done += 1

    def _read(self, message: Values, payload: memoryview | None) -> Tensor:
        """What a neighbour has given."""
        if payload is not None:
            return from_bytes(payload, torch.uint8, (payload.nbytes,))
        try:
            return self._rooms.read(message.note, torch.uint8)
        except AddressError as error:  # it has others by now, or is gone
            raise Broken(str(error)) from None

    def _room(self) -> Tensor:
        """New memory to give values in."""
        nbytes = self._mixture.nbytes
        return self._rooms.empty(nbytes, torch.uint8) if self._near else torch.empty(nbytes, dtype=torch.uint8)

    def settle(self) -> None:
        """Wait for nothing: a round is over when it has all."""

    def refresh(self) -> None:
        """The model holds all that others have given."""

    def abort(self) -> None:
        """From any thread: whoever waits for this member, and it itself, gets Broken."""
        self._peers.end("the workers are others now")

    def close(self) -> None:
        """There are no more rounds."""
        self.abort()
        self._rooms.close()

    def _wait(self, is_here: Callable[[], bool]) -> None:
        self._peers.loop.drive(lambda: is_here() or self._peers.is_broken(0))
        if not is_here():
            self._peers.check(0)

    # Under the loop's lock --------------------------------------------------------------------------------------------

    def _give(self, mine: Tensor, payloads: Mapping[int, Tensor]) -> None:
        self._given[self.done] = mine, set(payloads)
        for taker, payload in payloads.items():
            if taker in self._near:
                self._peers.links[taker].send(Values(self.done, self.weight, self._rooms.note(mine)))
            else:
                self._peers.links[taker].send(Values(self.done, self.weight), (as_bytes(payload),))

    def _thank(self, givers: Set[int]) -> None:
        for giver in givers:
            self._peers.links[giver].send(Taken(self.done))

    def met(self, index: int) -> None:
        """Whoever waits for it looks again."""

    def heard(self, index: int, message: Message, payload: memoryview | None) -> None:
        match message:
            case Values(round_) if message.note or (payload is not None and payload.nbytes in self._copies.sizes):
                self._came[round_, index] = message, payload
            case Taken(round_) if round_ in self._given:
                memory, untaken = self._given[round_]
                untaken.discard(index)
                if not untaken:
                    del self._given[round_]
                    self._free += [] if self._copies.is_coded else [memory]
            case _:
                raise FrameError(f"{message} came in a round of gossip")

    def room(self, index: int, message: Message, nbytes: int) -> memoryview:
        return self._pool.take(nbytes)
