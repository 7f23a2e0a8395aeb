"""A process that repeats an all-reduce until its group fails."""

import contextlib
import gc
import itertools
import os
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass
from multiprocessing.connection import Connection

import torch

from paceline.sums.group import GroupBroken
from paceline.workers.groups.native.group import NativeGroup
from paceline.workers.groups.native.peer_links import PeerEndpoint

NUMEL = 200_000


@dataclass(frozen=True)
class Member:
    address: str
    host: str


def until_broken(group: NativeGroup, pipe: Connection) -> None:
    values = group.empty(NUMEL, torch.float32)
    for count in itertools.count():
        if count == 3:
            pipe.send("summing")
        values.fill_(1)
        few = torch.ones(3)
        group.begin(values)
        group.begin(few)
        group.finish()
        assert (values == group.size).all()
        assert (few == group.size).all()
        time.sleep(0.001)  # there are other tests


def member(pipe: Connection, index: int, members: Sequence[Member]) -> None:
    """Answers ("sum", generation, who) with "summing" and, once that group has broken, with how many files are open;
    "abort" breaks it from here. Ends with the pipe."""
    torch.set_num_threads(1)
    door = PeerEndpoint(members[index].address, b"t" * 32)
    group: NativeGroup | None = None

    def sum_on(group: NativeGroup) -> None:
        with contextlib.suppress(GroupBroken):
            until_broken(group, pipe)
        group.close()
        gc.collect()
        pipe.send(len(os.listdir("/proc/self/fd")))

    pipe.send("ready")
    while True:
        try:
            request = pipe.recv()
        except EOFError:
            return door.close()
        if request == "abort":
            assert group is not None
            group.abort()
        else:
            _, generation, who = request
            group = NativeGroup(door, generation, who.index(index), [members[i] for i in who])
            threading.Thread(target=sum_on, args=(group,), daemon=True).start()
