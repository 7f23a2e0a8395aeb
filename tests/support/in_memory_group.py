"""In-memory all-reduce groups, for use with `in_memory_transport`."""

from collections.abc import Sequence

import torch
from torch import Tensor

from paceline.costs.units import Bytes
from paceline.protocol import messages as m
from paceline.sums.group import GroupBroken
from tests.support.in_memory_transport import Network, Process


class Room:
    """A group's shared state. `given` holds each member's collectives until all members have the result."""

    def __init__(self, size: int) -> None:
        self.given: list[list[Tensor]] = [[] for _ in range(size)]
        self.sums: list[Tensor] = []
        self.processes: list[Process] = []
        self.is_broken = False

    def look(self) -> bool:
        """Sum what all members have begun; whether the group is whole."""
        while (number := len(self.sums)) < min(map(len, self.given)):
            total = self.given[0][number].clone()
            for others in self.given[1:]:
                total += others[number]
            self.sums.append(total)
        self.is_broken = self.is_broken or any(process.is_dead for process in self.processes)
        return not self.is_broken


class MemoryGroup:
    """One member's view of an in-memory all-reduce group."""

    def __init__(self, network: Network, room: Room, rank: int, size: int) -> None:
        self.rank = rank
        self.size = size
        self.device = torch.device("cpu")
        self._network = network
        self._room = room
        self._back = 0
        room.processes.append(network.running)

    def empty(self, numel: int, dtype: torch.dtype) -> Tensor:
        return torch.full((numel,), 7, dtype=dtype)

    def begin(self, values: Tensor) -> None:
        if not self._room.look():
            raise GroupBroken("a member is gone")
        self._room.given[self.rank].append(values)
        self._room.look()
        self._network.look()

    def finish(self) -> None:
        mine = self._room.given[self.rank]
        self._network.wait(lambda: not self._room.look() or len(self._room.sums) >= len(mine))
        if self._room.is_broken:
            raise GroupBroken("a member is gone")
        for number in range(self._back, len(mine)):
            mine[number].copy_(self._room.sums[number])
        self._back = len(mine)

    def broadcast(self, values: Tensor, source: int) -> None:
        if self.rank != source:
            values.zero_()
        self.begin(values)
        self.finish()

    def abort(self) -> None:
        self._room.is_broken = True
        self._network.look()

    def close(self) -> None:
        self.abort()


class MemoryMeets:
    """Makes a worker's groups. `rooms`: of all workers, by generation and members."""

    address = "memory"
    gpu: m.Gpu | None = None

    def __init__(self, network: Network, rooms: dict[tuple[int, Sequence[m.GroupMember]], Room]) -> None:
        self._network = network
        self._rooms = rooms

    def group(self, group: m.Group, rank: int) -> MemoryGroup:
        room = self._rooms.setdefault((group.generation, group.members), Room(len(group.members)))
        ranks = [member.rank for member in group.members]
        return MemoryGroup(self._network, room, ranks.index(rank), len(ranks))

    def describe(self, group: m.Group, payload: Bytes) -> str:
        return "in memory"

    def close(self) -> None:
        pass
