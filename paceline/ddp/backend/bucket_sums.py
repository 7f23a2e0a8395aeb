"""Average one of DDP's buckets over a process group, either exactly or as a compressed `GroupAverage`."""

from collections.abc import Container

import torch
import torch.distributed as dist
from torch import Tensor

from paceline.ddp.backend.link_group import LinkGroup
from paceline.model.replica.device_queue import DeviceQueue
from paceline.sums.compression import Compression
from paceline.sums.group_sum import GroupAverage
from paceline.sums.hosts import Hosts


class Collectives:
    """A `PeerGroup` over the public collectives of a script's process group.

    Several of them can share a process group, and `finish` waits only for the operations of its own instance. The
    errors of torch.distributed reach the script unchanged.

    Args:
        process_group: The ranks.
        device: The device of the tensors.
        blocks_host: Whether `finish` makes the host wait, as a timer needs. NCCL itself only makes a stream wait.
    """

    def __init__(self, process_group: dist.ProcessGroup, device: torch.device, blocks_host: bool = False) -> None:
        self.rank = process_group.rank()
        self.size = process_group.size()
        self.device = device
        self._process_group = process_group
        self._queue = DeviceQueue([device]) if blocks_host and device.type != "cpu" else None
        self._works: list[dist.Work] = []

    def begin(self, values: Tensor) -> None:
        self._works.append(dist.all_reduce(values, group=self._process_group, async_op=True))

    def begin_exchange(self, sent: Tensor, received: Tensor) -> None:
        # The splits count bytes. No rank sends to itself.
        splits = [0 if rank == self.rank else sent.shape[1] for rank in range(self.size)]
        flat = sent.contiguous().view(-1)
        work = dist.all_to_all_single(received.view(-1), flat, splits, splits, group=self._process_group, async_op=True)
        assert work is not None
        self._works.append(work)

    def finish(self) -> None:
        while self._works:
            self._works.pop(0).wait()
        if self._queue is not None:
            self._queue.drain()

    def receiving_s(self) -> float | None:
        return None


class BucketSum:
    """The average of one bucket, which overwrites it. All ranks make the same calls.

    Call `send_exact` or `send_compressed`, then `reduce`, and then `finish`. `finish` sends nothing between hosts.

    Attributes:
        buffer: The bucket's gradients.
        future: What DDP waits for. `finish` completes it.
    """

    def __init__(self, process_group: dist.ProcessGroup, buffer: Tensor) -> None:
        self.buffer = buffer
        # A future that knows its GPU makes DDP's stream wait for the stream that has decoded the bucket.
        self.future = torch.futures.Future[Tensor](devices=[buffer.device] if buffer.is_cuda else None)
        self._group = Collectives(process_group, buffer.device)
        self._compressed: GroupAverage | None = None

    def send_exact(self) -> None:
        """Start the all-reduce that DDP would. Dividing first keeps a float16 sum from overflowing."""
        self._group.begin(self.buffer.mul_(1 / self._group.size))

    def send_compressed(self, compression: Compression, gradients: dict[int, Tensor], absent: Container[int]) -> None:
        """Start to exchange the bucket, which consists of these `gradients`. See `GroupAverage`."""
        self._compressed = GroupAverage(self._group, compression, gradients, absent)

    def reduce(self) -> None:
        """Wait for the other ranks' terms, and add them. More than two ranks then start to gather their slices."""
        self._group.finish()
        if self._compressed is not None:
            self._compressed.reduce([1.0] * self._group.size)

    def finish(self, factor: Tensor | None) -> None:
        """Wait for the rest of the average, multiply it by the scalar `factor` if there is one, and give it to DDP."""
        self._complete()
        if factor is not None:
            self.buffer.mul_(factor.to(self.buffer.device))
        self.future.set_result(self.buffer)

    def _complete(self) -> None:
        self._group.finish()
        if self._compressed is not None:
            self._compressed.finish()

    def is_finite(self) -> Tensor:
        """Return whether the average has no NaN or infinity, as a scalar on its device."""
        values = self.buffer.coalesce().values() if self.buffer.is_sparse else self.buffer
        if values.is_complex() or not values.numel():
            return values.isfinite().all()
        return torch.stack(values.aminmax()).isfinite().all()  # This allocates no mask of the bucket's size.


class HostGroups:
    """The parts of a process group in which this rank takes the three stages of `Hosts`.

    Attributes:
        local: The ranks of this host.
        between: The ranks of this rank's rail, or only this rank if it has none.
    """

    def __init__(self, group: LinkGroup, hosts: Hosts) -> None:
        self.hosts = hosts
        self.local = group.subgroup(hosts.local_ranks(group.rank()))
        self.between = group.subgroup(hosts.rail_ranks(group.rank()) or [group.rank()])


class HostBucketSum(BucketSum):
    """A compressed average in the three stages of `Hosts`. Only the ranks of the bucket's rail compress it.

    An exact bucket needs no such class, because the group's all-reduce has the same stages.
    """

    def __init__(self, groups: HostGroups, buffer: Tensor, bucket_index: int) -> None:
        super().__init__(groups.between, buffer)
        self._hosts = groups.hosts
        self._local = groups.local
        self._adder = groups.hosts.rail_of(bucket_index)

    def send_compressed(self, compression: Compression, gradients: dict[int, Tensor], absent: Container[int]) -> None:
        # After this factor, the mean of the hosts' sums is the mean of all ranks, however many each host has.
        self.buffer.mul_(len(self._hosts.ranks) / sum(map(len, self._hosts.ranks)))
        local_sum = self._local.reduce(self.buffer, self._adder)
        if self._local.rank() == self._adder:
            local_sum.wait()  # The backward pass waits only for this host's ranks, and not for the link.
            unused = {index for index, gradient in gradients.items() if index in absent and not gradient.any()}
            super().send_compressed(compression, gradients, unused)

    def _complete(self) -> None:
        super()._complete()
        self._local.broadcast(self.buffer, self._adder).wait()
