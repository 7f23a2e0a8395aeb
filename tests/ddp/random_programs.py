"""Random programs of blocking and asynchronous calls, on groups of two to four out of four ranks.

Every rank draws the same program from a seed, and returns a digest of all that it has read. As a script for torchrun,
it runs the seeds below its first argument, and writes the digests to `digests-RANK.json`.
"""

import hashlib
import json
import os
import random
import sys
from pathlib import Path

import torch
import torch.distributed as dist

from tests.ddp.against_gloo import CALLS, FLOATS, INTEGERS, OPERATIONS, Case, Rank

MEMBERS = [(0, 1, 2, 3), (0, 1, 3), (1, 2), (0, 2)]
SHAPES = [(1,), (3,), (2, 5), (7, 3001), (300_000,)]
NOT_BEFORE_WAIT = ("reduce_scatter", "reduce_scatter_single", "all_gather_single")
"""Gloo copies these calls' outputs in `wait`, so a barrier does not complete them."""


class Started(Rank):
    """Leaves the waiting to the program."""

    works = ()

    def wait(self, *works):
        self.works = works


class Program:
    def __init__(self, seed, groups):
        self._draw = random.Random(seed)
        self._groups = groups
        self._pending = {}
        self._digest = hashlib.sha256()

    def run(self):
        for step in range(self._draw.randint(5, 25)):
            action = self._draw.choices([self._call, self._wait, self._barrier, self._callback], [6, 2, 1, 1])[0]
            action(step, self._draw.choice(MEMBERS))
        for step in list(self._pending):
            self._finish(step)
        return self._digest.hexdigest()

    def _read(self, values):
        for tensor in [values] if isinstance(values, torch.Tensor) else values:
            self._digest.update(tensor.double().numpy().tobytes())

    def _new_rank(self, members):
        draw = self._draw
        case = Case(
            len(members),
            dtype=draw.choice([*FLOATS, *INTEGERS]),
            shape=draw.choices(SHAPES, [8, 8, 8, 4, 1])[0],
            layout="contiguous",
            operation=draw.choice(OPERATIONS),
            root=draw.randrange(len(members)),
            is_async=draw.random() < 0.7,
            seed=draw.randrange(1000),
        )
        return Started(case, self._groups[members], "contiguous", "cpu") if members in self._groups else None

    def _call(self, step, members):
        name = self._draw.choice(CALLS)
        if (rank := self._new_rank(members)) is not None:
            outputs = getattr(rank, name)()
            self._pending[step] = members, name, rank.works, outputs
            if not rank.case.is_async or name == "send_and_recv":
                self._finish(step)

    def _callback(self, step, members):
        """The call's result is what its callback has made of it."""
        if (rank := self._new_rank(members)) is not None:
            doubled = rank.tensor()
            work = rank.group.allreduce([rank.tensor()])
            work.get_future().then(lambda done: doubled.copy_(done.value()[0] * 2))
            self._pending[step] = members, "all_reduce", [work], doubled

    def _wait(self, step, _members):
        if (earlier := self._draw.randint(0, step)) in self._pending:
            self._finish(earlier)

    def _finish(self, step):
        _, _, works, outputs = self._pending.pop(step)
        for work in works:
            work.wait()
        self._read(outputs)

    def _barrier(self, _step, members):
        """Read the group's results without having waited for them."""
        if members in self._groups:
            self._groups[members].barrier().wait()
            for own_members, name, _, outputs in self._pending.values():
                if own_members == members and name not in NOT_BEFORE_WAIT:
                    self._read(outputs)


def main():
    dist.init_process_group("gloo")
    groups = {members: dist.new_group(members) for members in MEMBERS}
    own = {members: group for members, group in groups.items() if dist.get_rank() in members}
    digests = [Program(seed, own).run() for seed in range(int(sys.argv[1]))]
    Path(f"digests-{dist.get_rank()}.json").write_text(json.dumps(digests))
    dist.barrier()
    os._exit(0)  # Gloo sometimes aborts while Python exits.


if __name__ == "__main__":
    main()
