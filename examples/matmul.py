"""Distributed matrix multiplication, Y = X W, in three layouts: column, row and 2-D (SUMMA).

    python -m examples.matmul
    paceline calc matmul --rows 256 --inner 512 --columns 1024 --ranks 4

Tensor parallelism chains the first two: the column layout's split result is the row layout's split input.
Every message passes through `Link.exchange`, which counts the bytes. Each function gets the whole matrices for
brevity, and starts by taking the blocks that its rank would own.
"""

import math
import os
import socket
import tempfile
from datetime import timedelta

import torch
from torch import Tensor
from torch import distributed as dist

from paceline.costs.collectives import matmul_sent

ROWS, INNER, COLUMNS, RANKS = 256, 512, 1024, 4


class Link:
    """Collectives built from point-to-point messages."""

    def __init__(self) -> None:
        self.rank, self.size = dist.get_rank(), dist.get_world_size()
        self.sent_bytes = 0

    def exchange(self, outgoing: dict[int, Tensor], sources: list[int], like: Tensor) -> list[Tensor]:
        """Send each block to its rank, and return one block from each source. A rank's own block does not travel."""
        messages = {peer: block.contiguous() for peer, block in outgoing.items() if peer != self.rank}
        self.sent_bytes += sum(block.nbytes for block in messages.values())
        incoming = {peer: like.new_empty(like.shape) for peer in sources if peer != self.rank}
        requests = [dist.isend(block, peer) for peer, block in messages.items()]
        requests += [dist.irecv(block, peer) for peer, block in incoming.items()]
        for request in requests:
            request.wait()
        return [outgoing[peer] if peer == self.rank else incoming[peer] for peer in sources]

    def broadcast(self, block: Tensor, source: int, group: list[int]) -> Tensor:
        return self.exchange(dict.fromkeys(group, block) if source == self.rank else {}, [source], block)[0]

    def all_gather(self, block: Tensor) -> Tensor:
        everyone = list(range(self.size))
        return torch.cat(self.exchange(dict.fromkeys(everyone, block), everyone, block), dim=1)

    def reduce_scatter(self, partial: Tensor) -> Tensor:
        blocks = dict(enumerate(partial.chunk(self.size, dim=1)))
        return sum(self.exchange(blocks, list(blocks), blocks[0]))


def column(x: Tensor, w: Tensor, link: Link) -> Tensor:
    """A rank has X and some columns of W, so it computes those columns of Y."""
    w = w.chunk(link.size, dim=1)[link.rank]
    return link.all_gather(x @ w)


def row(x: Tensor, w: Tensor, link: Link) -> Tensor:
    """A rank has some rows of W and the matching columns of X, so it computes one term of Y. An all-reduce sums."""
    x, w = x.chunk(link.size, dim=1)[link.rank], w.chunk(link.size, dim=0)[link.rank]
    return link.all_gather(link.reduce_scatter(x @ w))


def summa(x: Tensor, w: Tensor, link: Link) -> Tensor:
    """Rank (i, j) of a square grid has tile (i, j) of X and W, and computes tile (i, j) of Y."""
    x, w = tile(x, link), tile(w, link)
    side = math.isqrt(link.size)
    i, j = divmod(link.rank, side)
    grid_row, grid_column = [i * side + k for k in range(side)], [k * side + j for k in range(side)]
    y = x.new_zeros(x.shape[0], w.shape[1])
    for k in range(side):
        y += link.broadcast(x, grid_row[k], grid_row) @ link.broadcast(w, grid_column[k], grid_column)
    return y


def tile(matrix: Tensor, link: Link) -> Tensor:
    side = math.isqrt(link.size)
    i, j = divmod(link.rank, side)
    return matrix.chunk(side, dim=0)[i].chunk(side, dim=1)[j]


def measure(rows: int, inner: int, columns: int) -> dict[str, tuple[int, float]]:
    """Return the bytes that this rank sends in each layout, and its largest difference from one process."""
    torch.manual_seed(0)
    x, w = torch.randn(rows, inner), torch.randn(inner, columns) / math.sqrt(inner)
    results = {}
    for multiply in (column, row, summa):
        link = Link()
        y = multiply(x, w, link)
        expected = tile(x @ w, link) if multiply is summa else x @ w
        results[multiply.__name__] = link.sent_bytes, (y - expected).abs().max().item()
    return results


def run_rank(rank: int, store: str) -> None:
    os.environ.setdefault("GLOO_SOCKET_IFNAME", socket.if_indextoname(1))  # loopback
    dist.init_process_group("gloo", init_method=store, rank=rank, world_size=RANKS, timeout=timedelta(minutes=2))
    for layout, (sent_bytes, error) in measure(ROWS, INNER, COLUMNS).items():
        if rank == 0:
            predicted = int(matmul_sent(layout, ROWS, INNER, COLUMNS, RANKS))
            print(f"{layout:6}  sent per rank: {sent_bytes:9,} B  calc: {predicted:9,} B  error: {error:.0e}")
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        torch.multiprocessing.spawn(run_rank, (f"file://{folder}/store",), RANKS)
