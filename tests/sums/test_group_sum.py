"""The sum over a group's collectives gives the bits of the machines' sum, and reads the state of earlier releases."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch import nn

from paceline.sums.compression import Compression
from paceline.sums.group_sum import GroupAverage
from tests.machines.test_compressed_sum import compressed_sum, take_gradients
from tests.machines.test_many_machines import Network

SHAPES = [(40, 130), (7, 33), (5,), (), (0,)]
TIMEOUT_S = 60


class ThreadGroup:
    """One member's all-to-all among threads. `rows` are the members' shared lists of what they have sent."""

    def __init__(self, rank, rows, barrier):
        self.rank = rank
        self.size = len(rows)
        self._rows = rows
        self._barrier = barrier
        self._received = []

    def begin_exchange(self, sent, received):
        self._rows[self.rank].append(sent)
        self._received.append(received)

    def finish(self):
        self._barrier.wait(TIMEOUT_S)
        peers = [rank for rank in range(self.size) if rank != self.rank]
        for number, received in enumerate(self._received):
            for row, peer in zip(received, peers, strict=True):
                row.copy_(self._rows[peer][number][self.rank - (self.rank > peer)])


def in_group(size, member):
    rows = [[] for _ in range(size)]
    barrier = threading.Barrier(size)
    with ThreadPoolExecutor(size) as pool:
        return list(pool.map(member, [ThreadGroup(rank, rows, barrier) for rank in range(size)]))


def average(group, compression, gradients):
    started = GroupAverage(group, compression, dict(enumerate(gradients)), absent=())
    group.finish()
    started.reduce([1.0] * group.size)
    group.finish()
    started.finish()
    compression.residuals.commit()
    return gradients


def terms(rank, step):
    generator = torch.Generator().manual_seed(10 * rank + step)
    return [torch.randn(shape, generator=generator) for shape in SHAPES]


@pytest.mark.parametrize("codec", ["none", "int4", "sign"])
@pytest.mark.parametrize("size", [2, 4])
def test_a_group_and_machines_get_the_same_bits(size, codec):
    """The sizes are powers of two, by which a division is exact."""

    def member(group):
        compression = Compression(codec)
        return [[size * each for each in average(group, compression, terms(group.rank, step))] for step in range(3)]

    def machine(mesh):
        leaves = {index: nn.Parameter(torch.zeros(shape)) for index, shape in enumerate(SHAPES)}
        total = compressed_sum(mesh, codec)
        found = []
        for step in range(3):
            with total.collecting(leaves, is_last=True):
                torch.autograd.backward(list(leaves.values()), terms(mesh.rank, step))
            total.finish(1)
            found.append(take_gradients(total, leaves))
        return found

    torch.testing.assert_close(in_group(size, member), Network(size).run(machine), rtol=0, atol=0)


@pytest.mark.parametrize("size", [2, 3])
def test_the_residuals_of_whole_terms_from_an_old_checkpoint_return_in_full(size):
    def member(group):
        compression = Compression("int16")
        residual = torch.full((40 * 130,), 3.0 * (group.rank + 1), dtype=torch.bfloat16)
        compression.load_state_dict({"keys": [[0, 0]], "residuals": [residual]})
        return average(group, compression, [torch.zeros(40, 130)])[0]

    for found in in_group(size, member):
        torch.testing.assert_close(found, torch.full((40, 130), 1.5 * (size + 1)))
